"""Latency with one record in flight at a time.

- latency-produce: from the send call to the acknowledgement.
- latency-end-to-end: from the send call until a waiting consumer in the same process has the record.

The same run measures two baselines: an fdatasync after an append of the same size, and a process that receives, appends
and acknowledges without any protocol.
"""

from __future__ import annotations

import asyncio
import functools
import socket
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path

from bench.flyq_cluster import running_system
from bench.limits import far_end, far_end_of_three, round_trips, sync_times
from bench.options import Options
from bench.payload import Shape, value_lists
from bench.rows import Figure, Key
from bench.runner import Case, Provider
from bench.stats import latency
from bench.workloads.produce import TO_TWO
from bench.workloads.topics import DURABILITY_POLICIES, new_topic
from flyq.client.api import Client, connect
from flyq.model.ids import TopicPartition

SHAPE = Shape("100B", 100, 1)
SAMPLES = 2000
FarEnd = Callable[[str, int, Path], AbstractAsyncContextManager[socket.socket]]
_BEFORE = 20
"""Records sent before the clock starts."""


async def produce_once(address: str, durability: str, options: Options) -> Sequence[Figure]:
    """One run: the times of all acknowledgements."""
    count = options.samples(SAMPLES)
    values = [value for values in value_lists(SHAPE.value, 1000) for value in values]
    async with (
        connect(address, client_id="bench") as client,
        new_topic(client, 1, durability) as topic,
        client.producer(acks="all") as producer,
    ):
        times = []
        for number in range(_BEFORE + count):
            begin = time.perf_counter()
            await producer.send_and_wait(topic.name, values[number % len(values)])
            times.append(time.perf_counter() - begin)
    return latency(times[_BEFORE:])


async def end_to_end_once(address: str, durability: str, options: Options) -> Sequence[Figure]:
    """One run: the times until the consumer has each record."""
    async with connect(address, client_id="bench") as client, new_topic(client, 1, durability) as topic:
        return await end_to_end(client, topic.name, options.samples(SAMPLES))


async def end_to_end(client: Client, topic: str, count: int) -> Sequence[Figure]:
    """Records go one at a time to a consumer that waits at the end of the log."""
    values = [value for values in value_lists(SHAPE.value, 1000) for value in values]
    async with client.producer(acks="all") as producer, client.consumer(topic) as consumer:
        await consumer.position(TopicPartition(topic, 0))
        times = []
        for number in range(_BEFORE + count):
            value = values[number % len(values)]
            waiting = asyncio.create_task(consumer.getone())
            await asyncio.sleep(0)  # the consumer waits before the clock starts
            begin = time.perf_counter()
            delivery = producer.send_nowait(topic, value)
            record = await waiting
            times.append(time.perf_counter() - begin)
            if record.value != value:
                raise RuntimeError(f"{topic} gave back another record than was sent")
            await delivery
    return latency(times[_BEFORE:])


@asynccontextmanager
async def flyq_cases(workload: str, options: Options) -> AsyncIterator[list[Case]]:
    """Both durabilities."""
    once = produce_once if workload == "latency-produce" else end_to_end_once
    client = "send_and_wait" if workload == "latency-produce" else "send_nowait+getone"
    async with running_system(options) as server:
        yield [
            Case(
                Key(workload, "flyq", options.client(client), options.nodes, "all", durability),
                functools.partial(once, server.address, durability, options),
            )
            for durability in DURABILITY_POLICIES
        ]


@asynccontextmanager
async def limit_cases(options: Options) -> AsyncIterator[list[Case]]:
    """The disk alone, and the exchange without a protocol."""
    message = value_lists(SHAPE.value, 1000)[0][0].ljust(SHAPE.wire_size, b"\0")
    count = options.samples(SAMPLES)

    async def disk() -> Sequence[Figure]:
        return latency(sync_times(options.directory, message, count))

    async def exchange(mode: str, end: FarEnd) -> Sequence[Figure]:
        async with end(mode, len(message), options.directory) as connection:
            return latency(round_trips(connection, message, count))

    ways: list[tuple[str, int, str, FarEnd]] = [("receive-append", 1, "1", far_end)]
    if options.nodes > 1:
        ways.append((TO_TWO, options.nodes, "all", far_end_of_three))
    yield [
        Case(Key("latency-produce", "limit", "fdatasync", durability="fsync"), disk),
        *(
            Case(Key("latency-produce", "limit", way, nodes, acks, durability), functools.partial(exchange, mode, end))
            for way, nodes, acks, end in ways
            for durability, mode in (("os", "append"), ("fsync", "append-fsync"))
        ),
    ]


PROVIDERS = [
    Provider("latency-produce", "flyq", functools.partial(flyq_cases, "latency-produce")),
    Provider("latency-produce", "limit", limit_cases),
    Provider("latency-end-to-end", "flyq", functools.partial(flyq_cases, "latency-end-to-end")),
]
