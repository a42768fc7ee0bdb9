"""Decodes batch bodies of both formats with cbor2 and aiokafka, independently of FlyQ's walker."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from itertools import pairwise
from typing import Any

from aiokafka.record.default_records import _DefaultRecordBatchPy
from aiokafka.record.util import decode_varint_py

from flyq.host.filesystem import Buffer
from flyq.model import cbor
from flyq.model.errors import MalformedCbor
from flyq.model.limits import MAX_HEADERS_PER_RECORD
from flyq.records.header import HEADER, BatchHeader
from flyq.records.message import StoredRecord
from flyq.records.reader import plain_body
from flyq.records.rewriting.rewrite import filter_body


def body_header(magic: int, count: int, last_offset_delta: int) -> BatchHeader:
    """Return a header with which the records' offsets and timestamps are their deltas."""
    return BatchHeader(0, 0, 0, magic, 0, 0, last_offset_delta, 0, 0, -1, -1, -1, count)


def thinned(batch: Buffer, header: BatchHeader, kept: Sequence[int]) -> bytearray:
    """Keep only the records with these indexes, as compaction does."""
    return filter_body(header, plain_body(batch, header), bytearray(n in kept for n in range(header.record_count)))


def aiokafka_records(body: Buffer, count: int) -> list[StoredRecord]:
    """Decode a valid body of Kafka's format. Raises aiokafka's error for a header name that is not UTF-8."""
    data, position = bytearray(body), 0
    for _ in range(count):  # aiokafka takes the unused byte of attributes for a varint
        length, start = decode_varint_py(data, position)
        data[start], position = 0, start + length
    batch = _DefaultRecordBatchPy(HEADER.pack(*body_header(2, count, 0)) + data)
    return [
        StoredRecord(r.offset, -1 if r.timestamp is None else r.timestamp, r.key, r.value, tuple(r.headers))
        for r in batch
    ]


def cbor2_records(body: Buffer, count: int, last_offset_delta: int) -> list[StoredRecord] | None:
    """Decode a body of FlyQ's format. Return None if it breaks a rule of the format."""
    try:
        columns = cbor.decode(body)
    except MalformedCbor:
        return None
    if body[0] != 0x85:
        return None
    times, keys, values, headers, offsets = columns
    if offsets is None and count != last_offset_delta + 1:
        return None
    columns = (
        list(range(count)) if offsets is None else _numbers("i", offsets, count),
        [0] * count if times is None else _numbers("q", times, count),
        [None] * count if keys is None else keys,
        values,
        [None] * count if headers is None else headers,
    )
    if not all(type(column) is list and len(column) == count for column in columns):
        return None
    if not all(a < b for a, b in pairwise([-1, *columns[0], last_offset_delta + 1])):
        return None
    if not all(map(_is_field, columns[2] + values)) or not all(map(_are_headers, columns[4])):
        return None
    return [StoredRecord(*fields, tuple(map(tuple, pairs or ()))) for *fields, pairs in zip(*columns, strict=True)]


def _numbers(code: str, column: Any, count: int) -> list[int] | None:
    layout = struct.Struct(f"<{count}{code}")
    return list(layout.unpack(column)) if type(column) is bytes and len(column) == layout.size else None


def _is_field(item: Any) -> bool:
    return item is None or type(item) is bytes


def _are_headers(pairs: Any) -> bool:
    if type(pairs) is not list:
        return pairs is None
    return len(pairs) <= MAX_HEADERS_PER_RECORD and all(
        type(pair) is list and len(pair) == 2 and type(pair[0]) is str and _is_field(pair[1]) for pair in pairs
    )
