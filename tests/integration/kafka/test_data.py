"""Produce, Fetch, ListOffsets and OffsetForLeaderEpoch, request by request."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from kafka.record import MemoryRecords

import flyq
from flyq.app.broker import Broker
from flyq.app.config import KafkaSection
from flyq.broker.cluster.control_plane import ControlPlane
from flyq.kafka.tables import fetch as f
from flyq.kafka.tables import list_offsets as o
from flyq.kafka.tables import produce as p
from flyq.kafka.tables.handshake import ApiVersionsRequest
from flyq.kafka.tables.metadata import MetadataRequest, MetadataRequestTopic
from flyq.model.errors import NotAvailable, NotEnoughReplicas, NotLeader
from flyq.records.header import HEADER_SIZE, parse_header, seal
from flyq.replica.partition import Partition
from flyq.storage.log.reader import LogReader
from flyq.storage.producers.state import ProducerTable
from tests.support.kafka.listener import RawClient, kafka_broker, raw_client, request_bytes, sized
from tests.support.kafka.requests import NOW, batch, fetch_request, produce_request, produced


@pytest.fixture
async def broker(tmp_path: Path) -> AsyncIterator[Broker]:
    async with kafka_broker(tmp_path, kafka=KafkaSection(True, 0, num_partitions=2)) as broker:
        registry = broker.core.registry
        async with flyq.connect(broker.address) as client:
            await client.admin.create_topics({"t": {"num_partitions": 2}})
            await client.admin.create_topics({"compact": {"configs": {"cleanup.policy": "compact"}}})
        yield broker
    assert registry.budget.used == 0


@pytest.fixture
async def raw(broker: Broker) -> AsyncIterator[RawClient]:
    async with raw_client(broker.kafka_address) as raw:
        yield raw


def values(records: bytes) -> list[bytes]:
    return [record.value for one in MemoryRecords(records) for record in one]


async def write(raw: RawClient, *batches: bytes, **options: Any) -> list[tuple[int, int]]:
    for one in batches:
        raw.send(produce_request(one, **options))
    return [produced(await raw.receive()) for _ in batches]


async def test_every_version_of_produce_and_fetch(raw: RawClient) -> None:
    large = bytes(range(256)) * 400
    for version in range(3, 13):
        partitions = [p.ProducePartition(n, batch(value)) for n, value in ((0, b"a"), (9, b"b"), (1, large))]
        request = p.ProduceRequest(topic_data=[p.ProduceTopic("no", partitions[:1]), p.ProduceTopic("t", partitions)])
        topics = (await raw.call(request, version)).responses
        found = [(t.name, r.index, r.error_code, r.base_offset) for t in topics for r in t.partition_responses]
        assert found == [("no", 0, 3, -1), ("t", 0, 0, version - 3), ("t", 9, 3, -1), ("t", 1, 0, version - 3)]
    uuid = (await raw.call(MetadataRequest([MetadataRequestTopic(name="t")]))).topics[0].topic_id
    wanted = [f.FetchPartition(n, fetch_offset=offset) for n, offset in ((1, 8), (-1, 0), (0, 9), (0, 10), (0, -5))]
    topics = [f.FetchTopic("no", b"x" * 16, wanted[:1]), f.FetchTopic("t", uuid, wanted)]
    for version in range(4, 17):
        missing, topic = (await raw.call(f.FetchRequest(topics=topics), version)).responses
        assert missing.partitions[0].error_code == (3 if version < 13 else 100)
        found = [(r.error_code, r.high_watermark, values(r.records)) for r in topic.partitions]
        assert found == [(0, 10, [large] * 2), (3, -1, []), (0, 10, [b"a"]), (0, 10, []), (1, -1, [])]


async def test_fetch_skips_unknown_tags(raw: RawClient) -> None:
    await write(raw, batch(b"a"))
    plain = request_bytes(fetch_request(partition_max_bytes=0x41424344), 12)
    raw.writer.write(plain + sized(plain[4:].replace(b"ABCD\0", b"ABCD\1\x63\2xy")))
    assert await raw.frame() == await raw.frame()


async def test_a_waiting_fetch_gets_a_whole_batch_before_later_responses(broker: Broker, raw: RawClient) -> None:
    raw.send(fetch_request(max_wait_ms=60_000, partition_max_bytes=1), 12)
    raw.send(ApiVersionsRequest())
    async with raw_client(broker.kafka_address) as other:
        await write(other, batch(b"a", b"b"))
    assert values((await raw.receive()).responses[0].partitions[0].records) == [b"a", b"b"]
    assert (await raw.receive()).api_keys
    assert (await raw.call(f.FetchRequest(session_id=5, session_epoch=1))).error_code == 70
    newer = await raw.call(fetch_request(current_leader_epoch=99), 12)
    assert newer.responses[0].partitions[0].error_code == 75


async def test_an_isolated_leader_does_not_make_a_consumer_reset(
    raw: RawClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def code() -> int:
        return (await raw.call(fetch_request(fetch_offset=5), 11)).responses[0].partitions[0].error_code

    assert await code() == 1
    monkeypatch.setattr(ControlPlane, "not_ready", lambda _: ["the controller is not responding"])
    assert await code() == 6


async def test_sequence_rules_follow_kafka(raw: RawClient) -> None:
    first = await raw.call(p.InitProducerIdRequest())
    second = await raw.call(p.InitProducerIdRequest(None, 0, first.producer_id, 0))
    assert second.producer_id != first.producer_id and second.producer_epoch == 0
    batches = [batch(b"a", producer=(7, 0, sequence)) for sequence in range(10, 17)]
    assert await write(raw, batches[0], acks=1) == [(19, -1)]  # only a retry may start above sequence 0
    assert await write(raw, *batches, acks=1) == [(0, offset) for offset in range(7)]
    assert await write(raw, batches[-1]) == [(0, 6)]
    assert await write(raw, batch(b"a", producer=(7, 0, 30))) == [(45, -1)]
    assert await write(raw, batches[0]) == [(45, -1)]
    assert await write(raw, batch(b"a", producer=(7, 1, 0)), batches[-1]) == [(0, 7), (47, -1)]


async def test_a_batch_does_not_overtake_one_sent_to_the_previous_leader(raw: RawClient) -> None:
    """If the second batch succeeded, librdkafka would report the first as delivered without retrying it."""
    batches = [batch(b"a", producer=(7, 0, sequence)) for sequence in range(3)]
    assert await write(raw, *batches[1:]) == [(19, -1), (19, -1)]
    assert await write(raw, *batches) == [(0, 0), (0, 1), (0, 2)]


@pytest.mark.interpreted
async def test_a_refusal_in_an_earlier_leader_epoch_does_not_make_a_batch_a_retry(
    raw: RawClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """While another broker led the partition, the client may have sent its first batch there."""
    first, second = (batch(b"a", producer=(7, 0, sequence)) for sequence in (5, 6))
    assert await write(raw, first, second) == [(19, -1)] * 2
    monkeypatch.setattr("flyq.kafka.handlers.produce._leader_epoch", lambda *_: 3)
    assert await write(raw, second) == [(19, -1)]
    assert await write(raw, first, second) == [(0, 0), (0, 1)]


async def test_a_batch_that_was_refused_by_a_follower_is_not_a_retry(
    raw: RawClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse_once(*_: object, **__: object) -> None:
        monkeypatch.undo()
        raise NotLeader

    await write(raw, batch(b"first"))
    monkeypatch.setattr(Partition, "produce", refuse_once)
    first, second = (batch(b"a", producer=(7, 0, sequence)) for sequence in range(2))
    assert await write(raw, second) == [(6, -1)]
    assert await write(raw, second) == [(19, -1)]
    assert await write(raw, first, second) == [(0, 1), (0, 2)]


@pytest.mark.interpreted
@pytest.mark.parametrize("may_be_retrying", [True, False])
async def test_an_evicted_producer_gets_its_result_on_the_retry(
    raw: RawClient, monkeypatch: pytest.MonkeyPatch, may_be_retrying: bool
) -> None:
    monkeypatch.setattr(ProducerTable, "limit", property(lambda _: 1, lambda *_: None), raising=False)
    if not may_be_retrying:
        monkeypatch.setattr("flyq.storage.producers.sequence_check.MAX_IDEMPOTENT_DELIVERY_MS", 0)
    assert await write(raw, *(batch(b"a", producer=(number, 0, 0)) for number in (7, 8))) == [(0, 0), (0, 1)]
    batches = [batch(b"a", producer=(7, 0, sequence)) for sequence in (1, 2)]
    assert await write(raw, *batches) == [(19, -1)] * 2
    assert await write(raw, *batches) == ([(47, -1), (19, -1)] if may_be_retrying else [(0, 2), (0, 3)])


@pytest.mark.slow
@pytest.mark.parametrize("topic", ["t", "compact"], ids=["at once", "after a worker"])
@pytest.mark.parametrize("retried_from", [0, 1], ids=["retried", "abandoned"])
async def test_a_batch_does_not_overtake_a_refused_one(
    raw: RawClient, monkeypatch: pytest.MonkeyPatch, topic: str, retried_from: int
) -> None:
    def refuse_once(*_: object, **__: object) -> None:
        monkeypatch.undo()
        raise NotEnoughReplicas

    await write(raw, batch(b"first"), topic=topic)
    monkeypatch.setattr(Partition, "produce", refuse_once)
    batches = [batch(b"a", producer=(7, 0, sequence)) for sequence in range(5, 8)]
    assert await write(raw, *batches, topic=topic) == [(19, -1)] * 3
    assert await write(raw, *batches[retried_from:], topic=topic) == [(0, 1 + n) for n in range(3 - retried_from)]


async def test_invalid_batches_are_refused_in_order(raw: RawClient) -> None:
    good = batch(b"a")
    malformed = bytearray(good)
    malformed[HEADER_SIZE] = 0x7E
    seal(memoryview(malformed), parse_header(good), 0)
    cases = [
        good,
        good[:-1] + b"x",
        good * 2,
        b"",
        bytes(malformed),
        batch(b"a", key=None),
        batch(bytes(9 << 20)),
        good,
    ]
    results = await write(raw, *cases, topic="compact")
    assert results == [(0, 0), *((code, -1) for code in (2, 87, 87, 87, 87, 10)), (0, 1)]
    assert await write(raw, good, acks=2) == [(21, -1)]
    assert await write(raw, batch(b"a", producer=(7, 0, 0), transactional=True)) == [(53, -1)]


async def test_a_failed_write_without_acks_closes_the_connection(raw: RawClient) -> None:
    raw.send(produce_request(batch(b"a"), acks=0, timeout_ms=0))
    assert await write(raw, batch(b"b")) == [(0, 1)]
    raw.send(produce_request(batch(b"a", key=None), "compact", acks=0))
    assert await raw.is_closed()


async def offsets(raw: RawClient, *timestamps: int) -> list[tuple[int, int, int]]:
    request = o.ListOffsetsRequest(
        topics=[o.ListOffsetsTopic("t", [o.ListOffsetsPartition(0, -1, t) for t in timestamps])]
    )
    results = (await raw.call(request)).topics[0].partitions
    assert not any(result.error_code for result in results)
    return [(result.offset, result.timestamp, result.leader_epoch) for result in results]


async def test_offsets_by_time(broker: Broker, raw: RawClient) -> None:
    assert await offsets(raw, -3, -2) == [(-1, -1, -1), (0, -1, 1)]
    await write(raw, *(batch(b"a", timestamp=NOW + delta) for delta in (1, 900, 3, 70, 70, 2)))
    assert await offsets(raw, -1, -4, -5, NOW + 901) == [(6, -1, 1), (0, -1, 1), (-1, -1, -1), (-1, -1, -1)]
    assert await offsets(raw, -3, NOW + 2) == [(1, NOW + 900, 1)] * 2
    async with flyq.connect(broker.address) as client:
        await client.admin.delete_records({flyq.TopicPartition("t", 0): 2})
    assert await offsets(raw, -3) == [(3, NOW + 70, 1)]


@pytest.mark.parametrize("timestamp", [NOW + 1, -3], ids=["time", "largest timestamp"])
async def test_a_new_leader_does_not_overlook_committed_records(
    raw: RawClient, monkeypatch: pytest.MonkeyPatch, timestamp: int
) -> None:
    def not_available(_: Partition) -> int:
        raise NotAvailable

    def catch_up(partition: Partition) -> int:
        monkeypatch.undo()
        return partition.latest_offset()

    await write(raw, batch(b"a"), batch(b"b", timestamp=NOW + 1))
    search = LogReader.offset_for_timestamp
    monkeypatch.setattr(LogReader, "offset_for_timestamp", lambda reader, at, _: search(reader, at, 1))
    monkeypatch.setattr(Partition, "latest_offset", not_available)
    wanted = [o.ListOffsetsPartition(0, -1, at) for at in (NOW, timestamp)]
    response = await raw.call(o.ListOffsetsRequest(topics=[o.ListOffsetsTopic("t", wanted)]))
    assert [(result.error_code, result.offset) for result in response.topics[0].partitions] == [(0, 0), (78, -1)]
    monkeypatch.setattr(Partition, "latest_offset", catch_up)
    assert await offsets(raw, timestamp) == [(1, NOW + 1, 1)]


@pytest.mark.slow
async def test_epochs_after_a_restart(broker: Broker, raw: RawClient) -> None:
    first = batch(b"a", b"b", producer=(7, 0, 5))
    assert await write(raw, first) == [(19, -1)]
    assert await write(raw, first) == [(0, 0)]
    await broker.stop()
    await broker.start()
    async with raw_client(broker.kafka_address) as raw:
        assert await write(raw, first, batch(b"c")) == [(0, 0), (0, 2)]
        (_, _, old), (_, _, new) = await offsets(raw, -2, -1)
        assert old < new
        requested = [o.EpochPartition(0, *epochs) for epochs in ((new, old), (-1, new), (new, new + 1), (old, old))]
        response = await raw.call(o.OffsetForLeaderEpochRequest(-1, [o.EpochTopic("t", requested)]))
        found = [(r.error_code, r.leader_epoch, r.end_offset) for r in response.topics[0].partitions]
        assert found == [(0, old, 2), (0, new, 3), (0, -1, -1), (74, -1, -1)]
