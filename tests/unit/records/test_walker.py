"""The walker agrees with cbor2 and aiokafka, and keeps a small body from exhausting memory."""

from __future__ import annotations

import tracemalloc

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.model.cbor import encode
from flyq.model.errors import CorruptBatch
from flyq.model.limits import MAX_HEADER_PAIRS_PER_BATCH, MAX_HEADERS_PER_RECORD
from flyq.records.decoding.keys import read_keys
from flyq.records.formats.body import encode_body
from flyq.records.formats.layout import Layout
from flyq.records.formats.objects import decode_body
from flyq.records.formats.scan import Scan
from flyq.records.formats.walker import ROWS
from flyq.records.header import HEADER_SIZE, MAGIC, MAGIC_KAFKA, parse_header
from flyq.records.message import StoredRecord
from flyq.records.reader import read_records
from flyq.records.rewriting.conversion import convert
from flyq.records.rewriting.transcode import transcode
from tests.fuzz.targets.kafka_records import transcoded
from tests.support.kafka.batches import changed, kafka_batch
from tests.support.kafka.bodies import cbor2_records, thinned

MIB = 1 << 20


@pytest.mark.parametrize(
    ("body", "records"),
    [
        (b"\x85\xf6\xf6\x9a\x01\x00\x00\x00" + b"\x80" * 16 * MIB + b"\xf6\xf6", 1),
        (b"\x85\xf6\xf6\x81\x9a\x01\x00\x00\x00" + b"\x80" * 16 * MIB + b"\xf6\xf6", 1),
        (b"\x85\xf6\xf6\x81\xf6\x81\x9a\x01\x00\x00\x00" + b"\x80" * 16 * MIB + b"\xf6", 1),
        (b"\x85\xf6\xf6\x81\xf6\x81\x81\x9a\x01\x00\x00\x00" + b"\x80" * 16 * MIB + b"\xf6", 1),
        (b"\x85\x9a\x01\x00\x00\x00" + b"\x80" * 16 * MIB + b"\xf6\xf6\xf6\xf6", 1),
        (b"\x85\xf6\xf6\x81\xf6\xf6\x9a\x01\x00\x00\x00" + b"\x80" * 16 * MIB, 1),
    ],
)  # fmt: skip
def test_a_bomb_of_empty_arrays_is_refused_before_it_is_made(body: bytes, records: int) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(CorruptBatch):
            decode_body(body, MAGIC, records, records - 1)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < len(body) + 4 * MIB


def test_a_large_column_of_good_headers_is_read() -> None:
    headers = [(("name", b"v" * 70_000), ("other", None)), None, ((("n", b""),) * MAX_HEADERS_PER_RECORD)] * 5
    body = encode_body(None, None, [b"x"] * 15, headers)
    assert decode_body(body, MAGIC, 15, 14).headers == headers


def test_too_many_headers_of_a_record_are_refused() -> None:
    headers = [(("n", b"v" * 300_000),), (("n", b""),) * (MAX_HEADERS_PER_RECORD + 1)]
    with pytest.raises(CorruptBatch, match="too many headers"):
        decode_body(encode_body(None, None, [b"x"] * 2, headers), MAGIC, 2, 1)


CBOR = st.recursive(
    st.none() | st.binary(max_size=30) | st.text(max_size=30) | st.integers() | st.booleans(),
    lambda children: st.lists(children, max_size=4),
    max_leaves=15,
)
PAIR = st.tuples(st.text(max_size=40), st.none() | st.binary(max_size=300))
COLUMN = st.none() | st.lists(st.none() | st.lists(PAIR, max_size=5), max_size=5)


@pytest.mark.slow
@settings(deadline=None, max_examples=300)
@given(CBOR | COLUMN, st.integers(0, 4))
def test_a_column_is_accepted_only_if_cbor2_finds_it_valid(item: object, column: int) -> None:
    count = max(len(item), 1) if isinstance(item, list) else 1
    columns = [None, None, [b"v"] * count, None, None]
    columns[column] = item
    transcoded(bytes([count, count - 1]) + encode(columns))


@pytest.mark.parametrize("head", ["5801", "590001", "5a00000001", "5b0000000000000001"])
def test_a_length_need_not_have_its_shortest_form(head: str) -> None:
    assert decode_body(bytes.fromhex(f"85f6f681{head}76f6f6"), MAGIC, 1, 0).values == [b"v"]


@pytest.mark.parametrize("head", ["5b8000000000000001", "5bffffffffffffffff", "5a80000000", "5c", "5f", "5b00"])
def test_a_length_cannot_overflow_or_be_indefinite(head: str) -> None:
    with pytest.raises(CorruptBatch, match="values column"):
        decode_body(bytes.fromhex(f"85f6f681{head}76f6f6"), MAGIC, 1, 0)


@pytest.mark.slow
@pytest.mark.parametrize("magic", [MAGIC_KAFKA, MAGIC])
@pytest.mark.parametrize("count", [ROWS, ROWS + 1, 2 * ROWS + 3])
def test_a_body_is_read_alike_beyond_the_rows_of_the_table(magic: int, count: int) -> None:
    headers = (("a", b"1"), ("ü", None))
    records = [
        StoredRecord(2 * n, 7 * n, b"%d" % n if n % 5 else None, bytes(n % 300) if n % 7 else None, headers[: n % 3])
        for n in range(count)
    ]
    kafka, last = kafka_batch(records), 2 * count - 2
    native = bytes(convert(kafka, parse_header(kafka), MAGIC)[0].data)
    assert cbor2_records(native[HEADER_SIZE:], count, last) == records
    assert transcode(native[HEADER_SIZE:], MAGIC, count, last) == kafka[HEADER_SIZE:]
    batch = native if magic == MAGIC else kafka
    header, body = parse_header(batch), batch[HEADER_SIZE:]
    assert list(read_records(batch)) == records
    assert read_keys(batch, header) == [record.key for record in records if record.key]
    assert list(read_records(thinned(batch, header, range(1, count, 3)))) == records[1::3]
    layout = Layout(header, body)
    assert [layout.record(n).key for n in range(count)] == [record.key for record in records]
    for damaged in (
        changed(batch, body[:-1]),
        changed(batch, body + b"\0"),
        changed(batch, last_offset_delta=last - 1),
    ):
        with pytest.raises(CorruptBatch):
            list(read_records(damaged))


def test_the_scan_lists_keyless_records_beyond_the_rows_of_the_table() -> None:
    keys = [None if n in (3, ROWS) else b"k" for n in range(ROWS + 1)]
    scan = Scan(encode_body(range(ROWS + 1), keys, keys, None), MAGIC, len(keys), True)
    assert (list(scan.keyless), scan.largest_timestamp_delta, scan.is_sequential) == ([3, ROWS], ROWS, True)


@pytest.mark.slow
@pytest.mark.parametrize("magic", [MAGIC_KAFKA, MAGIC])
def test_the_headers_of_a_batch_are_limited(magic: int) -> None:
    count, headers = MAX_HEADER_PAIRS_PER_BATCH // MAX_HEADERS_PER_RECORD + 1, (("", None),) * MAX_HEADERS_PER_RECORD
    if magic == MAGIC:
        body = encode_body(None, None, [None] * count, [headers] * count)
    else:
        body = kafka_batch([StoredRecord(0, 0, None, None, headers)])[HEADER_SIZE:] * count
    with pytest.raises(CorruptBatch, match="too many headers"):
        Scan(body, magic, count, False)


@pytest.mark.parametrize("head", ["82", "9802", "990002"])
def test_the_head_of_a_header_need_not_have_its_shortest_form(head: str) -> None:
    columns = decode_body(bytes.fromhex(f"85f6f68141788181{head}61614162f6"), MAGIC, 1, 0)
    assert [list(map(tuple, headers)) for headers in columns.headers] == [[("a", b"b")]]
