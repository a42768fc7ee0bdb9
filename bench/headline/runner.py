"""Measures rows on brokers of one cluster size."""

from __future__ import annotations

import asyncio
import functools
import os
import time
import traceback
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing, asynccontextmanager, suppress
from typing import TypeVar

from bench.flyq_cluster import FlyqCluster, produce_first_record, running_cluster
from bench.headline import broker_only, latency
from bench.headline.brokers import Brokers, Topic, run_client, temporary_topic, time_limit
from bench.headline.meter import Sample
from bench.headline.plan import Row, Setup
from bench.headline.records import SHAPES
from bench.headline.release import release_latency
from bench.options import Options
from bench.process import CompilerClock, cpu_seconds, memory_mib
from bench.source_tree import ROOT
from bench.stats import latency_ms
from bench.systems import SYSTEMS
from bench.systems.system import System, prepared
from flyq import connect

_PROBE_INTERVAL_SECONDS = 0.02
_IDLE_SECONDS = 2.0
"""The time from a broker's first record until its memory is measured."""

RunnerT = TypeVar("RunnerT", bound="Runner")


class Runner:
    """Starts each system on first use and keeps it running, so that the JVM stays warm."""

    def __init__(self, options: Options, report: Callable[[Row, Sample | str], None]) -> None:
        self._options = options
        self._report = report
        self._running: dict[str, tuple[Brokers, AsyncExitStack]] = {}
        self._pids: dict[str, list[int]] = {}
        self._startup: dict[str, Sample] = {}
        self._warmed_up: set[str] = set()
        self.setup_seconds = 0.0
        """Time spent starting and warming up brokers, which a repetition does not need again."""

    def sharing_brokers(self, runner_type: type[RunnerT], seconds: float) -> RunnerT:
        """Return a runner for other workloads on this one's brokers. Only this one needs to be closed."""
        other = runner_type(self._options._replace(seconds=seconds), self._report)
        other._running, other._pids = self._running, self._pids
        return other

    async def aclose(self) -> None:
        await asyncio.gather(*map(self.stop, list(self._running)))

    async def run(self, group: Sequence[Row]) -> None:
        """Measure each row once and report its sample or its error."""
        for source in dict.fromkeys(row.source for row in group):
            pending = [row for row in group if row.source == source]
            try:
                async with asyncio.timeout(self._time_limit(source, len(pending))):
                    if source.action == "produce":
                        await self._measure_throughput(source, pending)
                    else:
                        self._report(source, await self.measure_once(source))
            except Exception as error:
                reason = log_failure(error)
                for row in pending:
                    self._report(row, reason)
                await self.stop(source.system)  # the next row gets new brokers without leftover data

    def _time_limit(self, source: Row, rows: int) -> float:
        """Return the seconds after which rows with one source count as hung, including the start of their brokers."""
        return (rows + 3) * time_limit(source, self._options)

    async def _measure_throughput(self, source: Row, pending: list[Row]) -> None:
        """Run a producer and then the consumers of its topic, removing each reported row from `pending`."""
        brokers = await self._brokers(source.system)
        if source.system == "kafka" and "zstd" in SHAPES[source.setup.shape]:
            await self._warm_up_decompression(brokers, source)
        async with temporary_topic(brokers, source.setup) as topic:
            await self._wait_until_idle()
            sample = await run_client(source, topic, self._options)
            if source in pending:
                pending.remove(source)
                self._report(source, sample)
            for row in list(pending):
                try:
                    self._report(row, await self._measure_consumer(row, topic))
                except RuntimeError as error:
                    self._report(row, log_failure(error))
                pending.remove(row)

    async def _measure_consumer(self, row: Row, topic: Topic) -> Sample:
        """Run a consumer. Rows that compare record formats also time another client's requests."""
        probed = row.system == "flyq" and row.setup == Setup() and row.client in ("async-for", "confluent")
        if not probed or isinstance(topic.brokers, System):
            return await run_client(row, topic, self._options)
        times = []

        async def probe() -> None:
            while True:
                begin = time.perf_counter()
                await producer.send_and_wait(probe_topic.name, b"probe")
                times.append(time.perf_counter() - begin)
                await asyncio.sleep(_PROBE_INTERVAL_SECONDS)

        async with (
            temporary_topic(topic.brokers, Setup(partitions=1)) as probe_topic,
            connect(topic.brokers.address) as client,
            client.producer() as producer,
        ):
            await producer.send_and_wait(probe_topic.name, b"probe")
            async with latency.background(probe()):
                return await run_client(row, topic, self._options) | latency_ms(times)

    async def measure_once(self, row: Row) -> Sample:
        """Measure a row that does not share its topic with others."""
        if row.action == "start":
            return await self._measure_startup(row)
        if row.action == "broker-16KiB":
            return await self._measure_broker_only(row)
        records = max(int(self._options.seconds * latency.RATE), 1)
        if row.system == "release":
            await self._wait_until_idle()
            return release_latency(row, self._options, records, time_limit(row, self._options))
        if row.system == "kafka" and "paced" not in self._warmed_up and not self._options.smoke:
            await self._measure_latency(row._replace(action="paced-end-to-end"), 10 * latency.RATE)
            self._warmed_up.add("paced")
        return await self._measure_latency(row, records)

    async def _measure_broker_only(self, row: Row) -> Sample:
        if row.system == "baseline":
            await self._wait_until_idle()
            return await broker_only.measure_baseline(self._options)
        brokers = await self._brokers("flyq")
        assert isinstance(brokers, FlyqCluster)
        await self._wait_until_idle()
        async with temporary_topic(brokers, row.setup) as topic:
            return await broker_only.measure_broker(brokers.address, topic, self._options)

    async def _measure_latency(self, row: Row, records: int) -> Sample:
        brokers, end_to_end = await self._brokers(row.system), row.action == "paced-end-to-end"
        if isinstance(brokers, System):
            async with brokers.temporary_topic(1, row.setup.durability) as other_topic:
                await self._wait_until_idle()
                receiver = functools.partial(brokers.receiver, other_topic) if end_to_end else None
                compilers, begin = CompilerClock(brokers.pids), time.perf_counter()
                sample = await latency.measure_latency(brokers.sender(other_topic), receiver, records)
                return sample | {"compiler_cores": compilers.seconds() / (time.perf_counter() - begin)}
        async with temporary_topic(brokers, row.setup) as topic:
            await self._wait_until_idle()
            receiver = functools.partial(latency.flyq_receiver, brokers.address, topic.name) if end_to_end else None
            return await latency.measure_latency(latency.flyq_sender(brokers.address, topic.name), receiver, records)

    async def _measure_startup(self, row: Row) -> Sample:
        if row.system in SYSTEMS:
            await self._brokers(row.system)
            return self._startup[row.system]
        await self._wait_until_idle()
        begin = time.perf_counter()
        async with running_cluster(self._options._replace(kafka_listener=False)) as brokers:
            await produce_first_record(brokers.address, "first", self._options.nodes)
            return await self._startup_sample(brokers, begin)

    async def _startup_sample(self, brokers: Brokers, begin: float) -> Sample:
        seconds = time.perf_counter() - begin
        await asyncio.sleep(0 if self._options.smoke else _IDLE_SECONDS)
        return {"seconds": seconds, "memory": max(map(memory_mib, brokers.pids))}

    async def _brokers(self, system: str) -> Brokers:
        """Return a system's running brokers, starting them if necessary."""
        begin = time.monotonic()
        if system not in self._running:
            stack = AsyncExitStack()
            self._running[system] = await stack.enter_async_context(self._start(system)), stack
        brokers, _ = self._running[system]
        self._pids[system] = brokers.pids
        self.setup_seconds += time.monotonic() - begin
        return brokers

    def _start(self, system: str) -> AbstractAsyncContextManager[Brokers]:
        if system in SYSTEMS:
            return self._running_system(system)
        options = self._options._replace(accelerator=system != "pure")
        if system == "plain":
            options = options._replace(source=str(ROOT))
        return self._start_flyq(options)

    def _start_flyq(self, options: Options) -> AbstractAsyncContextManager[FlyqCluster]:
        return running_cluster(options)

    def _system_type(self, system: str) -> type[System]:
        return SYSTEMS[system]

    @asynccontextmanager
    async def _running_system(self, system: str) -> AsyncIterator[System]:
        async with prepared(self._system_type(system), self._options) as brokers:
            await self._wait_until_idle()
            begin = time.perf_counter()
            await brokers.start()
            await brokers.produce_first_record()
            self._startup[system] = await self._startup_sample(brokers, begin)
            await self._warm_up(brokers)
            yield brokers

    async def _warm_up(self, kafka: System) -> None:
        """Let the JVMs compile the produce and fetch paths. Three of them share the cores and need longer."""
        self._warmed_up.clear()
        if self._options.smoke:
            return
        reader = Row(Setup(kafka.nodes), "consume", "kafka", "confluent")
        async with temporary_topic(kafka, reader.setup) as topic:
            await run_client(reader.source, topic, self._options._replace(seconds=10 + 10 * kafka.nodes))
            await run_client(reader, topic, self._options._replace(seconds=5))

    async def _warm_up_decompression(self, kafka: Brokers, row: Row) -> None:
        """Kafka validates compressed batches with other code, which the JVM must compile too."""
        if "zstd" in self._warmed_up or self._options.smoke:
            return
        begin = time.monotonic()
        async with temporary_topic(kafka, row.setup) as topic:
            await run_client(row, topic, self._options._replace(seconds=10))
        self._warmed_up.add("zstd")
        self.setup_seconds += time.monotonic() - begin

    async def stop(self, system: str) -> None:
        self._pids.pop(system, None)
        if system not in self._running:
            return
        _, stack = self._running.pop(system)
        try:
            await stack.aclose()
        except Exception:
            traceback.print_exc()

    async def _wait_until_idle(self) -> None:
        """Wait until the brokers have finished background work, such as deleting the previous topic."""
        if self._options.smoke:
            return
        pids = [pid for system_pids in self._pids.values() for pid in system_pids]
        with suppress(OSError):  # if a broker has died, the next row that uses it reports the failure
            for _ in range(20):
                before = sum(map(cpu_seconds, pids))
                await asyncio.sleep(0.25)
                if sum(map(cpu_seconds, pids)) - before < 0.055:
                    break
        os.sync()


async def alternate_workloads(
    runner_type: type[Runner],
    rows: Sequence[Row],
    options: Options,
    deadline: float,
    report: Callable[[Row, Sample | str], None],
) -> None:
    """Alternate the rows of each workload on new brokers, so that Kafka runs only while it is compared."""
    workloads: dict[tuple[int, str], list[Row]] = {}
    for row in rows:
        workloads.setdefault((row.setup.nodes, row.action), []).append(row)
    for (nodes, action), group in workloads.items():
        async with aclosing(runner_type(options._replace(nodes=nodes, kafka_listener=True), report)) as runner:
            for _ in range(1 if action == "start" else options.runs):
                if time.monotonic() < deadline:
                    await runner.run(group)


def log_failure(error: Exception) -> str:
    """Print the traceback and return one line for the results."""
    traceback.print_exception(error)
    return str(error).strip().rpartition("\n")[2][:200] or type(error).__name__
