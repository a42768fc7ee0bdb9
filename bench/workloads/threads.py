"""threads-100B: `flyq.sync` with one and with eight threads, compared with the asyncio client.

Produces to a single-partition topic as in produce-100B, and consumes as in consume-100B. All threads share one client
and one producer. `send` makes one call per record and flushes at the end; `send_and_wait` waits for each record.
"""

from __future__ import annotations

import asyncio
import functools
import threading
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

from bench.flyq_cluster import running_system
from bench.options import Options, Stop
from bench.payload import SHAPES, value_lists
from bench.rows import Figure, Key
from bench.runner import Case, Provider
from bench.stats import throughput
from bench.workloads.consume import RECORDS, async_for, read_all
from bench.workloads.topics import Topic, fill, new_topic
from flyq import sync
from flyq.client.api import connect

SHAPE = SHAPES["100B"]
THREADS = 8

Work = Callable[[sync.Producer, str, Stop], None]


def send(producer: sync.Producer, topic: str, stop: Stop) -> None:
    """A call for each record."""
    values = value_lists(SHAPE.value, SHAPE.records)[0]
    while stop.take(len(values)):
        for value in values:
            producer.send(topic, value)


def send_many(producer: sync.Producer, topic: str, stop: Stop) -> None:
    """A list at a time."""
    values = value_lists(SHAPE.value, SHAPE.records)[0]
    while stop.take(len(values)):
        producer.send_many(topic, list[bytes | tuple[bytes | None, bytes | None] | None](values))


def send_and_wait(producer: sync.Producer, topic: str, stop: Stop) -> None:
    """As a web worker does for a request."""
    [value, *_] = value_lists(SHAPE.value, SHAPE.records)[0]
    while stop.take(1):
        producer.send_and_wait(topic, value)


PRODUCE: dict[str, tuple[Work, int]] = {
    "sync send": (send, 1),
    "sync send, 8 threads": (send, THREADS),
    "sync send_many": (send_many, 1),
    "sync send_many, 8 threads": (send_many, THREADS),
    "sync send_and_wait": (send_and_wait, 1),
    "sync send_and_wait, 8 threads": (send_and_wait, THREADS),
}


def produce(address: str, topic: str, work: Work, threads: int, options: Options) -> tuple[int, float]:
    """(records acknowledged, seconds)."""
    with sync.connect(address, client_id="bench") as client, client.producer() as producer:
        producer.send_and_wait(topic, b"first")
        stops = [Stop(options, SHAPE.value) for _ in range(threads)]
        workers = [threading.Thread(target=work, args=(producer, topic, stop)) for stop in stops]
        for stop in stops:
            stop.limit = -(-stop.limit // threads)
            stop.start()
        for worker in workers:
            worker.start()
        for worker in workers:
            worker.join()
        producer.flush()
        return sum(stop.sent for stop in stops), stops[0].elapsed()


async def produce_once(address: str, work: Work, threads: int, options: Options) -> Sequence[Figure]:
    """One run."""
    async with connect(address, client_id="bench") as client, new_topic(client, 1, "os") as topic:
        sent, seconds = await asyncio.to_thread(produce, address, topic.name, work, threads, options)
        found = await topic.record_count()
        if found != sent + 1:
            raise RuntimeError(f"{sent + 1} records were acknowledged, {topic.name} holds {found}")
        return throughput(sent, SHAPE.value, seconds)


async def async_send(address: str, options: Options) -> Sequence[Figure]:
    """The asyncio client's call for each record, to compare."""
    async with (
        connect(address, client_id="bench") as client,
        new_topic(client, 1, "os") as topic,
        client.producer() as producer,
    ):
        values = value_lists(SHAPE.value, SHAPE.records)[0]
        await producer.send_and_wait(topic.name, b"first")
        stop = Stop(options, SHAPE.value)
        stop.start()
        while stop.take(len(values)):
            for value in values:
                await producer.send(topic.name, value)
        await producer.flush()
        return throughput(stop.sent, SHAPE.value, stop.elapsed())


def read(address: str, topic: str, total: int, how: str) -> float:
    """Seconds that a new consumer takes for all of a topic."""
    with (
        sync.connect(address, client_id="bench") as client,
        client.consumer(topic, auto_offset_reset="earliest") as consumer,
    ):
        begin, left = time.perf_counter(), total
        if how == "sync getmany":
            while left > 0:
                left -= sum(map(len, consumer.getmany(timeout_ms=1000).values()))
        else:
            for _ in consumer:
                left -= 1
                if not left:
                    break
        return time.perf_counter() - begin


async def read_once(address: str, topic: Topic, total: int, how: str) -> Sequence[Figure]:
    """One run."""
    if how == "async-for":
        seconds = await read_all(address, topic, SHAPE, total, async_for)
    else:
        seconds = await asyncio.to_thread(read, address, topic.name, total, how)
    return throughput(total, SHAPE.value, seconds)


@asynccontextmanager
async def flyq_cases(options: Options) -> AsyncIterator[list[Case]]:
    """Producing and reading."""
    async with (
        running_system(options) as server,
        connect(server.address, client_id="bench") as client,
        new_topic(client, 1, "os") as topic,
    ):
        total = await fill(client, topic, SHAPE, options.scaled(RECORDS[SHAPE.name], SHAPE.records))

        def key(how: str, produces: bool) -> Key:
            return Key("threads-100B", "flyq", options.client(how), options.nodes, *("all", "os") if produces else ())

        cases = [
            Case(key(how, True), functools.partial(produce_once, server.address, work, threads, options))
            for how, (work, threads) in PRODUCE.items()
        ]
        cases.append(Case(key("send", True), functools.partial(async_send, server.address, options)))
        cases += [
            Case(key(how, False), functools.partial(read_once, server.address, topic, total, how))
            for how in ("sync for", "sync getmany", "async-for")
        ]
        yield cases


PROVIDERS = [Provider("threads-100B", "flyq", flyq_cases)]
