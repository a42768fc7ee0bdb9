"""Runs the published rows of all suites on one set of brokers, so that Kafka's JVMs stay warm."""

from __future__ import annotations

import tempfile
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, suppress
from pathlib import Path

from bench import failover
from bench.compaction import plan as compaction
from bench.compaction.runner import CompactionRunner
from bench.fleet import workloads as fleet
from bench.fleet.brokers import brokers_for
from bench.fleet.clients import FRANZ_GO
from bench.fleet.plan import SECURE
from bench.headline import latency
from bench.headline.brokers import Topic, run_client, temporary_topic
from bench.headline.meter import Sample
from bench.headline.plan import Row
from bench.headline.runner import Runner
from bench.published import kafka_tools
from bench.queues.runner import QueueRunner, QuickKafka
from bench.systems.system import System
from bench.transactions.plan import BULK_ACTIONS
from bench.transactions.runner import TransactionRunner


class Workloads(Runner):
    """Leaves warm-up and repetition to its caller."""

    def is_running(self, system: str) -> bool:
        return system in self._pids

    async def samples(self, row: Row) -> AsyncGenerator[Sample, None]:
        """Yield an empty sample when the row's brokers and input are ready, and then one sample for each run."""
        options, topic = self._options, None
        async with AsyncExitStack() as stack:
            if row.setup.shape == SECURE or row.setup.disk:
                brokers = await stack.enter_async_context(brokers_for(row.setup, options))
            elif row.action not in ("start", "failover") and row.system != "valkey":
                brokers = await self._brokers(row.system)
            if row.action == "consume":
                topic = await stack.enter_async_context(temporary_topic(brokers, row.setup))
                await self._fill(row.source, topic)
            elif row.action == kafka_tools.CONSUME:
                topic = await stack.enter_async_context(temporary_topic(brokers, row.setup))
                await kafka_tools.produce(row, topic, options)
            elif row.client == FRANZ_GO:
                topic = await stack.enter_async_context(temporary_topic(brokers, row.setup))
                await fleet.write_input(row, topic, options)
            with suppress(GeneratorExit):  # a normal exit deletes the topic
                yield {}
                while True:
                    yield await (self._run_clients(row, topic) if topic else self.measure_once(row))

    async def _fill(self, producer: Row, topic: Topic) -> None:
        if producer.client == "confluent":  # larger batches are faster to read
            producer = producer._replace(client="linger-confluent")
        await run_client(producer, topic, self._options)

    async def _run_clients(self, row: Row, topic: Topic) -> Sample:
        await self._wait_until_idle()
        if row.action == kafka_tools.PRODUCE:
            return await kafka_tools.produce(row, topic, self._options)
        if row.action == kafka_tools.CONSUME:
            return await kafka_tools.consume(topic, self._options)
        return await (fleet.measure_workload if row.client == FRANZ_GO else run_client)(row, topic, self._options)

    async def measure_once(self, row: Row) -> Sample:
        seconds = self._options.seconds
        if row.action in ("produce", kafka_tools.PRODUCE):
            async with temporary_topic(await self._brokers(row.system), row.setup) as topic:
                return await self._run_clients(row, topic)
        if row.action == "start":
            sample = await self._measure_startup(row)
            await self.stop(row.system)
            return sample
        if row.action == "failover":
            return await self._measure_failover(row)
        if row.action == "paced-end-to-end":
            return await self._measure_latency(row, int(seconds * latency.RATE))
        if row.action in compaction.ACTIONS:
            return await self.sharing_brokers(CompactionRunner, seconds).measure_once(row)
        runner_type = TransactionRunner if row.action in BULK_ACTIONS else QueueRunner
        return await self.sharing_brokers(runner_type, seconds).measure_once(row)

    async def _measure_failover(self, row: Row) -> Sample:
        with tempfile.TemporaryDirectory(dir=self._options.directory) as directory:
            kinds = ("kill", "pause", "planned")
            result = await failover.measure(Path(directory) / "cluster", kinds, 1, row.setup.partitions, quiet=True)
        return {kind: gap * 1000 for kind, [gap] in result.gaps.items()}

    def _system_type(self, system: str) -> type[System]:
        return QuickKafka

    async def _warm_up(self, kafka: System) -> None:
        """The caller warms up each workload by repeating it."""
