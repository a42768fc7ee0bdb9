"""Other systems with many partitions and many connections, as `bench.workloads.scale` measures FlyQ."""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from bench.options import Options
from bench.payload import SHAPES
from bench.rows import Figure, Key
from bench.runner import Case
from bench.stats import throughput
from bench.systems.system import Client, System, Write
from bench.workloads.beside import attempt, brokers, clients_of, produce_anew, providers
from bench.workloads.scale import CONNECTIONS, SHORT, write_on_all

PARTITIONS = 100


@asynccontextmanager
async def partition_cases(kind: type[System], options: Options) -> AsyncIterator[list[Case]]:
    """The call of each client that takes lists, where it has one."""
    shape = SHAPES["100B"]
    systems = await brokers(kind, options)
    yield [
        Case(
            Key(
                "partitions", kind.name, f"{client.name} {client.writes[-1]}, {PARTITIONS} partitions",
                options.nodes, "all", durability,
            ),
            attempt(
                functools.partial(produce_anew, system, durability, client, client.writes[-1], shape, PARTITIONS)
            ),
            system.warm_up("produce"),
        )
        for durability, system in systems.items()
        for client in clients_of(kind, options)
    ]  # fmt: skip


@asynccontextmanager
async def connection_cases(kind: type[System], options: Options) -> AsyncIterator[list[Case]]:
    """Every client, every durability."""

    async def once(system: System, durability: str, client: Client, connections: int) -> Sequence[Figure]:
        async with system.topic(options.partitions, durability) as topic:

            def writer(at: int) -> AbstractAsyncContextManager[Write]:
                return client.writer(topic, at % topic.partitions)

            total, sent, seconds = await write_on_all(writer, connections, options)
            await system.check_count(topic, total)
        return throughput(sent, SHORT.value, seconds)

    systems = await brokers(kind, options)
    yield [
        Case(
            Key(
                "connections", kind.name, f"{client.name}, {connections} connections",
                options.nodes, "all", durability,
            ),
            attempt(functools.partial(once, system, durability, client, connections)),
            system.warm_up("small requests"),
        )
        for durability, system in systems.items()
        for client in clients_of(kind, options)
        for connections in CONNECTIONS
    ]  # fmt: skip


PROVIDERS = providers({"partitions": partition_cases, "connections": connection_cases})
