"""Kafka's view of the offsets log."""

from __future__ import annotations

import struct

from flyq.groups.kafka_offset_records import kafka_batch
from flyq.metadata.image.group_image import OffsetEntry
from flyq.records.builder import encode_batch, hole_batch
from flyq.records.header import parse_header
from tests.support.kafka.batches import kafka_records
from tests.support.metadata.offset_records import encode_key, encode_value

PLACEHOLDER_KEY = b"\0\1" + bytes(8)


def translated(batch):
    result = kafka_batch(batch, parse_header(batch), {1: "t"}.get)
    before, after = parse_header(batch), parse_header(result)
    assert (after.magic, after.next_offset, after.leader_epoch) == (2, before.next_offset, before.leader_epoch)
    return [(record.offset, record.timestamp, record.key, record.value) for record in kafka_records(result)]


def test_rebuilt_batch_keeps_offsets_and_times() -> None:
    value = encode_value(OffsetEntry(5, -1, b"\xff", 1000, b"m", 1, 2, 0))
    keys = [encode_key(b"g\xff", 1, 3), encode_key(b"g", 1, 0), encode_key(b"g", 2, 0)]
    batch = encode_batch(
        [1000, 900, 1100], keys, [value, None, value], base_offset=10, leader_epoch=4, offset_deltas=[0, 3, 7],
        last_offset_delta=7,
    )  # fmt: skip
    assert translated(batch) == [
        (10, 1000, b"\0\1\0\5g\\xff\0\1t\0\0\0\3", struct.pack(">hqih4sq", 3, 5, -1, 4, b"\\xff", 1000)),
        (13, 900, b"\0\1\0\1g\0\1t\0\0\0\0", None),
        (17, 1100, PLACEHOLDER_KEY, None),
    ]


def test_hole_has_a_record_at_its_last_offset() -> None:
    assert translated(hole_batch(5, 99, 2)) == [(99, 0, PLACEHOLDER_KEY, None)]
