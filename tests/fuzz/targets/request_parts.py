"""The compiled parsers of frames and Kafka requests, against `struct` and the table-driven codec."""

from __future__ import annotations

import contextlib
import struct
from contextlib import suppress
from typing import Any

from msgspec.structs import astuple

from flyq.kafka.codec import decode, encode
from flyq.kafka.commit_request import read_commit
from flyq.kafka.produce_request import read_produce
from flyq.kafka.splitting import split_requests
from flyq.kafka.tables.group_offsets import CommitPartition, CommitTopic, OffsetCommitRequest
from flyq.kafka.tables.produce import ProducePartition, ProduceRequest, ProduceTopic
from flyq.kafka.wire import Reader
from flyq.model.errors import FlyqError, FrameTooLarge, MalformedFrame, UnsupportedVersion
from flyq.protocol.frame import FRAME, FRAME_SIZE, Frame, crc32c, pack_frame
from flyq.protocol.frame_parser import parse_frame_header, split_frames
from flyq.records.builder import encode_batch
from tests.fuzz.target import Target, exact

_READER_METHODS = ("varint", "length", "required_count", "name", "tags", "request_header", "response_header")


def _native_frames(data: bytes, max_metadata: int, max_payload: int) -> tuple[list[Any], bool]:
    """Return the leading valid frames, and whether an invalid one follows."""
    frames = []
    while len(data) >= FRAME_SIZE:
        magic, version, kind, key, api_version, flags, number, metadata, payload, crc = FRAME.unpack_from(data)
        if (magic, version, flags) != (b"FQ", 1, 0) or kind not in (1, 2, 3, 4):
            return frames, True
        if metadata > max_metadata or payload > max_payload:
            return frames, True
        body = FRAME_SIZE + metadata
        if body + payload > len(data):
            break
        if crc32c(data[:22] + data[FRAME_SIZE:body]) != crc:
            return frames, True
        header = (kind, key, api_version, number, metadata, payload, crc)
        frames.append((header, data[FRAME_SIZE:body], data[body : body + payload], body + payload))
        data = data[body + payload :]
    return frames, False


def split_native(data: bytes, max_metadata: int = 2000, max_payload: int = 5000) -> None:
    frames: list[Frame] = []
    try:
        position, _ = split_frames(exact(data), len(data), max_metadata, max_payload, frames)
        assert position == sum(frame.cost for frame in frames)
        is_refused = False
    except (MalformedFrame, UnsupportedVersion, FrameTooLarge):
        is_refused = True
    found = [(astuple(frame.header), bytes(frame.metadata), bytes(frame.payload), frame.cost) for frame in frames]
    assert (found, is_refused) == _native_frames(data, max_metadata, max_payload)
    with suppress(MalformedFrame, UnsupportedVersion, FrameTooLarge):
        header = parse_frame_header(exact(data), max_metadata, max_payload)
        assert not frames or header == frames[0].header


def _split_kafka(data: bytes, limit: int = 5000) -> None:
    frames: list[Frame] = []
    position, rest = split_requests(exact(data), len(data), limit, frames)
    assert b"".join(len(frame.payload).to_bytes(4) + frame.payload for frame in frames) == data[:position]
    for frame in frames:
        assert (frame.header.api_key, frame.header.api_version) == struct.unpack_from(">hh", frame.payload)
    if rest is None:
        assert len(data) - position < 8
    else:
        assert (rest.payload_size, rest.api_key, rest.api_version) == struct.unpack_from(">ihh", data, position)
        assert not 4 <= rest.payload_size <= min(limit, len(data) - position - 4)


def _produce(data: bytes, version: int) -> None:
    transaction, acks, timeout_ms, topics = read_produce(Reader(exact(data), version >= 9))
    expected = decode(ProduceRequest, version, version >= 9, data)
    assert (transaction, acks, timeout_ms) == (expected.transactional_id, expected.acks, expected.timeout_ms)
    assert [(name, [batch[:2] for batch in batches]) for name, _, batches in topics] == [
        (topic.name, [(each.index, each.records or b"") for each in topic.partition_data])
        for topic in expected.topic_data
    ]


def _commit(data: bytes, version: int) -> None:
    offsets = read_commit(Reader(exact(data), version >= 8), version)[4]
    expected = decode(OffsetCommitRequest, version, version >= 8, data)
    assert [(each.topic, each.partition, each.offset) for each in offsets] == [
        (topic.name, each.partition_index, each.committed_offset)
        for topic in expected.topics
        for each in topic.partitions
    ]


def read_kafka(data: bytes) -> None:
    _split_kafka(data)
    for flexible in (False, True):
        for name in _READER_METHODS:
            reader = Reader(exact(data), flexible)
            with contextlib.suppress(FlyqError):
                getattr(reader, name)()
            assert 0 <= reader.position <= len(data)
    for read, versions in ((_produce, (8, 9)), (_commit, (2, 5, 6, 7, 8))):
        for version in versions:
            with contextlib.suppress(FlyqError):
                read(data, version)


_FRAME = pack_frame(1, 7, 1, 9, b"meta", 3) + b"abc"
_BATCH = bytes(encode_batch([1], [b"k"], [b"v"], producer=(7, 1, 2)))
_PRODUCE = ProduceRequest("id", topic_data=[ProduceTopic("é", [ProducePartition(n, _BATCH * n) for n in range(3)])])
_COMMITTED = CommitTopic("é", [CommitPartition(1, 2**40, -7, "é"), CommitPartition(-1, -1, 3, None)])
KAFKA_SEEDS = [
    encode(_PRODUCE, 8, False),
    encode(_PRODUCE, 9, True),
    b"\0\0\0\x0b\0\0\0\x09corr\0\1c" * 2,
    b"\1\5\2ab",
    *(
        encode(OffsetCommitRequest("g", -1, "m", "i", topics=[_COMMITTED] * count), version, version >= 8)
        for version in (2, 5, 6, 7, 8)
        for count in (1, 2)
    ),
]

TARGETS = (Target("request_parts", split_native, [_FRAME * 2]), Target("kafka_parts", read_kafka, KAFKA_SEEDS))
