"""Record batches, as sent by producers, stored in logs and read by consumers."""

from __future__ import annotations

import struct
from typing import Any

from fastcrc.crc32 import iscsi as crc32c

from flyq.broker.services.dead_letters import reading
from flyq.model.errors import CorruptBatch
from flyq.records.builder import encode_batch, hole_batch
from flyq.records.checks.validation import check_produced
from flyq.records.decoding.slices import first_timestamp
from flyq.records.formats.body import encode_body
from flyq.records.formats.compression import compress, decompress, is_known, plain_size
from flyq.records.formats.objects import decode_body
from flyq.records.header import HEADER_SIZE, MAGIC, check_batch, iter_headers
from flyq.records.reader import decode_records, stored_records
from tests.fuzz.target import CBOR, Target, exact
from tests.support.kafka.batches import checked_records
from tests.support.kafka.bodies import body_header, cbor2_records, thinned


def _client_batches(keys: list[Any]) -> list[bytes]:
    """One batch for every codec."""
    headers: list[Any] = [None, (("h", b"v"), ("n", None)), None]
    return [bytes(encode_batch([5, 6, 7], keys, [b"x" * 30, None, b""], headers, codec=codec)) for codec in range(5)]


def batches() -> list[bytes]:
    """Return batches of every kind: compressed, concatenated, compacted and empty."""
    samples = _client_batches([b"a", None, b"c"])
    samples.append(encode_batch([1], None, [b"v"]) + encode_batch([1] * 50, None, [b"v"] * 50, codec=2))
    samples.append(encode_batch([1, 2], None, [b"1", b"2"], offset_deltas=[3, 9], last_offset_delta=20))
    samples.append(hole_batch(5, 9, 1))
    return [bytes(batch) for batch in samples]


def seal_batches(data: bytes) -> bytes:
    """Fix length and checksum of the first batch."""
    if len(data) < HEADER_SIZE:
        return data
    batch = bytearray(data)
    struct.pack_into(">i", batch, 8, len(batch) - 12)
    batch[17:21] = crc32c(memoryview(batch)[21:]).to_bytes(4, "big")
    return bytes(batch)


def _batch(data: bytes) -> None:
    header = check_batch(data, 0, len(data))
    assert header.size <= len(data)
    if plain_size(header.codec, data[HEADER_SIZE : header.size]) < 1 << 20:
        assert len(decode_records(data, header)) == header.record_count


def _produced(data: bytes) -> None:
    found = check_produced(data)
    assert sum(header.size for _, header in found) == len(data)
    if all(plain_size(h.codec, data[position + HEADER_SIZE : position + h.size]) < 1 << 20 for position, h in found):
        checked_records(data)
        checked_records(data, keyed=True)


def _headers(data: bytes) -> None:
    assert sum(header.size for _, header in iter_headers(data)) <= len(data)


def _body(data: bytes) -> None:
    """The input is a record count and a body, whose last offset delta is 9 unless the offsets are consecutive."""
    count, body = int.from_bytes(data[:4], "big"), exact(data[4:])
    last = count - 1 if data.endswith(b"\xf6") else 9
    expected = cbor2_records(body, count, last) if count <= len(body) else None
    try:
        columns = decode_body(body, MAGIC, count, last)
    except CorruptBatch:
        assert expected is None
        raise
    assert stored_records(body_header(MAGIC, count, last), columns) == expected


def _inflate(data: bytes) -> None:
    codec, stored = (data[0] % 7 if data else 0), data[1:]
    if is_known(codec) and plain_size(codec, stored) > 1 << 20:
        return
    decompress(codec, stored)


def _filtered(data: bytes) -> None:
    """Filter a batch as compaction does, then read its first timestamp as the lag calculation does."""
    header = check_batch(data, 0, len(data))
    if not header.record_count or plain_size(header.codec, data[HEADER_SIZE : header.size]) >= 1 << 20:
        return
    records = decode_records(data, header)
    kept = range(0, header.record_count, 2)
    filtered = thinned(data, header, kept)
    assert decode_records(filtered, check_batch(filtered, 0, len(filtered))) == records[::2]
    first_timestamp(filtered, header.base_offset)


def _letters(data: bytes) -> None:
    """Read a batch as the broker does to settle dead letters."""
    header = check_batch(data, 0, len(data))
    if header.record_count and plain_size(header.codec, data[HEADER_SIZE : header.size]) < 1 << 20:
        reading.decode_records(data[: header.size], range(header.base_offset, header.next_offset), list)


_BODY = encode_body([0, 1], [b"k", None], [b"a", None], [(("h", b"v"),), None], [0, 4])
_BODIES = CBOR._replace(offset=HEADER_SIZE)

TARGETS = (
    Target("batch", _batch, batches(), seal=seal_batches, tree=_BODIES),
    Target("produced", _produced, _client_batches([b"a", b"b", b"c"]), seal=seal_batches, tree=_BODIES),
    Target("filtered", _filtered, batches(), seal=seal_batches, tree=_BODIES),
    Target("letters", _letters, batches(), seal=seal_batches, tree=_BODIES),
    Target("headers", _headers, batches(), seal=seal_batches),
    Target("body", _body, [b"\0\0\0\2" + _BODY], tree=CBOR._replace(offset=4)),
    Target("inflate", _inflate, [bytes([codec]) + compress(codec, b"abc" * 100) for codec in range(5)]),
)
