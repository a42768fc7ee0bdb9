"""Measures rows on brokers of one cluster size."""

from __future__ import annotations

import asyncio
import functools
import os
import time
import traceback
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress

from bench.flyq_cluster import first_record, running_system
from bench.headline.brokers import Brokers, Topic, run_client, temporary_topic, time_limit
from bench.headline.meter import Sample
from bench.headline.plan import Row, Setup
from bench.headline.records import SHAPES
from bench.headline.release import release_latency
from bench.options import Options
from bench.pool import BrokerPool
from bench.process import cpu_seconds, memory_mib
from bench.rows import Figure
from bench.stats import latency
from bench.systems import OTHERS
from bench.systems.system import System, background, prepared
from bench.workloads import beside, broker, paced
from bench.workloads.topics import new_topic
from flyq import connect

_PROBE_INTERVAL = 0.02


class Stage:
    """Starts each system on first use and keeps it running, so that the JVM stays warm."""

    def __init__(self, options: Options, report: Callable[[Row, Sample | str], None]) -> None:
        self._options = options
        self._report = report
        self._pools: defaultdict[str, BrokerPool] = defaultdict(BrokerPool)
        self._pids: dict[str, list[int]] = {}
        self._startup: dict[str, Sample] = {}
        self._warm: set[str] = set()
        self.setup_seconds = 0.0
        """Time spent starting and warming up brokers, which a repetition does not need again."""

    async def aclose(self) -> None:
        await asyncio.gather(*map(self._stop, list(self._pools)))

    async def run(self, group: Sequence[Row]) -> None:
        """Measure each row once and report its sample or its error."""
        for source in dict.fromkeys(row.source for row in group):
            pending = [row for row in group if row.source == source]
            try:
                async with asyncio.timeout((len(pending) + 3) * time_limit(source, self._options)):
                    if source.action == "produce":
                        await self._throughput(source, pending)
                    else:
                        self._report(source, await self._single(source))
            except Exception as error:
                reason = _log_failure(error)
                for row in pending:
                    self._report(row, reason)
                await self._stop(source.system)  # the next row gets new brokers without leftover data

    async def _throughput(self, source: Row, pending: list[Row]) -> None:
        """Run a producer and then the consumers of its topic, removing each reported row from `pending`."""
        brokers = await self._brokers(source.system)
        if source.system == "kafka" and "zstd" in SHAPES[source.setup.shape]:
            await self._warm_up_decompression(brokers, source)
        async with temporary_topic(brokers, source.setup) as topic:
            await self._settle()
            sample = await run_client(source, topic, self._options)
            if source in pending:
                pending.remove(source)
                self._report(source, sample)
            for row in list(pending):
                try:
                    self._report(row, await self._consume(row, topic))
                except RuntimeError as error:
                    self._report(row, _log_failure(error))
                pending.remove(row)

    async def _consume(self, row: Row, topic: Topic) -> Sample:
        """Run a consumer. Rows that compare record formats also time another client's requests."""
        probed = row.system == "flyq" and row.setup == Setup() and row.client in ("async-for", "confluent")
        if not probed or isinstance(topic.brokers, System):
            return await run_client(row, topic, self._options)
        times = []

        async def probe() -> None:
            while True:
                begin = time.perf_counter()
                await producer.send_and_wait(other.name, b"probe")
                times.append(time.perf_counter() - begin)
                await asyncio.sleep(_PROBE_INTERVAL)

        async with (
            connect(topic.brokers.address) as client,
            new_topic(client, 1, "os") as other,
            client.producer() as producer,
        ):
            await producer.send_and_wait(other.name, b"probe")
            async with background(probe()):
                return await run_client(row, topic, self._options) | _sample(latency(times))

    async def _single(self, row: Row) -> Sample:
        if row.action == "start":
            return await self._start(row)
        if row.action == "broker-16KiB":
            brokers = await self._brokers("flyq")
            assert not isinstance(brokers, System)
            once = functools.partial(broker.once, brokers.address) if row.system == "flyq" else broker.limit_once
            await self._settle()
            return {"rate": _sample(await once(broker.SHAPES[0], row.setup.durability, self._options))["records/s"]}
        options = self._options._replace(records=max(int(self._options.seconds * paced.RATE), 1))
        if row.system == "release":
            await self._settle()
            return release_latency(row, options, time_limit(row, options))
        if row.system == "kafka" and "paced" not in self._warm and not options.quick:
            await self._paced(row._replace(action="paced-end-to-end"), options._replace(records=10 * paced.RATE))
            self._warm.add("paced")
        return await self._paced(row, options)

    async def _paced(self, row: Row, options: Options) -> Sample:
        brokers, reads = await self._brokers(row.system, row.setup.durability), row.action == "paced-end-to-end"
        if isinstance(brokers, System):
            client = brokers.clients[0]
            async with brokers.topic(1, row.setup.durability) as other:
                await self._settle()
                receive = functools.partial(client.receiver, other) if reads else None
                return _sample(await paced.paced(client.sender(other), receive, options))
        async with temporary_topic(brokers, row.setup) as topic:
            await self._settle()
            receive = functools.partial(paced.flyq_receiver, brokers.address, topic.name) if reads else None
            return _sample(await paced.paced(paced.flyq_sender(brokers.address, topic.name), receive, options))

    async def _start(self, row: Row) -> Sample:
        if row.system in OTHERS:
            await self._brokers(row.system)
            return self._startup[row.system]
        await self._settle()
        begin = time.perf_counter()
        async with running_system(self._options._replace(kafka_listener=False)) as brokers:
            await first_record(brokers.address, "first", self._options.nodes)
            return await self._idle(brokers, begin)

    async def _idle(self, brokers: Brokers, begin: float) -> Sample:
        seconds = time.perf_counter() - begin
        await asyncio.sleep(self._options.settle_seconds)
        return {"seconds": seconds, "memory": max(map(memory_mib, brokers.pids))}

    async def _brokers(self, system: str, durability: str = "") -> Brokers:
        begin = time.monotonic()
        brokers: Brokers
        if system in OTHERS:
            setting = durability if OTHERS[system].apart else ""
            brokers = await self._pools[system].get(setting, lambda: self._peer(system, setting))
        else:
            options = self._options._replace(accelerator=system != "pure")
            brokers = await self._pools[system].get("", lambda: running_system(options))
        self._pids[system] = brokers.pids
        self.setup_seconds += time.monotonic() - begin
        return brokers

    @asynccontextmanager
    async def _peer(self, system: str, durability: str) -> AsyncIterator[System]:
        async with prepared(OTHERS[system], self._options, durability) as brokers:
            await self._settle()
            begin = time.perf_counter()
            await beside.first_record(brokers, brokers.clients[0])
            if system == "kafka":
                self._startup[system] = await self._idle(brokers, begin)
                await self._warm_up(brokers)
            yield brokers

    async def _warm_up(self, kafka: System) -> None:
        """Let the JVMs compile the produce and fetch paths. Three of them share the cores and need longer."""
        self._warm.clear()
        if self._options.quick:
            return
        reader = Row(Setup(kafka.nodes), "consume", "kafka", "confluent")
        async with temporary_topic(kafka, reader.setup) as topic:
            await run_client(reader.source, topic, self._options._replace(seconds=10 + 10 * kafka.nodes))
            await run_client(reader, topic, self._options._replace(seconds=5))

    async def _warm_up_decompression(self, kafka: Brokers, row: Row) -> None:
        """Kafka validates compressed batches with other code, which the JVM must compile too."""
        if "zstd" in self._warm or self._options.quick:
            return
        begin = time.monotonic()
        async with temporary_topic(kafka, row.setup) as topic:
            await run_client(row, topic, self._options._replace(seconds=10))
        self._warm.add("zstd")
        self.setup_seconds += time.monotonic() - begin

    async def _stop(self, system: str) -> None:
        self._pids.pop(system, None)
        try:
            await self._pools[system].aclose()
        except Exception:
            traceback.print_exc()

    async def _settle(self) -> None:
        """Wait until the brokers have finished background work, such as deleting the previous topic."""
        if self._options.quick:
            return
        pids = [pid for each in self._pids.values() for pid in each]
        with suppress(OSError):  # a dead broker fails its own next row, not this one
            for _ in range(20):
                before = sum(map(cpu_seconds, pids))
                await asyncio.sleep(0.25)
                if sum(map(cpu_seconds, pids)) - before < 0.055:
                    break
        os.sync()


def _sample(figures: Sequence[Figure]) -> Sample:
    return {figure.metric: figure.value for figure in figures}


def _log_failure(error: Exception) -> str:
    """Print the traceback and return one line for the results."""
    traceback.print_exception(error)
    return str(error).strip().rpartition("\n")[2][:200] or type(error).__name__
