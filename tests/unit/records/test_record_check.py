"""Checking and correcting the records of produced batches."""

from __future__ import annotations

import random
import tracemalloc
from itertools import product

import cramjam
import pytest
from msgspec.structs import replace

from flyq.model.errors import CorruptBatch, InvalidBatch, KeyRequired, RecordTooLarge
from flyq.records.builder import encode_batch
from flyq.records.checks.inline_check import InlineCheck
from flyq.records.checks.record_check import INLINE_BYTES, RecordCheck, check_stored
from flyq.records.checks.validation import check_produced
from flyq.records.formats.body import encode_body
from flyq.records.formats.compression import codec_number
from flyq.records.header import HEADER_SIZE, parse_header
from flyq.records.message import StoredRecord
from flyq.records.reader import read_records
from flyq.records.rewriting.rewrite import with_body
from tests.support.kafka.batches import CODECS, changed, checked_records, kafka_batch, kafka_records, sample


def batch_of(magic: int, records: list[StoredRecord], codec: str = "none") -> bytes:
    if magic == 2:
        return kafka_batch(records, codec)
    columns = zip(*[(r.timestamp, r.key, r.value, r.headers) for r in records], strict=True)
    return bytes(encode_batch(*columns, codec=codec_number(codec)))


def inline(data: bytes, keyed: bool = False, check: InlineCheck | None = None) -> bytes | None:
    """The bytes that the event loop accepts, or None if it leaves them to a worker."""
    copy = memoryview(bytearray(data))
    batches = check_produced(copy, magic=data[16])
    if not (check or InlineCheck()).accepts(copy, batches, keyed):
        return None
    assert batches == check_produced(copy, magic=data[16])
    return bytes(copy)


def record(fields: str) -> bytes:
    data = bytes.fromhex(fields)
    return bytes([2 * len(data)]) + data


GOOD = record("00 00 00 01 0276 00")
MALFORMED = [
    (2, GOOD[:-2], 1, "record 0 of 1 is not valid: it is truncated"),
    (2, GOOD, 2, "record 1 of 2 is not valid: it is truncated"),
    (2, GOOD * 2, 1, "record 0 of 1 is not valid: other bytes follow"),
    (2, b"\x0c" + GOOD[1:], 1, "truncated"),
    (2, record("00 00 00 01 0276 00 00"), 1, "shorter than it declares"),
    (2, GOOD + record("00 00 02 03 01 00"), 2, "record 1 of 2 is not valid: a length or count is negative"),
    (2, record("00 00 00 01 01 01"), 1, "count is negative"),
    (2, record("00 00 00 01 01 02 01 01"), 1, "header name is null"),
    (2, b"\x12" + bytes.fromhex("00 00 00 01 01 02 00 02"), 1, "truncated"),
    (2, record("00 00 808080808000 01 01 00"), 1, "varint is too long"),
    (2, record("00 ffffffffffffffffff7f 00 01 01 00"), 1, "varint is too long"),
    (3, encode_body(None, None, [b"v"], None)[:-1], 1, "not valid"),
    (3, encode_body(None, None, [b"v"], None) + b"\0", 1, "other bytes follow"),
    (3, encode_body(None, None, [b"v"], None), 2, "values column .* number of entries"),
    (3, encode_body(None, None, ["text"], None), 1, "values column .* wrong type"),
    (3, encode_body([0], None, [b"v", b"w"], None), 2, "timestamps column"),
    (3, encode_body(None, None, [b"v"], [[("name", b"v")]]).replace(b"name", b"\xff" * 4), 1, "not valid"),
    (3, encode_body(None, None, [b"v"], [[("h", None)] * 1001]), 1, "headers"),
    (3, encode_body(None, None, [b"v", b"w"], None, [0, 5]), 2, "offset"),
]


@pytest.mark.parametrize(("magic", "body", "count", "message"), MALFORMED, ids=[case[3] for case in MALFORMED])
def test_malformed_bodies_are_refused(magic: int, body: bytes, count: int, message: str) -> None:
    header = parse_header(batch_of(magic, sample(count)))
    for codec in ("none", "zstd"):
        batch = bytes(with_body(header, body, codec_number(codec)))
        assert inline(batch) is None
        with pytest.raises(CorruptBatch, match=message):
            checked_records(batch_of(magic, sample(1)) + batch)
        with pytest.raises(CorruptBatch, match="offset"):
            check_stored(batch, parse_header(batch))


@pytest.mark.parametrize("magic", [2, 3])
def test_checking_a_stored_batch_does_not_copy_its_records(magic: int) -> None:
    batch = batch_of(magic, [replace(record, value=bytes(200_000)) for record in sample(100)], "zstd")
    tracemalloc.start()
    try:
        check_stored(batch, parse_header(batch))
        assert tracemalloc.get_traced_memory()[1] < 10_000_000
    finally:
        tracemalloc.stop()


def test_lz4_with_linked_blocks_is_refused() -> None:
    plain = kafka_batch(sample(3))
    compressor = cramjam.lz4.Compressor(block_linked=True)
    compressor.compress(plain[HEADER_SIZE:])
    batch = changed(plain, bytes(compressor.finish()), attributes=CODECS.index("lz4"))
    assert inline(batch) is None
    with pytest.raises(CorruptBatch, match="linked blocks"):
        checked_records(batch)
    with pytest.raises(CorruptBatch, match=r"offsets 0 to 2 .* linked blocks"):
        check_stored(batch, parse_header(batch))


@pytest.mark.parametrize(("magic", "codec"), list(product((2, 3), CODECS)))
def test_valid_batches_are_kept_and_a_wrong_max_timestamp_is_corrected(magic: int, codec: str) -> None:
    records = [replace(r, timestamp=time) for r, time in zip(sample(4), (50, 90, 10, 60), strict=True)]
    good = changed(batch_of(magic, records, codec), producer_id=7, producer_epoch=1, base_sequence=3)
    check_stored(good, parse_header(good))
    for claimed in (90, 50, 2**62):
        sent = changed(good, max_timestamp=claimed) * 2
        assert inline(sent, keyed=True) == checked_records(sent, keyed=True) == good * 2


@pytest.mark.parametrize("magic", [2, 3])
def test_a_timestamp_beyond_the_range_is_refused(magic: int) -> None:
    batch = changed(batch_of(magic, sample(2)), base_timestamp=2**62, max_timestamp=2**62)
    assert inline(batch) is None
    with pytest.raises(InvalidBatch, match="invalid timestamps"):
        checked_records(batch)


@pytest.mark.parametrize("codec", CODECS)
def test_wrong_offset_deltas_are_corrected(codec: str) -> None:
    records, fields = sample(70), {"producer_id": 7, "producer_epoch": 1, "base_sequence": 3, "last_offset_delta": 69}
    good = kafka_batch(records, codec, **fields)
    for wrong in (0, 2**20, -4):
        sent = kafka_batch([replace(r, offset=wrong) if r.offset > 60 else r for r in records], codec, **fields)
        assert inline(sent) is None
        data = checked_records(changed(sent, max_timestamp=1000) + good)
        assert kafka_records(data) == records * 2
        assert parse_header(data)[5:] == parse_header(good)[5:]


def test_a_corrected_batch_must_fit_the_size_limit() -> None:
    sent = kafka_batch([replace(r, offset=0) for r in sample(70)], last_offset_delta=69)
    with pytest.raises(RecordTooLarge, match="corrected offset deltas"):
        checked_records(sent, max_batch_bytes=len(sent))


@pytest.mark.parametrize(("magic", "keyless"), list(product((2, 3), ([1, 3], [0, 1, 2, 3]))))
def test_records_without_a_key_are_named(magic: int, keyless: list[int]) -> None:
    batch = batch_of(magic, [replace(r, key=None if r.offset in keyless else b"") for r in sample(4)])
    assert (inline(batch), inline(batch, keyed=True)) == (batch, None)
    with pytest.raises(KeyRequired, match=f"record {keyless[0]} of a batch has no key") as caught:
        checked_records(batch_of(magic, sample(10)) + batch, keyed=True)
    assert caught.value.details == {"records": [10 + number for number in keyless]}


def test_a_small_batch_cannot_cause_a_large_error() -> None:
    batch = bytes(encode_batch([1] * 20_000, None, [b""] * 20_000, codec=codec_number("zstd")))
    with pytest.raises(KeyRequired, match="19999 more") as caught:
        checked_records(batch, keyed=True)
    assert caught.value.details["records"] == list(range(len(batch) // 8))


@pytest.mark.parametrize("magic", [2, 3])
def test_one_request_decompresses_little_on_the_event_loop(magic: int) -> None:
    batch, check = batch_of(magic, [StoredRecord(0, 1, None, bytes(INLINE_BYTES // 3))], "zstd"), InlineCheck()
    assert [inline(batch, check=check) for _ in range(4)] == [batch, batch, None, None]


def test_a_step_ends_after_a_large_batch() -> None:
    value = random.Random(1).randbytes(1024) * 3072
    data = memoryview(bytearray(batch_of(3, [StoredRecord(0, 1, None, value)], "zstd") * 2))
    check = RecordCheck(data, check_produced(data), keyed=False, now_ms=1)
    assert check.step() is None
    assert [r.value for r in read_records(check.step()[0])] == [value] * 2
