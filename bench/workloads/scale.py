"""connections: 4 and 200 clients in this process, each with one list of 100 records of 100 B in flight."""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager

from bench.flyq_cluster import running_system
from bench.options import Options, Stop
from bench.payload import Shape, value_lists
from bench.rows import Figure, Key
from bench.runner import Case, Provider
from bench.stats import throughput
from bench.systems.system import Write
from bench.workloads.produce import check_count
from bench.workloads.topics import DURABILITY_POLICIES, new_topic
from flyq.client.api import connect
from flyq.model.errors import FlyqError

CONNECTIONS = (4, 200)
SHORT = Shape("100B", 100, 100)
"""What a connection has under way."""


def few(counts: tuple[int, ...], options: Options) -> tuple[int, ...]:
    """A quick run takes the smallest alone."""
    return counts[:1] if options.quick else counts


async def write_on_all(
    writer: Callable[[int], AbstractAsyncContextManager[Write]], connections: int, options: Options
) -> tuple[int, int, float]:
    """Records that were acknowledged, those of them in the time that was measured, and that time. Every connection is
    open, and has written a list, before the clock starts."""
    lists, stop = value_lists(SHORT.value, SHORT.records), Stop(options, SHORT.value)

    async def work(write: Write, at: int) -> None:
        while stop.take(SHORT.records):
            await write(lists[at % len(lists)])
            at += 1

    async with AsyncExitStack() as stack:
        async with asyncio.TaskGroup() as group:
            opening = [group.create_task(stack.enter_async_context(writer(at))) for at in range(connections)]
        writes = [task.result() for task in opening]
        await asyncio.gather(*(write(lists[0]) for write in writes))
        stop.start()
        async with asyncio.TaskGroup() as group:
            for at, write in enumerate(writes):
                group.create_task(work(write, at))
        seconds = stop.elapsed()
    return connections * SHORT.records + stop.sent, stop.sent, seconds


@asynccontextmanager
async def flyq_writer(address: str, topic: str, partition: int) -> AsyncIterator[Write]:
    """A client with a producer."""
    async with connect(address, client_id="bench") as client, client.producer(acks="all") as producer:

        async def write(values: Sequence[bytes]) -> None:
            results = await producer.send_many(topic, values, partition=partition)
            if isinstance(results[-1], FlyqError):
                raise results[-1]

        yield write


@asynccontextmanager
async def connection_cases(options: Options) -> AsyncIterator[list[Case]]:
    """Both durabilities."""

    async def once(count: int, durability: str) -> Sequence[Figure]:
        async with (
            connect(server.address, client_id="bench") as client,
            new_topic(client, options.partitions, durability) as topic,
        ):

            def writer(at: int) -> AbstractAsyncContextManager[Write]:
                return flyq_writer(server.address, topic.name, at % options.partitions)

            total, sent, seconds = await write_on_all(writer, count, options)
            await check_count(topic, total)
        return throughput(sent, SHORT.value, seconds)

    async with running_system(options) as server:
        yield [
            Case(
                Key(
                    "connections", "flyq", options.client(f"send_many, {count} connections"), options.nodes, "all", how
                ),
                functools.partial(once, count, how),
            )
            for how in DURABILITY_POLICIES
            for count in few(CONNECTIONS, options)
        ]


PROVIDERS = [Provider("connections", "flyq", connection_cases)]
