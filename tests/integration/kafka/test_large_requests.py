"""A request beyond the size limits gets a response, and the requests behind it are served in order."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import AsyncIterator
from pathlib import Path

import confluent_kafka
import pytest

import flyq
from flyq.app.broker import Broker
from flyq.kafka.errors import Code
from flyq.kafka.tables import groups as g
from flyq.kafka.tables import produce as p
from flyq.kafka.tables.handshake import SaslAuthenticateRequest, SaslHandshakeRequest
from flyq.model.limits import KIB, MAX_BATCH_BYTES, MIB
from flyq.model.security import Acl, Operation, ResourceKind
from tests.support.clusters.cluster import TIMEOUT
from tests.support.kafka.batches import changed
from tests.support.kafka.listener import RawClient, kafka_broker, raw_client, request_bytes
from tests.support.kafka.requests import batch, produce_request, produced
from tests.support.waiting import until

pytestmark = pytest.mark.slow

TOO_LARGE = (Code.MESSAGE_TOO_LARGE, -1)


@pytest.fixture
async def broker(tmp_path: Path) -> AsyncIterator[Broker]:
    async with kafka_broker(tmp_path) as broker:
        registry = broker.core.registry
        async with flyq.connect(broker.address) as client:
            configs = {"max.message.bytes": MAX_BATCH_BYTES, "flush.policy": "os"}
            await client.admin.create_topics({"t": {"num_partitions": 3, "configs": configs}})
        yield broker
    assert registry.budget.used == registry.unsent == 0


@pytest.fixture
async def raw(broker: Broker) -> AsyncIterator[RawClient]:
    async with raw_client(broker.kafka_address) as raw:
        yield raw


def too_large() -> bytes:
    return changed(batch(b""), bytes(33 * MIB))


def to_partitions(*batches: bytes, **options: int) -> p.ProduceRequest:
    partitions = [p.ProducePartition(number, records) for number, records in enumerate(batches)]
    return p.ProduceRequest(topic_data=[p.ProduceTopic("t", partitions)], **options)


def results(response: p.ProduceResponse) -> list[tuple[int, int]]:
    [topic] = response.responses
    assert [result.index for result in topic.partition_responses] == [0, 1, 2]
    return [(result.error_code, result.base_offset) for result in topic.partition_responses]


@pytest.mark.parametrize("version", [7, 12])
async def test_only_the_large_batch_is_refused(raw: RawClient, version: int) -> None:
    small = batch(b"a")
    for request in (to_partitions(small, too_large(), small), to_partitions(small, small, small)):
        raw.send(request, version)
    assert results(await raw.receive()) == [(0, 0), TOO_LARGE, (0, 0)]
    assert results(await raw.receive()) == [(0, 1), (0, 0), (0, 1)]


async def test_writes_without_acknowledgement_continue_behind_a_large_batch(raw: RawClient) -> None:
    for records in (too_large(), batch(b"a"), changed(batch(b""), bytes(MAX_BATCH_BYTES)), batch(b"b")):
        raw.send(produce_request(records, acks=0))
    assert produced(await raw.call(produce_request(batch(b"c")))) == (0, 2)


async def test_valid_batches_beyond_the_limit_are_all_written_and_a_quota_delays_only_the_next_request(
    broker: Broker, raw: RawClient
) -> None:
    async with flyq.connect(broker.address) as client:
        await client.admin.alter_quota("anonymous", {"bytes_in_per_second": KIB})
        # The second part is small, because a quota does not delay a frame that holds much memory.
        large = batch(bytes(16 * MIB + 100 * KIB))
        response = await raw.call(to_partitions(large, large, batch(bytes(100 * KIB))))
        assert results(response) == [(0, 0)] * 3 and response.throttle_time_ms > 600_000
        await client.admin.alter_quota("anonymous", {}, ["bytes_in_per_second"])
    assert results(await raw.call(to_partitions(*[batch(b"b")] * 3))) == [(0, 1)] * 3


async def test_a_client_that_leaves_between_parts_holds_no_memory(broker: Broker, raw: RawClient) -> None:
    registry, large = broker.core.registry, batch(bytes(17 * MIB))
    raw.writer.write(request_bytes(to_partitions(large, large), 12)[: 18 * MIB])
    await until(lambda: registry.unsent, "the broker holds the response to the first part")
    raw.writer.transport.abort()
    await until(lambda: not (registry.budget.used or registry.unsent), "the broker releases the memory")


async def test_a_group_request_beyond_a_limit_gets_an_error(raw: RawClient) -> None:
    for assignments in ([g.MemberAssignment("m", bytes(9 * MIB))], [g.MemberAssignment()] * 50_001):
        response = await raw.call(g.SyncGroupRequest("g", 1, "m", assignments=assignments))
        assert response.error_code == Code.INVALID_REQUEST
    assert produced(await raw.call(produce_request(batch(b"a")))) == (0, 0)


async def test_a_large_request_is_read_only_after_a_required_login(broker: Broker) -> None:
    async with flyq.connect(broker.address) as client:
        await client.admin.create_user("app", "a long password")
        await client.admin.alter_acls([Acl("User:app", Operation.ALL, ResourceKind.ALL, "*")])
    async with flyq.connect(broker.address, user="app", password="a long password") as client:
        await client.admin.enforce_acls(True)
    async with raw_client(broker.kafka_address) as raw:
        raw.writer.write(struct.pack(">ihh", 40 * MIB, 0, 12))
        assert await raw.is_closed()
    async with raw_client(broker.kafka_address) as raw:
        await raw.call(SaslHandshakeRequest("PLAIN"))
        await raw.call(SaslAuthenticateRequest(b"\0app\0a long password"))
        assert produced(await raw.call(produce_request(too_large()))) == TOO_LARGE


@pytest.mark.parametrize("size", [9 * MIB, 33 * MIB], ids=["for the topic", "for any topic"])
async def test_a_transaction_is_told_of_the_gap_that_a_large_batch_leaves(
    broker: Broker, raw: RawClient, size: int
) -> None:
    async with flyq.connect(broker.address) as client:
        await client.admin.alter_configs("t", {"max.message.bytes": MIB})
    while (started := await raw.call(p.InitProducerIdRequest("id", 600_000))).error_code:
        assert started.error_code == Code.COORDINATOR_LOAD_IN_PROGRESS

    async def write(sequence: int, value: bytes) -> tuple[int, int]:
        records = batch(value, producer=(started.producer_id, started.producer_epoch, sequence), transactional=True)
        return produced(await raw.call(produce_request(records, transactional_id="id")))

    assert await write(0, b"a") == (0, 0)
    assert await write(1, bytes(size)) == TOO_LARGE
    assert await write(2, b"b") == (Code.OUT_OF_ORDER_SEQUENCE_NUMBER, -1)
    assert await write(1, b"b") == (0, 1)
    assert [(await write(sequence, b"c"))[0] for sequence in (3, 4)][1] == Code.NOT_ENOUGH_REPLICAS


async def test_an_idempotent_producer_delivers_the_records_behind_a_large_one(broker: Broker) -> None:
    settings = {"bootstrap.servers": broker.kafka_address, "message.max.bytes": 50_000_000, "log_level": 0}
    producer, outcomes = confluent_kafka.Producer(settings | {"enable.idempotence": True}), []

    def send() -> None:
        def delivered(error, message) -> None:
            outcomes.append((len(message), error.code() if error else message.offset()))

        for size in (1, 34_000_000, 2, 3):
            producer.produce("t", bytes(size), partition=0, on_delivery=delivered)
        producer.list_topics("t", TIMEOUT)  # otherwise the first write waits for a periodic refresh
        assert not producer.flush(TIMEOUT)

    await asyncio.to_thread(send)
    assert sorted(outcomes) == [(1, 0), (2, 1), (3, 2), (34_000_000, Code.MESSAGE_TOO_LARGE)]
