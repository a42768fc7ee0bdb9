"""Broker memory use. For a cluster, the highest value of any broker is reported.

- memory-idle: resident memory of `flyq dev` shortly after its first acknowledged record.
- memory-loaded: peak resident memory after one produce run and two consume runs with 1 KiB records. The topic uses
  `flush.policy=os`, so flushes do not slow the producer down.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from bench.flyq_cluster import running_system
from bench.options import Options, Stop
from bench.payload import SHAPES
from bench.process import memory_mib
from bench.rows import Figure, Key
from bench.runner import Case, Provider
from bench.workloads.consume import getmany, read_all
from bench.workloads.produce import produce
from bench.workloads.topics import new_topic
from flyq.client.api import connect


@asynccontextmanager
async def idle_cases(options: Options) -> AsyncIterator[list[Case]]:
    """A new broker every time."""

    async def once() -> Sequence[Figure]:
        async with running_system(options._replace(shared=None)) as server:
            async with connect(server.address, client_id="bench") as client:
                await client.admin.create_topics({"first": {"num_partitions": 1}})
                async with client.producer(acks="all") as producer:
                    await producer.send_and_wait("first", b"hello")
            await asyncio.sleep(options.settle_seconds)
            return [Figure("MiB", max(map(memory_mib, server.pids)))]

    key = Key("memory-idle", "flyq", options.client("send_and_wait"), options.nodes, "all", "fsync")
    yield [Case(key, once, warm_up=False)]


@asynccontextmanager
async def loaded_cases(options: Options) -> AsyncIterator[list[Case]]:
    """A new broker every time."""
    shape = SHAPES["1KiB"]

    async def once() -> Sequence[Figure]:
        async with (
            running_system(options._replace(shared=None)) as server,
            connect(server.address, client_id="bench") as client,
            new_topic(client, options.partitions, "os") as topic,
        ):
            stop = Stop(options, shape.value)
            await produce(server.address, topic, shape, "send_many", stop)
            for _ in range(2):
                await read_all(server.address, topic, shape, stop.sent, getmany)
            return [Figure("MiB", max(memory_mib(pid, "VmHWM") for pid in server.pids))]

    key = Key("memory-loaded", "flyq", options.client("send_many+getmany"), options.nodes, "all", "os")
    yield [Case(key, once, warm_up=False)]


PROVIDERS = [Provider("memory-idle", "flyq", idle_cases), Provider("memory-loaded", "flyq", loaded_cases)]
