"""Measure other systems' unavailability after a broker is killed, as `bench.workloads.outage` does for FlyQ."""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from bench.options import Options
from bench.rows import Figure, Key
from bench.runner import Case
from bench.systems.system import Client, System, running
from bench.workloads.beside import attempt, clients_of, default, providers
from bench.workloads.outage import time_without_service


@asynccontextmanager
async def outage_cases(kind: type[System], options: Options) -> AsyncIterator[list[Case]]:
    """New brokers every time."""

    async def once(client: Client) -> Sequence[Figure]:
        async with running(kind, options) as system:
            topic = await system.make_topic(1)
            leader = await system.leader(topic)
            return await time_without_service(
                functools.partial(client.sender, topic),
                functools.partial(system.crash, leader),
                max(options.settle_seconds, system.settle_seconds),
            )

    yield [
        Case(
            Key("outage", kind.name, client.name, options.nodes, "all", default(kind)),
            attempt(functools.partial(once, client)),
            warm_up=0,
        )
        for client in clients_of(kind, options)
    ]


PROVIDERS = providers({"outage": outage_cases})
