"""Kafka's record batches, and conversion between the formats."""

from __future__ import annotations

from contextlib import suppress
from unittest.mock import patch

from flyq.model.errors import CorruptBatch
from flyq.model.limits import MAX_HEADERS_PER_RECORD, MIB
from flyq.records.checks.validation import check_produced
from flyq.records.decoding import slices
from flyq.records.formats import kafka_body, kafka_compression
from flyq.records.formats.body import encode_body
from flyq.records.formats.compression import plain_size
from flyq.records.formats.layout import Layout
from flyq.records.formats.objects import decode_body
from flyq.records.formats.scan import Scan
from flyq.records.header import HEADER_SIZE, MAGIC, MAGIC_KAFKA, BatchHeader, check_batch, parse_header
from flyq.records.message import StoredRecord
from flyq.records.reader import decode_records, read_records, stored_records
from flyq.records.rewriting.conversion import convert
from flyq.records.rewriting.transcode import transcode
from tests.fuzz.target import Target, exact
from tests.fuzz.targets.records import batches, seal_batches
from tests.support.kafka.batches import checked_records
from tests.support.kafka.bodies import aiokafka_records, body_header, cbor2_records, thinned


def _is_small(data: bytes) -> bool:
    header = check_batch(data, 0, len(data))
    stored = data[HEADER_SIZE : header.size]
    if header.magic == MAGIC:
        return plain_size(header.codec, stored) < MIB
    return len(kafka_compression.decompress(header.codec, stored, MIB)) < MIB


def _converted(data: bytes) -> None:
    if not _is_small(data):
        return
    header = parse_header(data)
    parts = convert(data, header, MAGIC + MAGIC_KAFKA - header.magic)
    assert (parts[0].base_offset, parts[-1].next_offset) == (header.base_offset, header.next_offset)
    try:
        records = decode_records(data, header)
    except CorruptBatch:
        assert all(part.error for part in parts)
        raise
    expected = [record for record in records if len(record.headers) <= MAX_HEADERS_PER_RECORD]
    assert list(read_records(b"".join(part.data for part in parts))) == expected


def _produced(data: bytes) -> None:
    found = check_produced(data, magic=MAGIC_KAFKA)[:1]
    if _is_small(data):
        batch = checked_records(data[: found[0][1].size])
        header = check_batch(batch, 0, len(batch))
        assert header.max_timestamp >= 0
        filtered = thinned(batch, header, range(0, header.record_count, 2))
        assert list(read_records(filtered)) == decode_records(batch, header)[::2]


def _split(data: bytes) -> tuple[memoryview, int, int, int]:
    """The input is a record count, a last offset delta and a body. Return the body, its format and those numbers."""
    count, last = data[:2].ljust(2, b"\0")
    return exact(data[2:]), MAGIC if data[2:3] == b"\x85" else MAGIC_KAFKA, count, last


def _has_replaced_names(records: list[StoredRecord]) -> bool:
    return any("\ufffd" in name for record in records for name, _ in record.headers)


def _decoded(body: memoryview, magic: int, count: int, last: int) -> list[StoredRecord] | None:
    """Return the records, which must equal those of cbor2 or aiokafka, or None if the body is malformed."""
    records = None
    with suppress(CorruptBatch):
        records = stored_records(body_header(magic, count, last), decode_body(body, magic, count, last))
    if magic == MAGIC:
        assert records == cbor2_records(body, count, last)
    elif records is not None and not _has_replaced_names(records):
        assert records == aiokafka_records(body, count)
    return records


def transcoded(data: bytes) -> None:
    body, magic, count, last = _split(data)
    records, result = _decoded(body, magic, count, last), transcode(body, magic, count, last)
    if records is None:
        assert result is None
    elif magic == MAGIC:
        assert aiokafka_records(result, count) == records
    elif result is None:
        assert _has_replaced_names(records)
    else:
        c = decode_body(body, magic, count, last)
        assert result == encode_body(c.timestamps, c.keys, c.values, c.headers, c.offsets)


def scanned(data: bytes) -> None:
    """The scan of a produced body accepts only what readers can decode, after its offsets are corrected."""
    body, magic, count, last = _split(data)
    if not count:
        return
    keyed, records = bool(last & 1), _decoded(body, magic, count, count - 1)
    try:
        found = Scan(body, magic, count, keyed)
    except CorruptBatch as error:
        assert records is None or "varint is too long" in error.message
        raise
    assert found.is_sequential == (records is not None)
    records = records or _decoded(exact(b"".join(kafka_body.renumber_records(body, count))), magic, count, count - 1)
    assert found.largest_timestamp_delta == max(record.timestamp for record in records)
    assert list(found.keyless) == [n for n, record in enumerate(records) if keyed and record.key is None]


def located(data: bytes) -> None:
    """A layout finds the records that decoding finds."""
    body, magic, count, last = _split(data)
    records = _decoded(body, magic, count, last)
    try:
        layout = Layout(body_header(magic, count, last), body)
    except CorruptBatch:
        assert records is None
        raise
    for number, record in enumerate(records):
        raw = layout.record(number)
        headers = tuple((str(name, "utf-8", "replace"), value) for name, value in raw.headers())
        assert StoredRecord(raw.offset, raw.timestamp, raw.key, raw.value, headers) == record
        assert _decoded(exact(b"".join(layout.select([range(number, number + 1)]))), magic, 1, last) == [record]


def sliced(data: bytes) -> None:
    """The input is as for `_split`. However a body is sliced, it gives the same records or is refused."""
    if len(data) < 2 or not data[0]:
        return
    magic = MAGIC if data[2:3] == b"\x85" else MAGIC_KAFKA
    header = BatchHeader(0, 0, 0, magic, 0, 0, data[1], 0, 0, -1, -1, -1, data[0])

    def records(**limits: int) -> list[tuple[object, ...]] | None:
        with patch.multiple(slices, **limits), suppress(CorruptBatch):
            found = slices.Slices(header, exact(data[2:])).records()
            return [(r.offset, r.timestamp, r.key, r.value, tuple(r.headers)) for r in found]
        return None

    whole = records(SLICE_BYTES=MIB)
    assert whole == records(SLICE_BYTES=1) == records(SLICE_RECORDS=2) == records(SLICE_BYTES=1, SMALL_BODY_BYTES=0)


_KAFKA = [bytes(convert(batch, parse_header(batch), MAGIC_KAFKA)[0].data) for batch in batches()]
BODIES = [
    bytes([header.record_count, header.last_offset_delta]) + batch[HEADER_SIZE : header.size]
    for batch in (*_KAFKA, *batches())
    if not (header := parse_header(batch)).codec and header.record_count
]

TARGETS = (
    Target("converted", _converted, _KAFKA + batches(), seal=seal_batches),
    Target("kafka_produced", _produced, _KAFKA[:5], seal=seal_batches),
    Target("transcoded", transcoded, BODIES),
    Target("located", located, BODIES),
    Target("sliced", sliced, BODIES),
    Target("scanned", scanned, [body for body in BODIES if body[0] == body[1] + 1]),
)
