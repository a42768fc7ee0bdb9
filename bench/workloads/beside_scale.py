"""Other systems with many connections, as `bench.workloads.scale` measures FlyQ."""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager

from bench.options import Options
from bench.rows import Figure, Key
from bench.runner import Case
from bench.stats import throughput
from bench.systems.system import Client, System, Write
from bench.workloads.beside import attempt, brokers, clients_of, providers
from bench.workloads.scale import CONNECTIONS, SHORT, write_on_all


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


PROVIDERS = providers({"connections": connection_cases})
