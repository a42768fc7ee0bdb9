"""cpu-produce-16KiB: broker CPU time (all threads, user and system) per 16 KiB produce request.

For a cluster, the partition leader's time and the followers' mean time are reported. Requests are built directly, so
producer batching has no effect. Each holds one batch of 16 records of 1 KiB; up to 16 are in flight on one connection.
"""

from __future__ import annotations

import asyncio
import functools
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from bench.flyq_cluster import FlyqCluster, running_cluster
from bench.flyq_server import FlyqServer, running
from bench.options import Options
from bench.payload import value_lists
from bench.process import cpu_seconds
from bench.rows import Figure, Key
from bench.runner import Case, Provider
from bench.workloads.topics import DURABILITY_POLICIES, new_topic
from flyq.client.api import connect
from flyq.model.messages.core import (
    Message,
    MetadataRequest,
    MetadataResponse,
    ProducePartition,
    ProduceRequest,
    ProduceResponse,
)
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from flyq.records.builder import encode_batch

ROLES = ("leader", "follower")
WINDOW = 16
REQUESTS = 20_000
"""Of a run of one second."""


def batches_of_16_kib() -> list[bytearray]:
    """Different batches of 16 records each; with its 10 bytes less a batch has 16 KiB."""
    lists = value_lists(1016, 16)
    now = time.time_ns() // 1_000_000
    return [encode_batch([now] * 16, None, values) for values in lists]


class RawProducer:
    """Produce requests to one partition over one connection."""

    def __init__(self, connection: ClientConnection, topic_id: int, leader_epoch: int) -> None:
        self._connection = connection
        self.topic_id = topic_id
        self.leader_epoch = leader_epoch

    async def send(self, batches: Sequence[bytearray], count: int, window: int = WINDOW) -> None:
        """Send `count` requests of one batch each, `window` of them under way. Raises what a request ends with."""
        loop = asyncio.get_running_loop()
        done: asyncio.Future[None] = loop.create_future()
        started = ended = 0

        def start() -> None:
            nonlocal started
            batch = batches[started % len(batches)]
            started += 1
            partition = ProducePartition(self.topic_id, 0, len(batch), self.leader_epoch)
            request = ProduceRequest([partition], -1, 30_000)
            self._connection.start_call(apis.PRODUCE, request, (batch,)).add_done_callback(answered)

        def answered(answer: asyncio.Future[tuple[Message, memoryview]]) -> None:
            nonlocal ended
            ended += 1
            if done.done():
                return
            if error := answer.exception():
                done.set_exception(error)
                return
            response = answer.result()[0]
            assert isinstance(response, ProduceResponse)
            if response.partitions[0].error:
                done.set_exception(RuntimeError(response.partitions[0].message))
            elif started < count:
                start()
            elif ended == count:
                done.set_result(None)

        for _ in range(min(window, count)):
            start()
        await done


@asynccontextmanager
async def raw_producer(address: str, topic: str) -> AsyncIterator[RawProducer]:
    """Connect to the broker at `address`, which leads partition 0 of a topic."""
    host, _, port = address.rpartition(":")
    connection = await ClientConnection.open(host, int(port), client_id="bench")
    try:
        answer = await connection.call(apis.METADATA, MetadataRequest([topic]), MetadataResponse, timeout=30)
        info = answer.topics[0]
        yield RawProducer(connection, info.topic_id, info.partitions[0].leader_epoch)
    finally:
        await connection.aclose()


async def cost_of_requests(server: FlyqServer | FlyqCluster, topic: str, count: int) -> Figure:
    """CPU time of the broker for each of so many requests to a partition."""
    batches = batches_of_16_kib()
    async with raw_producer(server.address, topic) as producer:
        await producer.send(batches, 100)
        before = sum(map(cpu_seconds, server.pids))
        await producer.send(batches, count)
        return Figure("us", (sum(map(cpu_seconds, server.pids)) - before) * 1e6 / count, "us/request")


async def once(server: FlyqServer, durability: str, options: Options) -> Sequence[Figure]:
    """One run."""
    async with connect(server.address, client_id="bench") as client, new_topic(client, 1, durability) as topic:
        return [await cost_of_requests(server, topic.name, options.scaled(REQUESTS, 2000))]


async def once_in_cluster(cluster: FlyqCluster, who: str, durability: str, options: Options) -> Sequence[Figure]:
    """One run in a cluster: CPU time of the partition's leader, or of one follower."""
    count = options.scaled(REQUESTS, 2000) // 2
    batches = batches_of_16_kib()
    async with connect(cluster.address, client_id="bench") as client, new_topic(client, 1, durability) as topic:
        leader = await cluster.leader_of(topic.name)
        async with raw_producer(cluster.brokers[leader], topic.name) as producer:
            await producer.send(batches, 100)
            before = cluster.cpu_seconds()
            await producer.send(batches, count)
            after = cluster.cpu_seconds()
    chosen = [leader] if who == "leader" else [broker for broker in cluster.brokers if broker != leader]
    spent = sum(after[broker] - before[broker] for broker in chosen) / len(chosen)
    return [Figure("us", spent * 1e6 / count, "us/request")]


@asynccontextmanager
async def flyq_cases(options: Options) -> AsyncIterator[list[Case]]:
    """Both durabilities."""
    if options.nodes > 1:
        async with running_cluster(options) as cluster:
            yield [
                Case(
                    Key(
                        "cpu-produce-16KiB",
                        "flyq",
                        options.client(f"protocol, {who}"),
                        options.nodes,
                        "all",
                        durability,
                    ),
                    functools.partial(once_in_cluster, cluster, who, durability, options),
                )
                for durability in DURABILITY_POLICIES
                for who in ROLES
            ]
        return
    async with running(options) as server:
        yield [
            Case(
                Key("cpu-produce-16KiB", "flyq", "protocol", acks="all", durability=durability),
                functools.partial(once, server, durability, options),
            )
            for durability in DURABILITY_POLICIES
        ]


PROVIDERS = [Provider("cpu-produce-16KiB", "flyq", flyq_cases)]
