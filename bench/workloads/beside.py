"""Run FlyQ's workloads on the systems in `bench.systems`.

Values, partitions and timing are the same, but each system uses its own clients. The brokers of all systems keep
running while a workload is measured, and only one system is under load at a time.
"""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from typing import TypeVar

from bench.options import Options, Stop
from bench.payload import SHAPES, Shape, value_lists
from bench.rows import Figure, Key
from bench.runner import Case, Provider, Unavailable
from bench.stats import throughput
from bench.systems import OTHERS
from bench.systems.system import Client, System, Topic, pooled, prepared, running
from bench.workloads.consume import RECORDS
from bench.workloads.paced import paced
from bench.workloads.produce import CPU_RECORDS

Found = TypeVar("Found")

PATIENCE = 2
"""Times as long as a run a reader may take, to get the records that FlyQ's consumers read; then it has read fewer."""

HUNG_SECONDS = 120
"""A case that takes longer is given up."""

FILL = 5
"""The same for who fills a topic that is read."""


async def produce(system: System, topic: Topic, client: Client, api: str, shape: Shape, stop: Stop) -> float:
    """Seconds until all that `stop` let pass was acknowledged. It must be there, too."""
    seconds = await client.produce(api, topic, value_lists(shape.value, shape.records), stop)
    await system.check_count(topic, stop.sent)
    return seconds


async def produce_anew(
    system: System, durability: str, client: Client, api: str, shape: Shape, partitions: int
) -> Sequence[Figure]:
    """One run on a new topic. Each partition gets a record before the clock starts, as FlyQ's do."""
    stop = Stop(system.options, shape.value)
    async with system.topic(partitions, durability) as topic:
        one_each = Stop(system.options._replace(records=partitions), 1)
        await client.produce(client.writes[-1], topic, [[b"first"]], one_each)
        seconds = await client.produce(api, topic, value_lists(shape.value, shape.records), stop)
        await system.check_count(topic, partitions + stop.sent)
    return throughput(stop.sent, shape.value, seconds)


def attempt(work: Callable[[], Awaitable[Found]]) -> Callable[[], Awaitable[Found]]:
    """Another system's trouble must not end the run: the case is left out, with what went wrong."""

    async def run() -> Found:
        try:
            async with asyncio.timeout(HUNG_SECONDS):
                return await work()
        except Unavailable:
            raise
        except Exception as error:
            raise Unavailable(f"it failed with {error!r}") from error

    return run


@asynccontextmanager
async def produce_cases(kind: type[System], options: Options, shape: Shape) -> AsyncIterator[list[Case]]:
    """Every way to write, under every durability that the system has."""
    systems = await brokers(kind, options)
    yield [
        Case(
            Key(f"produce-{shape.name}", kind.name, f"{client.name} {api}", options.nodes, "all", durability),
            attempt(functools.partial(produce_anew, system, durability, client, api, shape, options.partitions)),
            system.warm_up("produce"),
        )
        for durability, system in systems.items()
        for client in clients_of(kind, options)
        for api in client.writes
    ]


async def brokers(kind: type[System], options: Options) -> dict[str, System]:
    """By durability: the same for all, or one for each where it is a setting of the whole broker."""
    return {each: await pooled(kind, options, each) for each in kind.settings}


@asynccontextmanager
async def filled(kind: type[System], options: Options, shape: Shape) -> AsyncIterator[tuple[System, Topic, int]]:
    """Brokers, a topic and its number of records: as many as FlyQ's consumers read, or what a slow writer gets done."""
    writer = kind.clients[0]
    records = -(-options.scaled(RECORDS[shape.name], shape.records) // shape.records) * shape.records
    system = (await brokers(kind, options))[default(kind)]
    async with system.topic(options.partitions) as topic:
        stop = Stop(options._replace(records=records), shape.value)
        stop.seconds = FILL * options.seconds
        await produce(system, topic, writer, writer.writes[0], shape, stop)
        yield system, topic, stop.sent


async def read(topic: Topic, client: Client, options: Options, shape: Shape, total: int) -> tuple[int, float]:
    """Records that were read from the beginning, and the seconds."""
    stop = Stop(options._replace(records=total), shape.value)
    stop.seconds = PATIENCE * options.seconds
    seconds, last = await client.consume(topic, stop)
    if len(last) != shape.value:
        raise RuntimeError(f"the last record of {topic.name} has another value than was sent")
    return stop.sent, seconds


@asynccontextmanager
async def consume_cases(kind: type[System], options: Options, shape: Shape) -> AsyncIterator[list[Case]]:
    """All clients read the same topic, which lies in the page cache."""
    async with filled(kind, options, shape) as (system, topic, total):

        async def once(client: Client) -> Sequence[Figure]:
            count, seconds = await read(topic, client, options, shape, total)
            return throughput(count, shape.value, seconds)

        yield [
            Case(
                Key(f"consume-{shape.name}", kind.name, f"{client.name} {client.reads}", options.nodes),
                attempt(functools.partial(once, client)),
                system.warm_up("consume"),
            )
            for client in clients_of(kind, options)
        ]


def us_per_mb(cpu_seconds: float, records: int, shape: Shape) -> Figure:
    """CPU time for each MB of values."""
    return Figure("us", cpu_seconds * 1e6 / (records * shape.value / 1e6), "us/MB")


def broker_of(client: Client, options: Options) -> str:
    """Whose CPU time a row says."""
    return f"{client.name}, {'broker' if options.nodes == 1 else 'brokers'}"


@asynccontextmanager
async def cpu_consume_cases(kind: type[System], options: Options) -> AsyncIterator[list[Case]]:
    """CPU time of all brokers for each MB of values at 1 KiB that the first client reads."""
    shape, client = SHAPES["1KiB"], kind.clients[0]
    async with filled(kind, options, shape) as (system, topic, total):

        async def once() -> Sequence[Figure]:
            before, count = system.cpu_seconds(), 0
            begin = time.perf_counter()
            while not count or time.perf_counter() - begin < 2 * options.seconds:  # the kernel counts by 10 ms
                count += (await read(topic, client, options, shape, total))[0]
            return [us_per_mb(system.cpu_seconds() - before, count, shape)]

        key = Key("cpu-consume", kind.name, broker_of(client, options), options.nodes)
        yield [Case(key, attempt(once), system.warm_up("consume"))]


@asynccontextmanager
async def cpu_produce_cases(kind: type[System], options: Options) -> AsyncIterator[list[Case]]:
    """The same for what the first client writes: as much as FlyQ's, or what it gets done in twice the time of a run."""
    shape, client = SHAPES["1KiB"], kind.clients[0]

    async def once(system: System, durability: str) -> Sequence[Figure]:
        stop = Stop(options._replace(records=options.scaled(CPU_RECORDS, shape.records)), shape.value)
        stop.seconds = 2 * options.seconds
        async with system.topic(options.partitions, durability) as topic:
            before = system.cpu_seconds()
            await client.produce(client.writes[-1], topic, value_lists(shape.value, shape.records), stop)
            spent = system.cpu_seconds() - before
            await system.check_count(topic, stop.sent)
        return [us_per_mb(spent, stop.sent, shape)]

    systems = await brokers(kind, options)
    yield [
        Case(
            Key("cpu-produce", kind.name, broker_of(client, options), options.nodes, "all", durability),
            attempt(functools.partial(once, system, durability)),
            system.warm_up("produce"),
        )
        for durability, system in systems.items()
    ]


@asynccontextmanager
async def paced_cases(kind: type[System], options: Options, reads: bool) -> AsyncIterator[list[Case]]:
    """A thousand records a second, see `bench.workloads.paced`."""

    async def once(system: System, durability: str, client: Client) -> Sequence[Figure]:
        async with system.topic(1, durability) as topic:
            receive = functools.partial(client.receiver, topic) if reads else None
            return await paced(client.sender(topic), receive, options)

    workload = "paced-end-to-end" if reads else "paced-produce"
    systems = await brokers(kind, options)
    yield [
        Case(
            Key(workload, kind.name, client.name, options.nodes, "all", durability),
            attempt(functools.partial(once, system, durability, client)),
            system.warm_up("small requests"),
        )
        for durability, system in systems.items()
        for client in clients_of(kind, options)
    ]


async def first_record(system: System, client: Client) -> None:
    """Start the brokers, make a topic, have a record acknowledged in it."""
    await system.start()
    ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def done(error: BaseException | None) -> None:
        ended.get_loop().call_soon_threadsafe(ended.set_exception if error else ended.set_result, error)

    async with client.sender(await system.make_topic(1)) as send:
        send(b"hello", done)
        await ended


@asynccontextmanager
async def start_cases(kind: type[System], options: Options) -> AsyncIterator[list[Case]]:
    """From the execution of new brokers, their storage formatted, to the first acknowledged record."""

    async def once() -> Sequence[Figure]:
        async with prepared(kind, options) as system:
            begin = time.perf_counter()
            await first_record(system, kind.clients[0])
            return [Figure("ms", (time.perf_counter() - begin) * 1000)]

    key = Key("start", kind.name, kind.clients[0].name, options.nodes, "all", default(kind))
    yield [Case(key, attempt(once), warm_up=0)]


@asynccontextmanager
async def idle_cases(kind: type[System], options: Options) -> AsyncIterator[list[Case]]:
    """A moment after the first record of a new broker."""

    async def once() -> Sequence[Figure]:
        async with prepared(kind, options) as system:
            await first_record(system, kind.clients[0])
            await asyncio.sleep(options.settle_seconds)
            return [Figure("MiB", system.memory_mib())]

    key = Key("memory-idle", kind.name, kind.clients[0].name, options.nodes, "all", default(kind))
    yield [Case(key, attempt(once), warm_up=0)]


@asynccontextmanager
async def loaded_cases(kind: type[System], options: Options) -> AsyncIterator[list[Case]]:
    """The most that a new broker ever had, after the first client has written for the time of a run and read all of it
    twice."""
    shape, client = SHAPES["1KiB"], kind.clients[0]

    async def once() -> Sequence[Figure]:
        async with running(kind, options) as system, system.topic(options.partitions) as topic:
            stop = Stop(options, shape.value)
            await produce(system, topic, client, client.writes[-1], shape, stop)
            for _ in range(2):
                await read(topic, client, options, shape, stop.sent)
            return [Figure("MiB", system.peak_memory_mib())]

    key = Key("memory-loaded", kind.name, client.name, options.nodes, "all", default(kind))
    yield [Case(key, attempt(once), warm_up=0)]


def clients_of(kind: type[System], options: Options) -> Sequence[Client]:
    """All; with a cluster only the first, or the run would take hours."""
    return kind.clients if options.nodes == 1 else kind.clients[:1]


def default(kind: type[System]) -> str:
    """The durability that nobody has to ask for."""
    return next(iter(kind.settings))


Cases = Callable[[type[System], Options], AbstractAsyncContextManager[list[Case]]]


@asynccontextmanager
async def tolerated(cases: Cases, kind: type[System], options: Options) -> AsyncIterator[list[Case]]:
    """Neither what another system does at its start nor at its end may cost the others their rows."""
    context = cases(kind, options)
    found = await attempt(context.__aenter__)()
    try:
        yield found
    finally:
        with suppress(Exception):
            await context.__aexit__(None, None, None)


def providers(workloads: Mapping[str, Cases]) -> list[Provider]:
    """Of all systems."""
    return [
        Provider(workload, name, functools.partial(tolerated, cases, kind))
        for name, kind in OTHERS.items()
        for workload, cases in workloads.items()
    ]


PROVIDERS = providers(
    {
        **{f"produce-{shape.name}": functools.partial(produce_cases, shape=shape) for shape in SHAPES.values()},
        **{f"consume-{shape.name}": functools.partial(consume_cases, shape=shape) for shape in SHAPES.values()},
        "paced-produce": functools.partial(paced_cases, reads=False),
        "paced-end-to-end": functools.partial(paced_cases, reads=True),
        "start": start_cases,
        "cpu-produce": cpu_produce_cases,
        "cpu-consume": cpu_consume_cases,
        "memory-idle": idle_cases,
        "memory-loaded": loaded_cases,
    }
)
