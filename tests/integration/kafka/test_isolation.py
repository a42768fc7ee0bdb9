"""What Kafka consumers see of transactions (T10)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from itertools import product
from pathlib import Path
from typing import Any

import aiokafka
import confluent_kafka
import kafka
import pytest
from kafka.record.default_records import DefaultRecordBatch

import flyq
from flyq.app.broker import Broker
from flyq.kafka.tables import list_offsets as o
from flyq.kafka.tables.metadata import MetadataRequest, MetadataRequestTopic
from flyq.records.header import iter_headers
from flyq.records.markers import is_marker
from tests.support.backup.backups import back_up, restore
from tests.support.brokers.evictions import BOTH_TIERS, evict, tiered_broker
from tests.support.clusters.cluster import TIMEOUT
from tests.support.kafka.listener import RawClient, kafka_broker, raw_client
from tests.support.kafka.requests import fetch_request
from tests.support.transactions.raw_transactions import (
    COMMITTED,
    END,
    EVERYTHING,
    TransactionWriter,
    transaction_writer,
)

Records = list[tuple[int, bytes]]


@pytest.fixture
def tiered() -> bool:
    return False


@pytest.fixture
async def broker(tmp_path: Path, tiered: bool) -> AsyncIterator[Broker]:
    async with (tiered_broker if tiered else kafka_broker)(tmp_path) as broker:
        yield broker


@pytest.fixture
async def writer(broker: Broker, tiered: bool) -> AsyncIterator[TransactionWriter]:
    """The sample, followed by a transaction that stays open."""
    async with transaction_writer(broker.address, "t") as writer:
        await writer.write_sample()
        await writer.write("one", b"open")
        if tiered:
            await evict(broker, "t")
        yield writer


async def fetch(raw: RawClient, isolation_level: int, offset: int, size: int = 1 << 20, version: int = 12) -> Any:
    request = fetch_request(fetch_offset=offset, partition_max_bytes=size)
    request.isolation_level = isolation_level
    return (await raw.call(request, version)).responses[0].partitions[0]


@pytest.mark.slow
@pytest.mark.parametrize("version", [4, 12])
@BOTH_TIERS
async def test_fetch_and_list_offsets_follow_the_isolation_level(
    broker: Broker, writer: TransactionWriter, version: int, tiered: bool
) -> None:
    async with raw_client(broker.kafka_address) as raw:
        for level, data_offsets, end in ((0, [0, 1, 3, 5, 7, 9, 11, 13], END + 1), (1, [0, 1, 5, 9], END)):
            result = await fetch(raw, level, 0, version=version)
            assert (result.error_code, result.last_stable_offset, result.high_watermark) == (0, END, END + 1)
            local = (await fetch(raw, level, END, version=version)).records if tiered else b""  # a read has one tier
            headers = [header for _, header in iter_headers(bytes(result.records) + bytes(local or b""))]
            assert [h.base_offset for h in headers if is_marker(h)] == [6, 8, 10, 12]
            assert [h.base_offset for h in headers if not is_marker(h)] == data_offsets
            for timestamp, offset in ((-1, end), (-3, data_offsets[-1]), (writer.first_timestamp + 3, data_offsets[2])):
                topic = o.ListOffsetsTopic("t", [o.ListOffsetsPartition(0, timestamp=timestamp)])
                response = await raw.call(o.ListOffsetsRequest(-1, level, [topic]))
                assert response.topics[0].partitions[0].offset == offset


def assert_abort_markers_are_listed(result: Any) -> int:
    """Check that exactly the abort markers are listed, each as starting at its marker. Return their number."""
    view = bytes(result.records)
    markers = [
        (header.producer_id, header.base_offset)
        for at, header in iter_headers(view)
        if is_marker(header) and next(iter(DefaultRecordBatch(view[at : at + header.size]))).abort
    ]
    assert [(entry.producer_id, entry.first_offset) for entry in result.aborted_transactions] == markers
    return len(markers)


@pytest.mark.slow
@BOTH_TIERS
async def test_every_version_lists_abort_markers_for_committed_reads(broker: Broker, writer: TransactionWriter) -> None:
    async with raw_client(broker.kafka_address) as raw:
        topic_uuid = (await raw.call(MetadataRequest([MetadataRequestTopic(name="t")]), 12)).topics[0].topic_id
        for version, level, offset in product(range(4, 17), (0, 1), (0, END + 1)):
            request = fetch_request(fetch_offset=offset, partition_max_bytes=1 << 20)
            request.isolation_level, request.topics[0].topic_id = level, topic_uuid
            result = (await raw.call(request, version)).responses[0].partitions[0]
            assert result.error_code == 0
            if level:
                assert assert_abort_markers_are_listed(result) == (0 if offset else 2)
            else:
                assert result.aborted_transactions is None


@pytest.mark.parametrize("version", [7, 12])
@BOTH_TIERS
async def test_a_session_lists_the_abort_markers_of_each_response(
    broker: Broker, writer: TransactionWriter, version: int
) -> None:
    async with raw_client(broker.kafka_address) as raw:
        session_id, counts = 0, []
        for epoch, offset in enumerate((0, 9, 3, 5)):
            request = fetch_request("t", 60_000, fetch_offset=offset, partition_max_bytes=1 if epoch > 1 else 1 << 20)
            request.isolation_level, request.session_id, request.session_epoch = 1, session_id, epoch
            response = await raw.call(request, version)
            session_id = response.session_id
            assert session_id
            counts.append(assert_abort_markers_are_listed(response.responses[0].partitions[0]))
        assert counts == [2, 1, 1, 0]  # the third response ends inside an aborted transaction


async def assert_every_fetch_ends_with_a_record(broker: Broker, end: int) -> None:
    """KafkaJS and old versions of Sarama continue after the last record that they received."""
    async with raw_client(broker.kafka_address) as raw:
        for offset in range(end):
            for size in (1, 1 << 20):
                result = await fetch(raw, 1, offset, size)
                assert_abort_markers_are_listed(result)
                headers = [header for _, header in iter_headers(result.records)]
                assert any(header.record_count and header.last_offset >= offset for header in headers), offset


@pytest.mark.slow
@BOTH_TIERS
async def test_every_fetch_moves_a_client_that_ignores_empty_batches(broker: Broker, writer: TransactionWriter) -> None:
    await assert_every_fetch_ends_with_a_record(broker, END)


@pytest.mark.slow
async def test_a_compacted_log_whose_markers_have_expired(broker: Broker) -> None:
    configs = {"cleanup_policy": "compact", "delete_retention_ms": 0, "segment_ms": 1}
    async with transaction_writer(broker.address, "t", **configs) as writer, flyq.connect(broker.address) as client:
        await writer.write_sample()
        [partition] = [partition for partition in broker.core._partitions.partitions if partition.topic == "t"]
        async with asyncio.timeout(TIMEOUT):
            while [h.base_offset for h in stored_headers(partition.log) if is_marker(h)] != [END - 1]:
                await partition.housekeeping()
                await client.admin.run_compaction(["t"])
        await assert_every_fetch_ends_with_a_record(broker, END)
        for read in (confluent_read, python_read):
            assert await asyncio.to_thread(read, broker.kafka_address, "read_committed", END) == COMMITTED[-1:]


@pytest.mark.slow
async def test_a_restored_log_that_ends_in_holes(broker: Broker, tmp_path: Path) -> None:
    async with transaction_writer(broker.address, "t") as writer, flyq.connect(broker.address) as client:
        await writer.write_sample()
        await back_up(client, tmp_path / "backup")
        await client.admin.delete_topics(["t"])
        await restore(client, tmp_path / "backup")
    gap = COMMITTED[-1][0] + 1
    await assert_every_fetch_ends_with_a_record(broker, gap)
    async with raw_client(broker.kafka_address) as raw:
        for offset, version in product(range(gap, END), (4, 10, 11)):
            records = (await fetch(raw, 1, offset, version=version)).records or b""
            found = [(h.base_offset, h.next_offset, h.attributes, h.record_count) for _, h in iter_headers(records)]
            assert found == ([] if version == 10 else [(END - 1, END, 0, 0)])  # kafka-go would return to offset 1
    arguments = broker.kafka_address, "read_committed", END, 1
    assert await asyncio.to_thread(confluent_read, *arguments) == COMMITTED
    assert await asyncio.to_thread(python_read, *arguments) == COMMITTED
    assert await aiokafka_read(*arguments) == COMMITTED


def stored_headers(log: Any) -> list[Any]:
    return [header for batch, _ in log.backwards() for _, header in iter_headers(batch)]


def confluent_read(address: str, level: str, end: int, size: int = 1 << 20) -> Records:
    settings = {"bootstrap.servers": address, "group.id": "g", "enable.auto.commit": False, "check.crcs": True}
    settings |= {"isolation.level": level, "enable.partition.eof": True, "max.partition.fetch.bytes": size}
    with confluent_kafka.Consumer(settings | {"fetch.wait.max.ms": 10}) as consumer:
        consumer.assign([confluent_kafka.TopicPartition("t", 0, confluent_kafka.OFFSET_BEGINNING)])
        found = []
        while not (record := consumer.poll(TIMEOUT)).error():
            found.append((record.offset(), record.value()))
        assert (record.error().code(), record.offset()) == (confluent_kafka.KafkaError._PARTITION_EOF, end)
        return found


def python_read(address: str, level: str, end: int, size: int = 1 << 20) -> Records:
    options = {"isolation_level": level, "max_partition_fetch_bytes": size, "fetch_max_wait_ms": 10}
    partition, found = kafka.TopicPartition("t", 0), []
    with kafka.KafkaConsumer(bootstrap_servers=address, auto_offset_reset="earliest", **options) as consumer:
        consumer.assign([partition])
        assert consumer.end_offsets([partition]) == {partition: end}
        for _ in range(int(TIMEOUT * 20)):
            found += [(record.offset, record.value) for record in consumer.poll(50).get(partition, [])]
            if consumer.position(partition) == end:
                return found
    raise TimeoutError(found)


async def aiokafka_read(address: str, level: str, end: int, size: int) -> Records:
    options = {"isolation_level": level, "max_partition_fetch_bytes": size, "fetch_max_wait_ms": 10}
    partition, found = aiokafka.TopicPartition("t", 0), []
    async with aiokafka.AIOKafkaConsumer(
        bootstrap_servers=address, auto_offset_reset="earliest", **options
    ) as consumer:
        consumer.assign([partition])
        assert await consumer.end_offsets([partition]) == {partition: end}
        while await consumer.position(partition) < end:
            found += [(r.offset, r.value) for r in (await consumer.getmany(timeout_ms=50)).get(partition, [])]
    return found


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 1 << 20])
@BOTH_TIERS
async def test_clients_read_to_their_end(broker: Broker, writer: TransactionWriter, size: int) -> None:
    everything = [*EVERYTHING, (END, b"open")]
    for level, expected, end in (("read_committed", COMMITTED, END), ("read_uncommitted", everything, END + 1)):
        arguments = broker.kafka_address, level, end, size
        assert await asyncio.to_thread(confluent_read, *arguments) == expected
        assert await asyncio.to_thread(python_read, *arguments) == expected
        assert await aiokafka_read(*arguments) == expected
