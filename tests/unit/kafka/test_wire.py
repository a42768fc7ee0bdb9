"""The direct readers of Kafka requests, against requests that kio has written."""

from __future__ import annotations

import datetime
import importlib
import io
from typing import Any

import pytest
from kio.serial import entity_writer

from flyq.kafka.commit_request import read_commit
from flyq.kafka.produce_request import read_produce
from flyq.kafka.splitting import split_requests
from flyq.kafka.wire import Reader
from flyq.model.errors import MalformedFrame
from flyq.records.header import TRANSACTIONAL
from tests.fuzz.targets.request_parts import KAFKA_SEEDS, read_kafka
from tests.support.kafka.batches import kafka_batch, sample
from tests.support.mutations import mutations

SECONDS = datetime.timedelta(seconds=70)


def written(entity: Any) -> memoryview:
    entity_writer(type(entity))(buffer := io.BytesIO(), entity)
    return memoryview(buffer.getvalue())


@pytest.mark.parametrize("version", range(3, 13))
def test_a_produce_request(version: int) -> None:
    kio = importlib.import_module(f"kio.schema.produce.v{version}.request")
    batch = kafka_batch(sample(2), producer_id=2**40, producer_epoch=300, base_sequence=2**30, attributes=TRANSACTIONAL)
    batches = {0: batch, 2**31 - 1: batch * 2, -1: batch[:60], 5: None}
    partitions = tuple(kio.PartitionProduceData(index=index, records=records) for index, records in batches.items())
    topics = (kio.TopicProduceData(name="é" * 100, partition_data=partitions),)
    data = written(kio.ProduceRequest(transactional_id="id", acks=-1, timeout=SECONDS, topic_data=topics))
    *options, [(name, _, found)] = read_produce(Reader(data, version >= 9))
    assert (*options, name) == ("id", -1, 70_000, "é" * 100)
    assert found == [
        (0, batch, True, 2**40, 300, 2**30, True),
        (2**31 - 1, batch * 2, False, 2**40, 300, 2**30, True),
        (-1, batch[:60], False, -1, -1, -1, False),
        (5, b"", False, -1, -1, -1, False),
    ]
    for size in range(len(data) - (version >= 9)):  # the request's own tagged fields are not read
        with pytest.raises(MalformedFrame):
            read_produce(Reader(data[:size], version >= 9))


@pytest.mark.parametrize("version", range(2, 10))
def test_an_offset_commit(version: int) -> None:
    kio = importlib.import_module(f"kio.schema.offset_commit.v{version}.request")
    epoch = {"committed_leader_epoch": 200} if version >= 6 else {}
    instance = {"group_instance_id": "i"} if version >= 7 else {}
    partition = kio.OffsetCommitRequestPartition(
        partition_index=130, committed_offset=2**62 + 255, committed_metadata="é", **epoch
    )
    topics = (kio.OffsetCommitRequestTopic(name="t", partitions=(partition,)),)
    sender = {"group_id": "g", "generation_id_or_member_epoch": -2, "member_id": "m", **instance}
    data = written(kio.OffsetCommitRequest(topics=topics, **sender))
    *member, [offset], _ = read_commit(Reader(data, version >= 8), version)
    assert member == ["g", -2, "m", "i" if instance else None]
    assert (offset.topic, offset.partition, offset.offset) == ("t", 130, 2**62 + 255)
    assert (offset.leader_epoch, offset.metadata) == (200 if epoch else -1, "é".encode())
    for size in range(len(data)):
        with pytest.raises(MalformedFrame):
            read_commit(Reader(data[:size], version >= 8), version)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2, 3, -2])
def test_damaged_requests_are_refused_or_read_as_the_tables_say(seed: int) -> None:
    for data in mutations(KAFKA_SEEDS[seed]):
        read_kafka(bytes(data))


@pytest.mark.parametrize("position", [-1, 4, 2**62])
def test_nothing_outside_the_buffer_is_read(position: int) -> None:
    with pytest.raises(MalformedFrame, match="truncated"):
        Reader(memoryview(b"\1\1\1"), True, position).varint()
    with pytest.raises(ValueError, match="outside"):
        split_requests(memoryview(b"\1\1\1"), position, 100, [])


def test_a_reader_outlives_the_view_that_it_was_given() -> None:
    with memoryview(bytearray(b"\3ab")) as view:
        reader = Reader(view, True)
    assert reader.name() == "ab"
