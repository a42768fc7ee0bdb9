"""produce-100B, produce-1KiB, produce-16KiB: the rate of acknowledged records from one client process.

Timing runs from the first send to the last acknowledgement. Each run uses a new topic, whose end offsets are checked
afterwards. `cpu-produce` uses the same kind of run with 1 KiB records to report CPU time per megabyte of values, for
the broker (`broker`, or `brokers` for a cluster's total).
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from bench.flyq_cluster import running_system
from bench.limits import append_messages, checksum_messages, far_end, far_end_of_three, send_messages
from bench.options import Options, Stop
from bench.payload import SHAPES, Shape, value_lists
from bench.process import cpu_seconds
from bench.rows import Figure, Key
from bench.runner import Case, Provider
from bench.stats import throughput
from bench.workloads.topics import DURABILITY_POLICIES, Topic, new_topic
from flyq.client.api import connect
from flyq.client.producer.producer import Producer
from flyq.model.errors import BufferFull, FlyqError

CONCURRENCY = 50
"""`send_many` calls under way at once, a task each. At most 50,000 records wait for their acknowledgement, as with
rstream; confluent-kafka lets 100,000 wait."""

CPU_RECORDS = 500_000
"""Of a run of one second: enough that the kernel's 10 ms do not matter."""


async def send_many(producer: Producer, topic: str, lists: list[list[bytes]], stop: Stop) -> None:
    """The bulk call, one list of records each, from several tasks."""
    turn = iter(range(1 << 60))

    async def work() -> None:
        while stop.take(len(lists[0])):
            results = await producer.send_many(topic, lists[next(turn) % len(lists)])
            if isinstance(results[-1], FlyqError):
                raise results[-1]

    stop.start()
    async with asyncio.TaskGroup() as group:
        for _ in range(CONCURRENCY):
            group.create_task(work())


async def send_nowait(producer: Producer, topic: str, lists: list[list[bytes]], stop: Stop) -> None:
    """A call per record. The loop gets a turn every 1000 records, as any program with other work gives it one."""
    take = producer.send_nowait
    turn = 0
    stop.start()
    while stop.take(len(lists[0])):
        for value in lists[turn % len(lists)]:
            try:
                take(topic, value)
            except BufferFull:
                await producer.room(len(value) * len(lists[0]))
                take(topic, value)
        turn += 1
        await asyncio.sleep(0)
    await producer.flush()


APIS = {"send_many": send_many, "send_nowait": send_nowait}


async def produce(address: str, topic: Topic, shape: Shape, api: str, stop: Stop) -> float:
    """Seconds until all that `stop` let pass was acknowledged. It must be there, too."""
    async with (
        connect(address, client_id="bench") as client,
        client.producer() as producer,
    ):
        lists = value_lists(shape.value, shape.records)
        # from here on connections stand, and no partition is new: its first append writes its leader epoch down
        await asyncio.gather(*(producer.send_and_wait(topic.name, b"", partition=at) for at in range(topic.partitions)))
        await APIS[api](producer, topic.name, lists, stop)
        seconds = stop.elapsed()
    await check_count(topic, stop.sent + topic.partitions)
    return seconds


async def produce_once(address: str, shape: Shape, api: str, durability: str, options: Options) -> Sequence[Figure]:
    """One run of a FlyQ case."""
    stop = Stop(options, shape.value)
    async with (
        connect(address, client_id="bench") as client,
        new_topic(client, options.partitions, durability) as topic,
    ):
        seconds = await produce(address, topic, shape, api, stop)
    return throughput(stop.sent, shape.value, seconds)


async def check_count(topic: Topic, expected: int) -> None:
    found = await topic.record_count()
    if found != expected:
        raise RuntimeError(f"{expected} records were acknowledged, {topic.name} holds {found}")


@asynccontextmanager
async def flyq_cases(shape: Shape, options: Options) -> AsyncIterator[list[Case]]:
    """Both APIs, both durabilities."""
    async with running_system(options) as server:
        yield [
            Case(
                Key(f"produce-{shape.name}", "flyq", options.client(api), options.nodes, "all", durability),
                functools.partial(produce_once, server.address, shape, api, durability, options),
            )
            for durability in DURABILITY_POLICIES
            for api in APIS
        ]


@asynccontextmanager
async def cpu_cases(options: Options) -> AsyncIterator[list[Case]]:
    """Both durabilities, with as many records as `cpu-consume` reads."""
    shape = SHAPES["1KiB"]
    records = options.scaled(CPU_RECORDS, CPU_RECORDS // 10)

    async def once(durability: str) -> Sequence[Figure]:
        stop = Stop(options._replace(records=records), shape.value)
        async with (
            connect(server.address, client_id="bench") as client,
            new_topic(client, options.partitions, durability) as topic,
        ):
            before = sum(map(cpu_seconds, server.pids))
            await produce(server.address, topic, shape, "send_many", stop)
            spent = sum(map(cpu_seconds, server.pids)) - before
        return [Figure("us", spent * 1e6 / (stop.sent * shape.value / 1e6), "us/MB")]

    who = options.client(f"send_many, {'broker' if options.nodes == 1 else 'brokers'}")
    async with running_system(options) as server:
        yield [
            Case(Key("cpu-produce", "flyq", who, options.nodes, "all", durability), functools.partial(once, durability))
            for durability in DURABILITY_POLICIES
        ]


# -- limits -----------------------------------------------------------------------------------------------


async def limit_once(shape: Shape, way: str, durability: str, options: Options) -> Sequence[Figure]:
    """One run of a limit case. Messages have the size of one list as a batch."""
    message = b"".join(value_lists(shape.value, shape.records)[0]).ljust(shape.wire_size, b"\0")
    stop = Stop(options, shape.value)
    if way == "append":
        append_messages(options.directory, message, shape.records, stop, CONCURRENCY, fsync=durability == "fsync")
    elif way == "crc32c":
        checksum_messages(message, shape.records, stop)
    else:
        mode = "sink" if way == "loopback" else "append-fsync" if durability == "fsync" else "append"
        async with (far_end_of_three if way == TO_TWO else far_end)(
            mode, len(message), options.directory
        ) as connection:
            send_messages(connection, message, shape.records, stop, CONCURRENCY)
            return throughput(stop.sent, shape.value, stop.elapsed())
    return throughput(stop.sent, shape.value, stop.elapsed())


TO_TWO = "receive-append-send-to-two"
LIMITS = (
    ("crc32c", "-", "-"),
    ("loopback", "1", "-"),
    ("append", "-", "os"),
    ("append", "-", "fsync"),
    ("receive-append", "1", "os"),
    ("receive-append", "1", "fsync"),
)
CLUSTER_LIMITS = ((TO_TWO, "all", "os"), (TO_TWO, "all", "fsync"))
"""Only beside a cluster."""


@asynccontextmanager
async def limit_cases(shape: Shape, options: Options) -> AsyncIterator[list[Case]]:
    """Checksums, loopback, append, and the last two joined; beside a cluster also with two others that do the same."""
    yield [
        Case(
            Key(f"produce-{shape.name}", "limit", way, options.nodes if way == TO_TWO else 1, acks, durability),
            functools.partial(limit_once, shape, way, durability, options),
        )
        for way, acks, durability in (*LIMITS, *(CLUSTER_LIMITS if options.nodes > 1 else ()))
    ]


PROVIDERS = [
    *(
        Provider(f"produce-{shape.name}", system, functools.partial(cases, shape))
        for shape in SHAPES.values()
        for system, cases in (("flyq", flyq_cases), ("limit", limit_cases))
    ),
    Provider("cpu-produce", "flyq", cpu_cases),
]
