"""log-size: whether the size of a log affects the cost of writing and reading at its end.

Compares a new partition with one that holds 1 GiB in 4 MiB segments and has since returned to the default segment size.
Measures broker CPU time as in `cpu-produce-16KiB`, and latency as in `latency-end-to-end`.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from bench.flyq_cluster import running_system
from bench.options import Options
from bench.rows import Figure, Key
from bench.runner import Case, Provider
from bench.workloads.cpu import batches_of_16_kib, cost_of_requests, raw_producer
from bench.workloads.latency import end_to_end
from bench.workloads.topics import new_topic
from flyq.client.api import connect

SEGMENT = 4 << 20
SEGMENTS = 256
REQUESTS = 10_000
SAMPLES = 500


@asynccontextmanager
async def flyq_cases(options: Options) -> AsyncIterator[list[Case]]:
    """Every run takes a new small log; the large one stays, and grows a little."""
    segments = 1 if options.quick else SEGMENTS
    async with (
        running_system(options) as server,
        connect(server.address, client_id="bench") as client,
        new_topic(client, 1, "os") as large,
    ):

        async def work(topic: str) -> Sequence[Figure]:
            cost = await cost_of_requests(server, topic, options.scaled(REQUESTS, 500))
            return [cost, *await end_to_end(client, topic, options.samples(SAMPLES))]

        async def on_large() -> Sequence[Figure]:
            return await work(large.name)

        async def on_small() -> Sequence[Figure]:
            async with new_topic(client, 1, "os") as small:
                return await work(small.name)

        await client.admin.alter_configs(large.name, {"segment.bytes": SEGMENT})
        async with raw_producer(server.address, large.name) as producer:
            batches = batches_of_16_kib()
            await producer.send(batches, segments * (SEGMENT // len(batches[0])))
        await client.admin.alter_configs(large.name, remove=["segment.bytes"])
        yield [
            Case(Key("log-size", "flyq", "new log", acks="all", durability="os"), on_small),
            Case(Key("log-size", "flyq", f"{segments} segments before", acks="all", durability="os"), on_large),
        ]


PROVIDERS = [Provider("log-size", "flyq", flyq_cases)]
