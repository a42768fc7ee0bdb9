"""Starts and warms up the brokers, and alternates the rows that are compared."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, aclosing

from bench.fleet import workloads
from bench.fleet.clients import FRANZ_GO
from bench.fleet.plan import IDLE_PARTITIONS, SECURE, count_runs, is_idle, schedule
from bench.fleet.secure import SecureKafka, secure_flyq
from bench.flyq_cluster import FlyqCluster
from bench.headline.brokers import temporary_topic
from bench.headline.meter import Sample
from bench.headline.plan import Row
from bench.headline.report import WARM_COMPILING
from bench.headline.runner import Runner, log_failure
from bench.options import Options
from bench.systems.system import System

_HUNG_SECONDS = 400
"""The time after which a run counts as hung, including the start of its brokers."""
_WARM_UPS = {
    "produce": (20, ("produce-2", "produce-100")),
    "commit": (8, ("commit-2", "commit-50")),
    "replay": (3, ("replay-4",)),
    "follow": (10, ("follow-2-3000", "follow-20-1000")),
}
"""For each workload: the maximum seconds of warm-up per second of a run, and the actions to warm up with. The first
action has few clients, to leave a core for the JIT compiler. Three JVMs share the cores, so they get twice the time.
"""
_WARM_UP_RUN_SECONDS = 3


async def measure(
    rows: Sequence[Row], options: Options, deadline: float, report: Callable[[Row, Sample | str], None]
) -> None:
    """Measure the rows, starting no more groups after the deadline."""
    for groups in schedule(rows):
        setup = groups[0][0].setup
        cluster = options._replace(nodes=setup.nodes, kafka_listener=True, security=setup.shape == SECURE)
        async with aclosing(FleetRunner(cluster, report)) as runner:
            for group in groups:
                if time.monotonic() < deadline:
                    await runner.run(group)


class FleetRunner(Runner):
    """Uses the main benchmark's pool of brokers. Each row keeps one topic for all its runs."""

    async def run(self, group: Sequence[Row]) -> None:
        """Run the rows in turn until each has had all its runs or has failed."""
        active, failed = {row: self._samples(row) for row in group}, set()
        try:
            while active:
                for row in list(active):
                    try:
                        async with asyncio.timeout(_HUNG_SECONDS + 60 * self._options.seconds):
                            outcome: Sample | str | None = await anext(active[row], None)
                    except Exception as error:
                        outcome = log_failure(error)
                        failed.add(row.system)
                    if outcome is None:
                        del active[row]
                    else:
                        self._report(row, outcome)
        finally:
            for samples in active.values():
                await samples.aclose()
        for system in failed:
            await self.stop(system)  # the next group gets new brokers without leftover data

    async def _samples(self, row: Row) -> AsyncGenerator[Sample, None]:
        brokers, options = await self._brokers(row.system), self._options
        if row.action == IDLE_PARTITIONS:
            assert isinstance(brokers, FlyqCluster)
            yield await workloads.measure_idle_partitions(row, brokers, options)
            await brokers.kill()  # a controlled shutdown would first move thousands of leaders
            return
        async with temporary_topic(brokers, row.setup) as topic:
            await workloads.write_input(row, topic, options)
            if isinstance(brokers, System):
                await self._warm_up_workload(brokers, row)
            run = workloads.measure_idle_consumers if is_idle(row) else workloads.measure_workload
            for _ in range(count_runs(row, options.runs)):
                await self._wait_until_idle()
                yield await run(row, topic, options)

    def _start_flyq(self, options: Options) -> AbstractAsyncContextManager[FlyqCluster]:
        return secure_flyq(options) if options.security else super()._start_flyq(options)

    def _system_type(self, system: str) -> type[System]:
        return SecureKafka if self._options.security else super()._system_type(system)

    async def _warm_up(self, kafka: System) -> None:
        """Mark the new JVMs as cold. `_warm_up_workload` later warms up only the workloads that are measured."""
        self._warmed_up.clear()

    async def _warm_up_workload(self, kafka: System, row: Row) -> None:
        """Let the JVMs compile a workload's paths, until their compilers are almost idle."""
        workload = row.action.partition("-")[0]
        if workload in self._warmed_up or self._options.smoke:
            return
        self._warmed_up.add(workload)
        limit, actions = _WARM_UPS[workload]
        limit *= self._options.seconds * (1 + kafka.nodes) / 2
        setup, begin = row.setup._replace(durability="os", partitions=12), time.monotonic()
        options = self._options._replace(seconds=_WARM_UP_RUN_SECONDS, profiler="")
        async with temporary_topic(kafka, setup) as topic:
            await workloads.write_input(row._replace(setup=setup), topic, options)
            for stage, action in enumerate(actions, 1):
                while time.monotonic() < begin + limit * stage / len(actions):
                    sample = await workloads.measure_workload(Row(setup, action, row.system, FRANZ_GO), topic, options)
                    if sample["compiling"] < WARM_COMPILING / 2:
                        break
