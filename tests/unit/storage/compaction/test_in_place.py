"""Compaction gives the same key map and the same batches in place as from decoded records."""

from __future__ import annotations

import struct
from hashlib import blake2s
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.host import accelerator
from flyq.records.builder import encode_batch
from flyq.records.decoding import slices
from flyq.records.decoding.slices import body_in_place
from flyq.records.formats.walker import ROWS as ROWS_PER_READ
from flyq.records.header import ALL_FORMATS, HEADER_SIZE, MAGIC, parse_header
from flyq.records.message import StoredRecord
from flyq.records.reader import read_records
from flyq.records.rewriting.conversion import convert
from flyq.storage.compaction import record_filter
from flyq.storage.compaction.key_map import SALT_SIZE, KeyMap
from flyq.storage.compaction.key_table import KeyTable
from flyq.storage.compaction.record_filter import CompactionFilter
from tests.support.kafka.batches import CODECS, changed, kafka_batch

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
def test_both_ways_agree(contents, base: int, clean: int, expired: int, salt: bytes) -> None:
    batches, starts = [], [base]
    for rows, magic, codec in contents:
        offset = -1
        records = [StoredRecord(offset := offset + step, *fields) for step, *fields in rows]
        batches.append(batch_of(records, magic, codec, starts[-1]))
        starts.append(starts[-1] + offset + 1)
    in_place, decoded = KeyMap(starts[clean], 72, salt), KeyMap(starts[clean], 72, salt)
    for batch in batches[clean:]:
        assert put_in_place(in_place, batch)
        put_decoded(decoded, batch)
    newest = {r.key: r.offset for batch in batches[clean:] for r in read_records(batch) if r.key is not None}
    assert len(in_place) == len(decoded) == len(newest)
    assert in_place.newest(list(newest)) == decoded.newest(list(newest)) == list(newest.values())
    with patch.object(slices, "Slices", side_effect=AssertionError("the batch was decoded")):
        result = filtered(in_place, batches, base + expired)
    with patch.object(record_filter, "body_in_place", return_value=None):
        assert result == filtered(decoded, batches, base + expired)


@pytest.mark.parametrize(
    ("length", "expected"),
    [
        (0, "a3817f04ba25a8e66df67214c7550293"),
        (12, "d626b266905ef35882634df68532c125"),
        (15, "5493e99933b0a8117e08ec0f97cfc3d9"),
        (16, "6ee2a4ca67b054bbfd3315bf85230577"),
        (63, "5150d1772f50834a503e069a973fbd7c"),
        (300, "ce005a406d14b36d5386b5f7a7e1b311"),
    ],
)
def test_digests_are_the_siphash_of_openssl_or_else_blake2s(length: int, expected: str) -> None:
    key = bytes(number % 256 for number in range(length))
    KeyTable(memory := bytearray(32), SALT, 0).put(key, 1)
    [(first, second)] = [slot for slot in struct.iter_unpack("=QQ", memory) if any(slot)]
    digest = (
        bytes.fromhex(expected)
        if accelerator.ENABLED
        else blake2s(key, digest_size=16, salt=SALT[:8], person=SALT[8:]).digest()
    )
    assert struct.pack("<QI", first, second >> 32) == digest[:8] + digest[12:]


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
        assert key_map.newest([b"0"]) == [-1] and not len(key_map)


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


@pytest.mark.parametrize("magic", ALL_FORMATS)
def test_a_batch_with_more_records_than_the_walker_has_rows(magic: int) -> None:
    records = [StoredRecord(n, 1, b"%d" % (n % 700), b"v" if n % 9 else None) for n in range(ROWS_PER_READ + 200)]
    batch, key_map = batch_of(records, magic), KeyMap(0, 2000, SALT)
    assert put_in_place(key_map, batch)
    [written], _ = filtered(key_map, [batch], expired=1100)
    assert list(read_records(written.data)) == [r for r in records[-700:] if r.value or r.offset >= 1100]
