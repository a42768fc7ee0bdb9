"""Converts a batch to the other format, keeping its offsets, timestamps, leader epoch, producer fields and codec."""

from __future__ import annotations

import struct
from array import array
from typing import NamedTuple

from flyq.host import accelerator
from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch, UnsupportedCodec
from flyq.model.limits import MAX_BATCH_BYTES, MAX_DECOMPRESSED_BYTES, MAX_HEADERS_PER_RECORD
from flyq.records import kafka_body
from flyq.records.body import Columns, encode_body
from flyq.records.compression import NONE
from flyq.records.header import ALL_FORMATS, HEADER_SIZE, HOLE, MAGIC, PREFIX_SIZE, BatchHeader, seal
from flyq.records.reader import decode_columns, plain_body
from flyq.records.rewrite import emptied_batch, with_body

if accelerator.ENABLED:
    from flyq.records import _transcode

_LENGTH_AND_MAGIC = struct.Struct(">8xI4xb").unpack_from


class Part(NamedTuple):
    """A range of offsets: one batch and its approximate uncompressed size, or why the range cannot be converted."""

    base_offset: int
    next_offset: int
    data: Buffer
    error: str = ""
    plain_size: int = 0


def needs_conversion(data: Buffer, formats: tuple[int, ...]) -> bool:
    """Return whether any of the whole batches in `data` has a format that is not listed."""
    at, last = 0, len(data) - HEADER_SIZE
    while at <= last:
        length, magic = _LENGTH_AND_MAGIC(data, at)
        if magic not in formats and magic in ALL_FORMATS:
            return True
        at += length + PREFIX_SIZE
    return False


def convert(batch: Buffer, header: BatchHeader, magic: int, limit: int = MAX_BATCH_BYTES) -> list[Part]:
    """Convert a checked batch to the other format, `magic`, splitting it into batches of at most `limit` bytes."""
    target = BatchHeader(*header[:3], magic, 0, header.attributes & ~HOLE, *header[6:])
    first, following, codec = header.base_offset, header.next_offset, header.codec
    if not header.record_count:
        return [Part(first, following, emptied_batch(target))]
    try:
        body = plain_body(batch, header)
        converted = _transcoded(body, target, codec) if accelerator.ENABLED else None
        if converted is not None and len(converted) <= limit:
            return [Part(first, following, converted, "", len(body))]
        del body, converted
        return _encoded(target, decode_columns(batch, header), codec, limit)
    except (CorruptBatch, UnsupportedCodec) as error:
        return [Part(first, following, b"", error.message)]


def _transcoded(body: Buffer, target: BatchHeader, codec: int) -> bytearray | None:
    transcode = _transcode.to_native if target.magic == MAGIC else _transcode.to_kafka
    batch = transcode(body, target.record_count, target.last_offset_delta, HEADER_SIZE)
    if batch is None or len(batch) > MAX_DECOMPRESSED_BYTES:
        return None
    if codec != NONE:
        return with_body(target, memoryview(batch)[HEADER_SIZE:], codec, fast=True)
    seal(batch, target, NONE)
    return batch


def _encoded(target: BatchHeader, columns: Columns, codec: int, limit: int) -> list[Part]:
    """Halve the batch until each part fits or is a single record, so that an error covers only that record."""
    part = _encoded_whole(target, columns, codec, limit)
    if not part.error or target.record_count == 1:
        return [part]
    middle = target.record_count // 2
    return [
        *_encoded(*_slice(target, columns, 0, middle), codec, limit),
        *_encoded(*_slice(target, columns, middle, target.record_count), codec, limit),
    ]


def _encoded_whole(target: BatchHeader, columns: Columns, codec: int, limit: int) -> Part:
    span = target.base_offset, target.next_offset
    body: Buffer
    if target.magic != MAGIC:
        body = kafka_body.encode_body(columns)
    elif (most := max(map(len, filter(None, columns.headers or ())), default=0)) > MAX_HEADERS_PER_RECORD:
        return Part(*span, b"", f"a record has {most} headers; the limit is {MAX_HEADERS_PER_RECORD}")
    else:
        body = encode_body(columns.timestamps, columns.keys, columns.values, columns.headers, columns.offsets)
    if len(body) <= MAX_DECOMPRESSED_BYTES and len(batch := with_body(target, body, codec, fast=True)) <= limit:
        return Part(*span, batch, "", len(body))
    return Part(*span, b"", f"a record of {len(body)} bytes does not fit into a batch of {limit} bytes")


def _slice(header: BatchHeader, columns: Columns, start: int, end: int) -> tuple[BatchHeader, Columns]:
    offsets = columns.offsets or range(header.record_count)
    first = offsets[start] if start else 0
    last = offsets[end] - 1 if end < header.record_count else header.last_offset_delta
    sliced = header._replace(
        base_offset=header.base_offset + first,
        last_offset_delta=last - first,
        base_sequence=header.base_sequence if header.base_sequence < 0 else (header.base_sequence + first) % 2**31,
        record_count=end - start,
    )
    return sliced, Columns(
        columns.timestamps and columns.timestamps[start:end],
        columns.keys and columns.keys[start:end],
        columns.values[start:end],
        columns.headers and columns.headers[start:end],
        columns.offsets and array("i", [offset - first for offset in offsets[start:end]]),
    )
