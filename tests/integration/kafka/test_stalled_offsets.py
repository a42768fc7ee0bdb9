"""A librdkafka producer commits offsets after it has discarded the broker that was the group's coordinator."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from asyncio.subprocess import PIPE
from pathlib import Path

import pytest

from flyq.kafka.tables import transactions as t
from flyq.kafka.tables.groups import FindCoordinatorRequest
from flyq.kafka.tables.handshake import ApiVersionsRequest
from flyq.kafka.tables.produce import InitProducerIdRequest
from tests.support.clusters.cluster import TIMEOUT
from tests.support.kafka.listener import KafkaCluster, RawClient, kafka_broker, raw_client
from tests.support.kafka.transactions import create_topic

pytestmark = pytest.mark.slow

# A stalled producer cannot be interrupted or closed, so it runs in its own process.
WORKER = """
import contextlib, json, sys, time
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient

settings = {"bootstrap.servers": sys.argv[1], "log_level": 0}
consumer, admin = Consumer(settings | {"group.id": "g"}), AdminClient(settings)
# With connections to all brokers, no connection opens by chance during the commit, which would end the stall.
producer = Producer(settings | {"transactional.id": sys.argv[2], "enable.sparse.connections": False})
producer.init_transactions(60)

def commit(offset):
    producer.begin_transaction()
    producer.send_offsets_to_transaction([TopicPartition("t", 0, offset)], consumer.consumer_group_metadata(), 60)
    producer.commit_transaction(60)

def listed():
    while True:
        with contextlib.suppress(KafkaException):
            return list(producer.list_topics(timeout=2).brokers)

commit(1)
print(admin.describe_consumer_groups(["g"])["g"].result().coordinator.id, flush=True)
while input() == "list":
    print(json.dumps(listed()), flush=True)
commit(2)
print(Consumer(settings | {"group.id": "g"}).committed([TopicPartition("t", 0)], 60)[0].offset, flush=True)
"""


@pytest.mark.extended_except(first=1)
@pytest.mark.parametrize(
    ("transactional_id", "fault"),
    [("other", "kill"), ("g", "stop"), ("other", "restart")],  # the id "g" has the same coordinator as the group
)
async def test_a_quiet_producer_commits_offsets(tmp_path: Path, transactional_id: str, fault: str) -> None:
    async with KafkaCluster(tmp_path) as cluster:
        await (await cluster.client()).admin.create_topics(["t"])
        command = sys.executable, "-c", WORKER, cluster.kafka_bootstrap, transactional_id
        worker = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)

        async def ask(line: bytes) -> bytes:
            worker.stdin.write(line)
            return await asyncio.wait_for(worker.stdout.readline(), TIMEOUT)

        async def is_listed() -> bool:
            return node.node_id in json.loads(await ask(b"list\n"))

        async def is_discarded() -> bool:
            return not await is_listed()

        try:
            node = cluster.nodes[int(await ask(b""))]
            await (node.stop() if fault == "stop" else node.kill())
            await cluster.until(is_discarded, "the producer has discarded the broker")
            if fault == "restart":
                await node.start()
                await cluster.until(is_listed, "the producer knows the broker again")

            assert int(await ask(b"commit\n")) == 2
        finally:
            if worker.returncode is None:
                worker.kill()
            await worker.wait()


async def add_offsets(raw: RawClient, name: str, version: int) -> tuple[str, int, int]:
    while (issued := await raw.call(InitProducerIdRequest(name, 60_000))).error_code:
        pass
    producer = name, issued.producer_id, issued.producer_epoch
    assert not (await raw.call(t.AddOffsetsToTxnRequest(*producer, "g"), version)).error_code
    return producer


async def test_only_a_stalled_connection_is_closed(tmp_path: Path) -> None:
    async with kafka_broker(tmp_path) as broker:
        address = broker.kafka_address
        await create_topic(address, "t")
        async with (
            raw_client(address) as newer,
            raw_client(address) as served,
            raw_client(address) as aborted,
            raw_client(address) as refused,
            raw_client(address) as stalled,
        ):
            await add_offsets(newer, "newer", 1)
            name, *producer = await add_offsets(served, "served", 0)
            offsets = [t.TxnCommitTopic("t", [t.TxnCommitPartition(0, 1)])]
            async with raw_client(address) as group_coordinator:
                response = await group_coordinator.call(
                    t.TxnOffsetCommitRequest(name, "g", *producer, topics=offsets), 3
                )
                assert not response.topics[0].partitions[0].error_code
            abort = t.EndTxnRequest(*await add_offsets(aborted, "aborted", 0), False)
            assert not (await aborted.call(abort, 1)).error_code
            assert (await refused.call(t.AddOffsetsToTxnRequest("unknown", 1, 0, "g"), 0)).error_code
            commit = t.EndTxnRequest(*await add_offsets(stalled, "stalled", 0), True)
            assert await stalled.is_closed()  # the checks of the other connections were due earlier
            for raw in (newer, served, aborted, refused):
                assert not (await raw.call(ApiVersionsRequest())).error_code
        async with raw_client(address) as reconnected:
            assert not (await reconnected.call(commit, 1)).error_code


@pytest.mark.parametrize("restart", [True, False])
async def test_a_stalled_producer_is_woken_after_it_reconnects(tmp_path: Path, restart: bool) -> None:
    librdkafka = ApiVersionsRequest("librdkafka", "2.16.2")
    async with contextlib.AsyncExitStack() as stack:
        broker = await stack.enter_async_context(kafka_broker(tmp_path))
        async with raw_client(broker.kafka_address) as lost:
            await lost.call(FindCoordinatorRequest("stalled", 1), 2)
            commit = t.EndTxnRequest(*await add_offsets(lost, "stalled", 0), True)
        if restart:
            await stack.aclose()
            broker = await stack.enter_async_context(kafka_broker(tmp_path))
        address = broker.kafka_address
        async with raw_client(address) as java, raw_client(address) as used, raw_client(address) as stalled:
            await java.call(ApiVersionsRequest("apache-kafka-java", "4.0.0"))
            await used.call(librdkafka)
            await used.call(FindCoordinatorRequest("stalled", 1), 2)
            await stalled.call(librdkafka)

            assert await stalled.is_closed()
            assert not (await java.call(ApiVersionsRequest())).error_code
            assert not (await used.call(commit, 1)).error_code
