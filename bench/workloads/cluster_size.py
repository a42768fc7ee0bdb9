"""The cost of hosting many topics and partitions.

- memory-partitions: the highest resident memory of any broker, with 100 fully replicated one-record partitions.
- topics-create: the time from creating 1,000 topics of 3 partitions until all are writable.
- topics-start: with those topics, the time from launching all brokers until every 10th topic acknowledges a record.
- cpu-idle: with those topics, the CPU time of the busiest broker while there are no requests.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from bench.flyq_cluster import FlyqCluster, made, running_cluster
from bench.options import Options
from bench.rows import Figure, Key
from bench.runner import Case, Provider
from flyq.client.api import Client, connect
from flyq.model.errors import FlyqError

PARTITIONS = 100
TOPICS = 1_000
PARTITIONS_PER_TOPIC = 3
A_CALL = 250
"""Topics of one call: its request stays below 256 KiB with any names."""
_PAUSE = 0.05


@asynccontextmanager
async def memory_cases(options: Options) -> AsyncIterator[list[Case]]:
    """A new cluster every time."""

    async def once() -> Sequence[Figure]:
        async with running_cluster(options) as cluster:
            async with connect(cluster.address, client_id="bench") as client:
                await client.admin.create_topics({"held": {"num_partitions": PARTITIONS}}, timeout_ms=60_000)
                async with client.producer(acks="all") as producer:
                    for partition in range(PARTITIONS):
                        await producer.send_and_wait("held", b"hello", partition=partition)
            await asyncio.sleep(options.settle_seconds)
            return [Figure("MiB", max(cluster.memory_mib().values()))]

    key = Key("memory-partitions", "flyq", options.client("highest of the brokers"), options.nodes, "all", "fsync")
    yield [Case(key, once, warm_up=False)]


def names(options: Options) -> list[str]:
    """Of the topics; a quick run has fewer."""
    return [f"topic-{number:04}" for number in range(TOPICS // 50 if options.quick else TOPICS)]


async def create(client: Client, topics: Sequence[str]) -> float:
    """Seconds until all can be written."""
    begin = time.perf_counter()
    for at in range(0, len(topics), A_CALL):
        wanted = {topic: {"num_partitions": PARTITIONS_PER_TOPIC} for topic in topics[at : at + A_CALL]}
        await client.admin.create_topics(wanted, timeout_ms=120_000)
    return time.perf_counter() - begin


@asynccontextmanager
async def filled(options: Options) -> AsyncIterator[FlyqCluster]:
    """A cluster that holds the topics."""
    async with running_cluster(options) as cluster:
        async with connect(cluster.address, client_id="bench") as client:
            await create(client, names(options))
        yield cluster


async def write_to_some(address: str, topics: Sequence[str]) -> None:
    """A record acknowledged in every 10th, as soon as that can be."""
    left = list(topics[::10])
    while left:
        try:
            async with connect(address, client_id="bench") as client, client.producer(acks="all") as producer:
                while left:
                    await producer.send_and_wait(left[-1], b"hello")
                    left.pop()
        except FlyqError as error:
            if not error.retriable:
                raise
            await asyncio.sleep(_PAUSE)


@asynccontextmanager
async def create_cases(options: Options) -> AsyncIterator[list[Case]]:
    """A new cluster every time."""

    async def once() -> Sequence[Figure]:
        async with (
            running_cluster(options) as cluster,
            connect(cluster.address, client_id="bench") as client,
        ):
            return [Figure("ms", await create(client, names(options)) * 1000)]

    yield [Case(Key("topics-create", "flyq", options.client("create_topics"), options.nodes), once, warm_up=False)]


@asynccontextmanager
async def start_cases(options: Options) -> AsyncIterator[list[Case]]:
    """The same cluster, stopped and started."""
    async with made(options) as cluster:
        await cluster.launch()
        await cluster.serving()
        async with connect(cluster.address, client_id="bench") as client:
            await create(client, names(options))

        async def once() -> Sequence[Figure]:
            await cluster.stop()
            begin = time.perf_counter()
            await cluster.launch()
            await write_to_some(cluster.address, names(options))
            return [Figure("ms", (time.perf_counter() - begin) * 1000)]

        key = Key("topics-start", "flyq", options.client("send_and_wait"), options.nodes, "all", "fsync")
        yield [Case(key, once, warm_up=False)]


@asynccontextmanager
async def idle_cases(options: Options) -> AsyncIterator[list[Case]]:
    """Of the busiest broker."""
    seconds = max(options.settle_seconds * 5, 1.0)
    async with filled(options) as cluster:
        await asyncio.sleep(options.settle_seconds)

        async def once() -> Sequence[Figure]:
            before, begin = cluster.cpu_seconds(), time.perf_counter()
            await asyncio.sleep(seconds)
            took, after = time.perf_counter() - begin, cluster.cpu_seconds()
            return [Figure("%", max(after[broker] - before[broker] for broker in before) / took * 100)]

        key = Key("cpu-idle", "flyq", options.client("highest of the brokers"), options.nodes)
        yield [Case(key, once, warm_up=False)]


PROVIDERS = [
    Provider("memory-partitions", "flyq", memory_cases),
    Provider("topics-create", "flyq", create_cases),
    Provider("topics-start", "flyq", start_cases),
    Provider("cpu-idle", "flyq", idle_cases),
]
