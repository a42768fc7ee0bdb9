"""consume-100B, consume-1KiB, consume-16KiB: the rate at which one client process receives record objects.

The records are in the page cache. Timing starts when the consumer is connected and knows its positions, and ends when
the caller has the last record. `cpu-consume` uses the same kind of run to report CPU time per megabyte of values, for
the broker (`broker`, or `brokers` for a cluster's total) and the client process (`client`). 1000 us/MB is 1 s/GB.
"""

from __future__ import annotations

import functools
import os
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from bench.flyq_cluster import FlyqCluster, running_system
from bench.flyq_server import FlyqServer
from bench.limits import far_end, receive_all
from bench.options import Options
from bench.payload import SHAPES, Shape, value_lists
from bench.process import cpu_seconds
from bench.rows import Figure, Key
from bench.runner import Case, Provider
from bench.stats import throughput
from bench.workloads.topics import Topic, fill, new_topic
from flyq.client.api import connect
from flyq.client.consumer.consumer import Consumer
from flyq.client.records import ConsumerRecord

RECORDS = {"100B": 1_000_000, "1KiB": 500_000, "16KiB": 48_000}
"""Read by a run of one second."""

Read = Callable[[Consumer, int], Awaitable[list[ConsumerRecord]]]


async def getmany(consumer: Consumer, count: int) -> list[ConsumerRecord]:
    """What is there, by partition. Returns the last records read."""
    while True:
        for records in (await consumer.getmany(timeout_ms=1000)).values():
            count -= len(records)
            if count <= 0:
                return records


async def batches(consumer: Consumer, count: int) -> list[ConsumerRecord]:
    """Lists of records."""
    async for batch in consumer.batches(max_records=1000):
        count -= len(batch.records)
        if count <= 0:
            return batch.records
    raise RuntimeError("the consumer ended")


async def async_for(consumer: Consumer, count: int) -> list[ConsumerRecord]:
    """Record by record."""
    async for record in consumer:
        count -= 1
        if not count:
            return [record]
    raise RuntimeError("the consumer ended")


APIS: dict[str, Read] = {"getmany": getmany, "batches": batches, "async-for": async_for}


async def read_all(address: str, topic: Topic, shape: Shape, total: int, read: Read) -> float:
    """Seconds that a new consumer takes for all of a topic."""
    async with (
        connect(address, client_id="bench") as client,
        client.consumer(topic.name, auto_offset_reset="earliest") as consumer,
    ):
        begin = time.perf_counter()
        last = await read(consumer, total)
        seconds = time.perf_counter() - begin
    if len(last[-1].value or b"") != shape.value:
        raise RuntimeError(f"the last record of {topic.name} has another value than was sent")
    return seconds


@asynccontextmanager
async def filled_topic(shape: Shape, options: Options) -> AsyncIterator[tuple[FlyqServer | FlyqCluster, Topic, int]]:
    """A broker, a topic on it and its number of records."""
    async with (
        running_system(options) as server,
        connect(server.address, client_id="bench") as client,
        new_topic(client, options.partitions, "os") as topic,
    ):
        yield server, topic, await fill(client, topic, shape, options.scaled(RECORDS[shape.name], shape.records))


@asynccontextmanager
async def flyq_cases(shape: Shape, options: Options) -> AsyncIterator[list[Case]]:
    """Every way to read."""
    async with filled_topic(shape, options) as (server, topic, total):

        async def once(read: Read) -> Sequence[Figure]:
            return throughput(total, shape.value, await read_all(server.address, topic, shape, total, read))

        yield [
            Case(
                Key(f"consume-{shape.name}", "flyq", options.client(api), options.nodes), functools.partial(once, read)
            )
            for api, read in APIS.items()
        ]


@asynccontextmanager
async def limit_cases(shape: Shape, options: Options) -> AsyncIterator[list[Case]]:
    """sendfile from the page cache to a client that only receives."""
    total = options.scaled(RECORDS[shape.name], shape.records)
    batch = b"".join(value_lists(shape.value, shape.records)[0]).ljust(shape.wire_size, b"\0")
    number = -(-total // shape.records)
    with tempfile.TemporaryDirectory(prefix="limit-", dir=options.directory) as directory:
        path = Path(directory) / "source"
        with path.open("wb") as file:
            for _ in range(number):
                file.write(batch)

        async def once() -> Sequence[Figure]:
            async with far_end("source", 1, options.directory, path) as connection:
                seconds = receive_all(connection, path.stat().st_size)
            return throughput(number * shape.records, shape.value, seconds)

        yield [Case(Key(f"consume-{shape.name}", "limit", "sendfile"), once)]


@asynccontextmanager
async def cpu_cases(options: Options) -> AsyncIterator[list[Case]]:
    """CPU time of both sides, 1 KiB values, `getmany`. Read often enough that the kernel's 10 ms do not matter."""
    shape = SHAPES["1KiB"]
    async with filled_topic(shape, options) as (server, topic, total):

        async def once(pids: Sequence[int]) -> Sequence[Figure]:
            before = sum(map(cpu_seconds, pids))
            for _ in range(rounds):
                await read_all(server.address, topic, shape, total, getmany)
            spent = sum(map(cpu_seconds, pids)) - before
            return [Figure("us", spent * 1e6 / (rounds * total * shape.value / 1e6), "us/MB")]

        rounds, brokers = 3, "broker" if options.nodes == 1 else "brokers"
        yield [
            Case(Key("cpu-consume", "flyq", options.client(who), options.nodes), functools.partial(once, pids))
            for who, pids in ((brokers, server.pids), ("client", [os.getpid()]))
        ]


PROVIDERS = [
    *(
        Provider(f"consume-{shape.name}", system, functools.partial(cases, shape))
        for shape in SHAPES.values()
        for system, cases in (("flyq", flyq_cases), ("limit", limit_cases))
    ),
    Provider("cpu-consume", "flyq", cpu_cases),
]
