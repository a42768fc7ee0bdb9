"""Magic 2 batches: validation, decoding, conversion and thinning, with aiokafka and kafka-python as oracles."""

from __future__ import annotations

import warnings
from contextlib import suppress
from itertools import accumulate, pairwise, product
from random import Random

import cramjam
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from flyq.model.errors import CorruptBatch, InvalidBatch, UnsupportedCodec
from flyq.records.builder import encode_batch, hole_batch
from flyq.records.checks.validation import check_produced
from flyq.records.decoding.slices import first_timestamp
from flyq.records.formats import kafka_compression
from flyq.records.formats.body import encode_body
from flyq.records.formats.compression import codec_name, codec_number
from flyq.records.formats.layout import Layout
from flyq.records.header import CONTROL, HEADER_SIZE, HOLE, TRANSACTIONAL, check_batch, parse_header
from flyq.records.message import StoredRecord
from flyq.records.reader import read_records
from flyq.records.rewriting import conversion
from flyq.records.rewriting.conversion import Part, convert
from flyq.records.rewriting.rewrite import emptied_batch
from tests.fuzz.targets.kafka_records import BODIES, located, scanned, transcoded
from tests.support.kafka.batches import CODECS, changed, checked_records, kafka_batch, kafka_records, sample
from tests.support.kafka.bodies import body_header, thinned

with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
    from kafka.record import MemoryRecords

FIELD = st.none() | st.binary(max_size=30) | st.sampled_from([23, 24, 63, 64, 255, 256, 8192, 65535, 65536]).map(bytes)
HEADERS = st.lists(st.tuples(st.text(max_size=5), FIELD), max_size=3).map(tuple)
TIMESTAMP = st.just(5) | st.integers(-1, 2**62)


@st.composite
def record_lists(draw: st.DrawFn) -> list[StoredRecord]:
    steps = draw(st.lists(st.sampled_from([1, 1, 1, 2, 70_000]), min_size=1, max_size=6))
    return [StoredRecord(n - 1, draw(TIMESTAMP), draw(FIELD), draw(FIELD), draw(HEADERS)) for n in accumulate(steps)]


def parts_of(batch: bytes, limit: int = 2**24) -> list[Part]:
    """Convert in place and through decoded columns, which must agree."""
    header = check_batch(batch, 0, len(batch))
    parts = convert(batch, header, 5 - header.magic, limit)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(conversion, "_convert_whole", lambda *_: None)
        assert [part[:4] for part in convert(batch, header, 5 - header.magic, limit)] == [part[:4] for part in parts]
    return parts


def other(batch: bytes) -> bytes:
    (part,) = parts_of(batch)
    assert not part.error
    return bytes(part.data)


def filtered(batch: bytes, kept: list[int]) -> bytes:
    header = parse_header(batch)
    return bytes(thinned(batch, header, kept))


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(record_lists(), st.sampled_from(CODECS), st.integers(0, 1))
def test_conversion_keeps_records_and_header(records: list[StoredRecord], codec: str, gap: int) -> None:
    fields = {"leader_epoch": 4, "producer_id": 7, "producer_epoch": 1, "base_sequence": 9}
    batch = kafka_batch(records, codec, last_offset_delta=records[-1].offset + gap, **fields)
    native = other(batch)
    again = other(native)
    assert list(read_records(batch)) == list(read_records(native)) == kafka_records(again) == records
    headers = [parse_header(data) for data in (batch, native, again)]
    assert [header.magic for header in headers] == [2, 3, 2]
    assert len({(header.leader_epoch, header.codec, *header[6:]) for header in headers}) == 1
    if codec == "none":
        assert again == batch
    if codec in ("none", "gzip"):
        read = MemoryRecords(again).next_batch()
        assert [StoredRecord(r.offset, r.timestamp, r.key, r.value, tuple(r.headers)) for r in read] == records


@pytest.mark.slow
def test_damaged_bodies_are_refused_or_read_as_by_cbor2_and_aiokafka() -> None:
    for body in BODIES:
        for at, byte in product(range(len(body)), (0, 1, 2, 3, 0x40, 0x5B, 0x7F, 0x80, 0x9F, 0xF6, 0xFF)):
            for damaged in (body[:at], body[:at] + bytes([byte]) + body[at + 1 :]):
                for compare in (transcoded, scanned, located):
                    with suppress(CorruptBatch):
                        compare(damaged)


@pytest.mark.parametrize("sizes", [(0,), (57, 58, 8_183, 8_184), (1, 4 * 2**20, 1)])
def test_records_with_lengths_of_any_width_are_located(sizes: tuple[int, ...]) -> None:
    records = [StoredRecord(offset, 0, None, bytes(size), ()) for offset, size in enumerate(sizes)]
    body = kafka_batch(records)[HEADER_SIZE:]
    located(bytes([len(sizes), len(sizes) - 1]) + body)
    layout = Layout(body_header(2, len(sizes), len(sizes) - 1), body)
    assert [layout.record(number).value for number in range(len(sizes))] == [record.value for record in records]


@pytest.mark.parametrize("name", ["ff616161", "c1bf6161", "e09fbf61", "eda08061", "f08fbfbf", "f4908080", "6161e282"])
def test_invalid_header_names_are_replaced_for_readers_but_kept_by_compaction(name: str) -> None:
    raw = bytes.fromhex(name)
    batch = kafka_batch([StoredRecord(n, 1, b"k", b"v", (("name", b"x"),)) for n in range(2)])
    batch = changed(batch.replace(b"name", raw))
    assert next(read_records(other(batch))).headers == ((raw.decode(errors="replace"), b"x"),)
    assert raw in filtered(batch, [1])


@pytest.mark.slow
@pytest.mark.parametrize("codec", CODECS)
def test_large_batches_and_thinning_keep_the_codec(codec: str) -> None:
    records = sample(2500)
    batch = kafka_batch(records, codec)
    again, thin = other(other(batch)), filtered(batch, [3, 700])
    assert kafka_records(again) == records
    assert kafka_records(thin) == [records[3], records[700]]
    header = parse_header(thin)
    assert (codec_name(header.codec), header.last_offset, header.max_timestamp) == (codec, 2499, 1700)
    if codec == "lz4":
        assert again[HEADER_SIZE + 4] & 0x20, "Kafka's Java client needs independent blocks"


@pytest.mark.parametrize("codec", [*CODECS[1:], "raw snappy"])
def test_decompression_is_bounded_and_detects_truncation(codec: str) -> None:
    number, body = codec_number(codec.split()[-1]), bytes(2**20)
    stored = bytes(cramjam.snappy.compress_raw(body) if "raw" in codec else kafka_compression.compress(number, body))
    assert kafka_compression.decompress(number, stored, len(body)) == body
    with pytest.raises(CorruptBatch, match="more than the limit"):
        kafka_compression.decompress(number, stored, len(body) - 1)
    with pytest.raises(CorruptBatch, match="cannot decompress"):
        kafka_compression.decompress(number, stored[: len(stored) // 2])


def test_holes_and_emptied_batches_keep_their_offsets() -> None:
    hole = parse_header(other(bytes(hole_batch(5, 90, 3))))
    assert (hole.magic, hole.attributes, hole.base_offset, hole.last_offset, hole.leader_epoch) == (2, 0, 5, 90, 3)
    emptied = bytes(emptied_batch(parse_header(kafka_batch(sample(9), "zstd", producer_id=4))))
    assert other(other(emptied)) == emptied
    assert kafka_records(emptied) == list(read_records(other(emptied))) == []


@pytest.mark.parametrize(("magic", "step"), list(product((2, 3), (1, 3))))
def test_a_batch_that_outgrows_the_limit_is_split(magic: int, step: int) -> None:
    batch = kafka_batch(sample(60), base_offset=100, producer_id=1, base_sequence=2**31 - 5)
    batch = filtered(batch if magic == 2 else other(batch), list(range(step // 2, 60, step)))
    parts = parts_of(batch, 600)
    headers = [parse_header(part.data) for part in parts]
    assert max(header.size for header in headers) <= 600
    assert (headers[0].base_offset, headers[-1].next_offset) == (100, 160)
    assert all(a.next_offset == b.base_offset for a, b in pairwise(headers))
    assert all(header.base_sequence == (header.base_offset - 105) % 2**31 for header in headers)
    assert list(read_records(b"".join(part.data for part in parts))) == list(read_records(batch))


def test_too_many_headers_fail_only_their_record() -> None:
    records = [replace(r, headers=(("h", None),) * (1001 if r.offset == 2 else 1000)) for r in sample(4)]
    batch = kafka_batch(records)
    parts = parts_of(batch)
    assert [part for part in parts if part.error] == [
        Part(2, 3, b"", "a record has 1001 headers; the limit is 1000", exceeds_format=True)
    ]
    assert list(read_records(b"".join(part.data for part in parts))) == records[:2] + records[3:]
    assert list(read_records(batch)) == records


@pytest.mark.parametrize(
    ("fields", "error", "message"),
    [
        ({"attributes": CONTROL}, InvalidBatch, "only brokers write control batches"),
        ({"attributes": TRANSACTIONAL}, InvalidBatch, "transactional"),
        ({"attributes": HOLE}, InvalidBatch, "only the codec"),
        ({"attributes": 5}, UnsupportedCodec, "codec 5"),
        ({"magic": 1}, InvalidBatch, "format 2, not 1"),
        ({"magic": 3}, InvalidBatch, "format 2, not 3"),
        ({"base_timestamp": -2}, InvalidBatch, "invalid timestamps"),
        ({"last_offset_delta": 7}, InvalidBatch, "record count"),
    ],
)
def test_invalid_batches_are_refused(fields: dict[str, int], error: type[Exception], message: str) -> None:
    with pytest.raises(error, match=message):
        check_produced(kafka_batch(sample(2), **fields), magic=2)


@pytest.mark.parametrize(("times", "expected"), [((5, 9, 7), 9), ((-1, 3), 3), ((-1, -1), 777)])
def test_a_missing_max_timestamp_is_repaired(times: tuple[int, ...], expected: int) -> None:
    records = [StoredRecord(n, time, b"k", bytes(200)) for n, time in enumerate(times)]
    data = checked_records(kafka_batch(records, "snappy", max_timestamp=-1), now_ms=777)
    assert parse_header(data).max_timestamp == parse_header(filtered(bytes(data), [1])).max_timestamp == expected
    assert first_timestamp(data, 1) == (expected, 2)
    assert kafka_records(data) == records


@pytest.mark.parametrize("delta", [2**63 - 1, -(2**63), -20])
def test_thinning_survives_timestamps_out_of_range(delta: int) -> None:
    native = changed(encode_batch([9, 9], None, [b"", b""]), encode_body([0, delta], None, [b"a", b"b"], None))
    for batch in (native, other(native)):
        thin = filtered(batch, [1])
        assert list(read_records(thin)) == [StoredRecord(1, 9 + delta, None, b"b")]
        assert parse_header(thin).max_timestamp == 9


@pytest.mark.parametrize("body", [b"", b"a", b"ab" * 100_000, Random(0).randbytes(2**16) + bytes(2**16)], ids=len)
def test_lz4_frames_have_the_flags_of_kafka(body: bytes) -> None:
    frame = bytes(kafka_compression.compress(codec_number("lz4"), body))
    assert frame[4:6] == b"\x60\x40"  # kafka-go rejects block checksums
    assert bytes(cramjam.lz4.decompress(frame)) == body
    assert len(frame) < 2**16 + 2_000
