"""Measures the rows of the fleet benchmark."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import aclosing

import msgspec

from bench.fleet.clients import NATIVE, Timed, profiling, ready_clients
from bench.fleet.job import Job
from bench.fleet.plan import FRANZ_GO
from bench.headline.brokers import Brokers, Topic, temporary_topic
from bench.headline.meter import Sample, verify
from bench.headline.plan import Row, Setup
from bench.headline.runner import Runner
from bench.options import Options
from bench.stats import latency_ms
from bench.systems.system import System

_REPLAY_RECORDS = 30_000
_REPLAY_VALUE_BYTES = 10_000


async def measure(
    rows: Sequence[Row], options: Options, deadline: float, report: Callable[[Row, Sample | str], None]
) -> None:
    for nodes in sorted({row.setup.nodes for row in rows}):
        async with aclosing(FleetRunner(options._replace(nodes=nodes, kafka_listener=True), report)) as runner:
            for _ in range(options.runs):
                if time.monotonic() < deadline:
                    await runner.run([row for row in rows if row.setup.nodes == nodes])


class FleetRunner(Runner):
    """Uses the main benchmark's brokers and failure handling."""

    def _time_limit(self, source: Row, rows: int) -> float:
        return 600

    async def _warm_up(self, kafka: System) -> None:
        if not self._options.smoke:
            for action in ("produce-100", "commit-50", "follow-20-2000"):
                await self._measure_on(kafka, Row(Setup(kafka.nodes), action, "kafka", FRANZ_GO), 6)

    async def _measure_in_process(self, row: Row) -> Sample:
        return await self._measure_on(await self._brokers(row.system), row, self._options.seconds)

    async def _measure_on(self, brokers: Brokers, row: Row, seconds: float) -> Sample:
        role, *counts = row.action.split("-")
        async with temporary_topic(brokers, row.setup) as topic:
            if isinstance(brokers, System):
                address = ",".join(brokers.addresses)
            else:
                address = brokers.address if row.client == NATIVE else brokers.kafka_address
            job = Job(role, address, topic.name, row.setup.partitions, seconds, clients=int(counts[0]))
            others = []
            if role == "replay":
                job = msgspec.structs.replace(job, records=_REPLAY_RECORDS, value_bytes=_REPLAY_VALUE_BYTES)
                async with ready_clients(
                    row.client, [msgspec.structs.replace(job, role="fill", clients=1)], self._options.directory
                ) as clients:
                    await clients.run([])
            elif role == "follow":
                job = msgspec.structs.replace(job, records=max(int(int(counts[1]) * seconds), 1))
                others = [msgspec.structs.replace(job, role="pace", clients=1)]
            timed = await self._run(row, topic, [job, *others])
        operations = timed.outcome.operations
        sample = {
            "rate": operations / timed.outcome.seconds,
            "broker_cpu": sum(timed.broker_cpu) / operations * 1e6,
            "client_cpu": timed.client_cpu / operations * 1e6,
            "core_share": 100 * max(timed.broker_cpu) / timed.seconds,
        }
        return sample | (latency_ms(timed.outcome.ages) if timed.outcome.ages else {})

    async def _run(self, row: Row, topic: Topic, jobs: Sequence[Job]) -> Timed:
        before = await topic.count_records()
        async with (
            ready_clients(row.client, jobs, self._options.directory) as clients,
            profiling(self._options, topic.brokers.pids[0]),
        ):
            timed = await clients.run(topic.brokers.pids)
        verify(before + timed.outcome.written, await topic.count_records())
        return timed
