"""Measures the rows of the transaction benchmark."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import pairwise

import msgspec

from bench.fleet.brokers import brokers_for
from bench.flyq_cluster import FlyqCluster
from bench.headline.brokers import Brokers, temporary_topic
from bench.headline.meter import Sample, verify
from bench.headline.plan import Row
from bench.headline.runner import Runner, alternate_workloads
from bench.options import Options
from bench.process import Child
from bench.systems.system import System
from bench.transactions.job import CopyJob
from bench.transactions.plan import BULK_ACTIONS, KAFKA_PIPELINE, KAFKA_SINGLE, QUEUE, WAIT, WORKERS
from flyq import Client, connect
from flyq.errors import FlyqError

_CLIENT_SECONDS = 180
"""The time after which a client counts as hung."""
_RECORDS_PER_SECOND = {
    "single": 2_000,
    "workers": 20,
    "failover": 20,
    **dict.fromkeys(BULK_ACTIONS, 100_000),
    QUEUE: 30_000,
    WAIT: 30_000,
}
"""The size of the input for each second of a run, by action."""
_PROBE_SECONDS = 0.005
_SURROUNDING_ACKS = 40


async def measure(
    rows: Sequence[Row], options: Options, deadline: float, report: Callable[[Row, Sample | str], None]
) -> None:
    await alternate_workloads(TransactionRunner, rows, options, deadline, report)


class TransactionRunner(Runner):
    """Uses the main benchmark's brokers, failure handling and memory measurement."""

    def _time_limit(self, source: Row, rows: int) -> float:
        return 3 * (self._options.seconds + _CLIENT_SECONDS)

    async def measure_once(self, row: Row) -> Sample:
        if row.action == "start":
            return await self._measure_startup(row)
        if row.setup.disk:
            async with brokers_for(row.setup, self._options) as on_disk:
                await self._wait_until_idle()
                return await self._run_client(row, on_disk, self._options.seconds)
        brokers = await self._brokers(row.system)
        await self._wait_until_idle()
        if isinstance(brokers, System) or row.action in BULK_ACTIONS:
            return await self._run_client(row, brokers, self._options.seconds)
        async with connect(brokers.address) as client:
            if row.action == "failover":
                return await self._measure_failover(row, brokers, client)
            async with self._client(row, brokers, self._options.seconds) as (child, topics):
                before = await _counters(client, topics)
                sample = await _sample(child)
                return sample | {
                    name: count - before[name] for name, count in (await _counters(client, topics)).items()
                }

    async def _warm_up(self, kafka: System) -> None:
        """Let the JVMs compile the transaction paths. One client alone would send too few requests for that."""
        if self._options.smoke:
            return
        if kafka.nodes > 1:
            await self._run_client(KAFKA_SINGLE, kafka, 45, workers=8)
        else:
            await self._run_client(KAFKA_PIPELINE, kafka, 10)

    async def _run_client(self, row: Row, brokers: Brokers, seconds: float, workers: int = 1) -> Sample:
        async with self._client(row, brokers, seconds, workers) as (child, _):
            return await _sample(child)

    @asynccontextmanager
    async def _client(
        self, row: Row, brokers: Brokers, seconds: float, workers: int = 1
    ) -> AsyncIterator[tuple[Child, list[str]]]:
        """Start a row's client on new topics, and yield it with their names."""
        if isinstance(brokers, System):
            address = ",".join(brokers.addresses)
        else:
            address = brokers.kafka_address if row.client == "confluent" else brokers.address
        rate = _RECORDS_PER_SECOND[row.action]
        input_setup = row.setup if row.action in BULK_ACTIONS else row.setup._replace(partitions=1)
        async with temporary_topic(brokers, input_setup) as source, temporary_topic(brokers, row.setup) as output:
            job = CopyJob(
                row.action, row.client, address, source.name, row.setup.partitions, row.setup.shape, seconds,
                int(rate * seconds) + 2, [] if row.action == "failover" else brokers.pids, output.name,
                WORKERS if row.action in ("workers", "failover") else workers,
            )  # fmt: skip
            command = sys.executable, "-m", "bench.transactions.worker", msgspec.json.encode(job).decode()
            child = await Child.start(*command, log=self._options.directory / f"{output.name}.log")
            try:
                yield child, [source.name, output.name]
            finally:
                await child.kill()

    async def _measure_failover(self, row: Row, brokers: FlyqCluster, client: Client) -> Sample:
        """Kill the controller, with or without the workers, and time the writes to a partition that it leads."""
        async with temporary_topic(brokers, row.setup) as probe, AsyncExitStack() as stack:
            child = None
            if row.client != "idle":
                child, _ = await stack.enter_async_context(self._client(row, brokers, 4))
                await child.read_line("started", _CLIENT_SECONDS)
            controller = (await client.admin.describe_cluster()).controller
            times = await acknowledgements_during_kill(client, brokers, probe.name, controller)
            verify(len(times), await probe.count_records())
            sample = {"longest": (await _sample(child))["longest"]} if child else {}
            await brokers.start()
            await _wait_until_in_sync(client)
        return sample | {"seconds": max(after - before for before, after in pairwise(times))}


async def _sample(child: Child) -> Sample:
    return msgspec.json.decode(await child.read_line("sample", _CLIENT_SECONDS), type=Sample)


async def _counters(client: Client, topics: list[str]) -> Sample:
    """Return counters of Raft elections, Raft entries and partition changes. Fencing a broker changes every ISR."""
    views = [view for view in (await client.admin.describe_raft()).values() if not isinstance(view, FlyqError)]
    return {
        "elections": max(view.term for view in views),
        "raft_entries": max(view.commit for view in views),
        "partition_changes": sum(state.partition_epoch for state in await client.admin.describe_partitions(topics)),
    }


async def acknowledgements_during_kill(
    client: Client, brokers: FlyqCluster, topic: str, victim: int | None
) -> list[float]:
    """Kill a broker while writing to a partition that it leads, and return the time of each acknowledgement."""
    led = [state.partition for state in await client.admin.describe_partitions([topic]) if state.leader == victim]
    if victim is None or not led:
        raise RuntimeError(f"broker {victim} leads no partition of {topic}")
    times = []
    async with client.producer() as producer:
        for number in range(2 * _SURROUNDING_ACKS):
            if number == _SURROUNDING_ACKS:
                await brokers.kill_broker(victim)
            await producer.send_and_wait(topic, b"probe", partition=led[0])
            times.append(time.perf_counter())
            await asyncio.sleep(_PROBE_SECONDS)
    return times


async def _wait_until_in_sync(client: Client) -> None:
    while True:
        if not any(state.under_replicated for state in await client.admin.describe_partitions()):
            return
        await asyncio.sleep(0.1)
