"""Compaction gives the same key map and the same batches with and without the accelerator."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.host import accelerator
from flyq.records.builder import encode_batch
from flyq.records.decoding import slices
from flyq.records.decoding.slices import body_in_place
from flyq.records.header import ALL_FORMATS, HEADER_SIZE, MAGIC, parse_header
from flyq.records.message import StoredRecord
from flyq.records.reader import read_records
from flyq.records.rewriting.conversion import convert
from flyq.storage.compaction.key_map import SALT_SIZE, KeyMap
from flyq.storage.compaction.record_filter import CompactionFilter
from tests.support.kafka.batches import CODECS, changed, kafka_batch

pytestmark = pytest.mark.skipif(not accelerator.ENABLED, reason="the accelerator is not in use")

SALT = bytes(range(SALT_SIZE))
KEYS = st.none() | st.builds(
    bytes.__mul__, st.sampled_from([b"\0", b"k"]), st.sampled_from([0, 1, 11, 12, 64, 65, 300])
)
VALUES = st.sampled_from([None, b"", b"value" * 60])
HEADERS = st.sampled_from([(), (("größe", None), ("a", b"1"))])
ROWS = st.lists(st.tuples(st.integers(1, 2), st.integers(1, 3), KEYS, VALUES, HEADERS), min_size=1, max_size=40)
BATCHES = st.lists(st.tuples(ROWS, st.sampled_from(ALL_FORMATS), st.sampled_from(CODECS)), min_size=1, max_size=4)


def batch_of(records: list[StoredRecord], magic: int, codec: str = "none", base: int = 0) -> bytes:
    batch = kafka_batch(records, codec, base_offset=base)
    return bytes(convert(batch, parse_header(batch), MAGIC)[0].data) if magic == MAGIC else batch


def put_decoded(key_map: KeyMap, batch: bytes) -> None:
    key_map.put({record.key: record.offset for record in read_records(batch) if record.key is not None})


def put_in_place(key_map: KeyMap, batch: bytes) -> bool:
    return key_map.put_body(header := parse_header(batch), body_in_place(batch, header))


def filtered(key_map: KeyMap, batches: list[bytes], expired: int = 0) -> tuple[object, ...]:
    record_filter = CompactionFilter(key_map, 2**62, expired, ())
    written = [out for batch in batches for out in record_filter.feed(parse_header(batch), memoryview(batch))]
    totals = record_filter.records_after, record_filter.tombstone_horizon, record_filter.last_tombstone
    return [out._replace(data=bytes(out.data)) for out in (*written, *record_filter.end())], totals


@pytest.mark.slow
@settings(deadline=None, max_examples=60)
@given(BATCHES, st.integers(0, 2**40), st.integers(0, 1), st.integers(0, 100), st.binary(min_size=16, max_size=16))
def test_both_implementations_agree(contents, base: int, clean: int, expired: int, salt: bytes) -> None:
    batches, starts = [], [base]
    for rows, magic, codec in contents:
        offset = -1
        records = [StoredRecord(offset := offset + step, *fields) for step, *fields in rows]
        batches.append(batch_of(records, magic, codec, starts[-1]))
        starts.append(starts[-1] + offset + 1)
    compiled, python = KeyMap(starts[clean], 72, salt), KeyMap(starts[clean], 72, salt)
    for batch in batches[clean:]:
        assert put_in_place(compiled, batch)
        put_decoded(python, batch)
    assert (len(compiled), compiled._offsets) == (len(python), python._offsets)
    assert compiled._memory[:] == python._memory[:]
    with patch.object(slices, "Slices", side_effect=AssertionError("the batch was decoded")):
        result = filtered(compiled, batches, base + expired)
    with patch.object(accelerator, "ENABLED", False):
        assert result == filtered(python, batches, base + expired)


@pytest.mark.parametrize(
    ("length", "expected"),
    [
        (12, "d626b266905ef35882634df6"),
        (15, "5493e99933b0a8117e08ec0f"),
        (16, "6ee2a4ca67b054bbfd3315bf"),
        (63, "5150d1772f50834a503e069a"),
        (300, "ce005a406d14b36d5386b5f7"),
    ],
)
def test_digests_equal_the_siphash_of_openssl(length: int, expected: str) -> None:
    key = bytes(number % 256 for number in range(length))
    assert KeyMap(0, 8, SALT)._digests_of([key]) == [bytes.fromhex(expected)]


def test_keys_of_every_length_fill_the_map() -> None:
    keys = [bytes(range(length)) for length in range(201)]
    key_map = KeyMap(0, 268, SALT)
    assert put_in_place(key_map, encode_batch([1] * len(keys), keys, keys))
    assert key_map.newest([*keys, b"other"]) == [*range(len(keys)), -1]
    assert not put_in_place(key_map, encode_batch([1], [b"other"], [b""], base_offset=len(keys)))
    assert len(key_map) == key_map.capacity == len(keys)


@pytest.mark.parametrize("magic", ALL_FORMATS)
def test_a_body_with_a_malformed_end_supersedes_nothing(magic: int) -> None:
    batch = batch_of([StoredRecord(number, 1, b"%d" % number, b"v") for number in range(100)], magic)
    key_map = KeyMap(0, 200, SALT)
    for malformed in (changed(batch, batch[HEADER_SIZE:] + b"\0"), changed(batch, last_offset_delta=98)):
        assert not put_in_place(key_map, malformed)
        assert key_map.newest([b"0"]) == [-1] and not any(key_map._offsets)


@pytest.mark.parametrize("magic", ALL_FORMATS)
@pytest.mark.parametrize("base_timestamp", [-3, 2**63 - 2])
def test_invalid_timestamps_are_kept(magic: int, base_timestamp: int) -> None:
    records = [StoredRecord(number, 1 + number, key, b"v") for number, key in enumerate([b"a", b"a", b"b"])]
    batch = changed(batch_of(records, magic), base_timestamp=base_timestamp)
    key_map = KeyMap(0, 8, SALT)
    put_decoded(key_map, batch)
    [written], totals = filtered(key_map, [batch])
    assert list(read_records(written.data)) == list(read_records(batch))[1:]
    assert (written.max_timestamp, totals) == (3, (2, 0, -1))
