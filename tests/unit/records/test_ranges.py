"""A range of a batch has the records that decoding the whole batch gives."""

from __future__ import annotations

from itertools import product

import pytest
from msgspec.structs import astuple, replace

from flyq.records.builder import encode_batch
from flyq.records.decoding import ranges
from flyq.records.decoding.ranges import open_range
from flyq.records.formats.compression import codec_number
from flyq.records.header import parse_header
from flyq.records.message import StoredRecord
from tests.support.kafka.batches import kafka_batch, sample

BASE = 100
RECORDS = [replace(record, timestamp=1000 + 7 * record.offset % 5) for record in sample(12) if record.offset % 3]


def native_batch(records: list[StoredRecord], codec: str = "none", **fields: int) -> bytes:
    deltas, times, keys, values, headers = zip(*map(astuple, records), strict=True)
    return bytes(encode_batch(times, keys, values, headers, codec=codec_number(codec), offset_deltas=deltas, **fields))


def read(batch: bytes, offsets: range, **options) -> list[StoredRecord]:
    with open_range(batch, parse_header(batch), offsets, **options) as (records, _):
        return [replace(record, headers=tuple(map(tuple, record.headers))) for record in records]


@pytest.mark.parametrize("in_place", [True, False])
@pytest.mark.parametrize("codec", ["none", "zstd"])
@pytest.mark.parametrize("build", [native_batch, kafka_batch])
def test_every_range_in_both_directions(build, codec: str, in_place: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not in_place:
        monkeypatch.setattr(ranges, "body_in_place", lambda *_: None)
    batch = build(RECORDS, codec, base_offset=BASE, last_offset_delta=12)
    stored = [replace(record, offset=BASE + record.offset) for record in RECORDS]
    for start, stop in product([0, BASE, BASE + 1, BASE + 3, BASE + 11, BASE + 12, BASE + 20], repeat=2):
        expected = [record for record in stored if start <= record.offset < stop]
        assert read(batch, range(start, stop)) == expected
        assert read(batch, range(start, stop), backwards=True) == expected[::-1]
    assert read(batch, range(BASE + 20), containing=[b"k7", b"trace"]) == stored


def test_a_batch_of_several_slices_is_read_backwards() -> None:
    records = [StoredRecord(n, 1000 + n, None, bytes([n]) * 100_000, ()) for n in range(30)]
    assert read(native_batch(records), range(3, 28), backwards=True) == records[3:28][::-1]
