"""start: the time from launching `flyq dev` on an empty directory to the first acknowledged record.

The client runs in this process, with its modules already imported. It connects when the broker prints its address,
creates a topic and sends one record. For a cluster, all brokers are launched together on directories created by
`flyq admin cluster init`, and the client waits until all are serving. Every broker has a replica of the topic, and the
record is on at least two disks.

The first start compiles bytecode and is not counted. The baseline is a Python process that imports asyncio and exits.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from bench.flyq_cluster import first_record, made
from bench.flyq_server import running
from bench.options import Options
from bench.rows import Figure, Key
from bench.runner import Case, Provider
from flyq.client.api import connect


@asynccontextmanager
async def flyq_cases(options: Options) -> AsyncIterator[list[Case]]:
    """A new broker every time, topics as `flyq dev` makes them: every record is on disk before it is acknowledged."""

    async def once() -> Sequence[Figure]:
        begin = time.perf_counter()
        async with running(options) as server, connect(server.address, client_id="bench") as client:
            await client.admin.create_topics({"first": {"num_partitions": 1}})
            async with client.producer(acks="all") as producer:
                await producer.send_and_wait("first", b"hello")
                seconds = time.perf_counter() - begin
        return [Figure("ms", seconds * 1000)]

    async def once_cluster() -> Sequence[Figure]:
        async with made(options) as cluster:
            begin = time.perf_counter()
            await cluster.launch()
            await cluster.serving()
            await first_record(cluster.address, "first", options.nodes)
            return [Figure("ms", (time.perf_counter() - begin) * 1000)]

    key = Key("start", "flyq", options.client("send_and_wait"), options.nodes, "all", "fsync")
    yield [Case(key, once if options.nodes == 1 else once_cluster)]


@asynccontextmanager
async def limit_cases(options: Options) -> AsyncIterator[list[Case]]:
    """The interpreter."""

    async def once() -> Sequence[Figure]:
        begin = time.perf_counter()
        subprocess.run([sys.executable, "-c", "import asyncio"], check=True, timeout=60)  # noqa: ASYNC221
        return [Figure("ms", (time.perf_counter() - begin) * 1000)]

    yield [Case(Key("start", "limit", "python"), once, warm_up=False)]


PROVIDERS = [Provider("start", "flyq", flyq_cases), Provider("start", "limit", limit_cases)]
