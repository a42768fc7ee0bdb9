"""Removes the block checksums from lz4 batches in Kafka's format, without decompressing them.

Kafka never writes them, and the lz4 library of kafka-go rejects them. FlyQ 0.11.0 stored them, and aiokafka sends them.
A batch's CRC covers the same bytes.
"""

from __future__ import annotations

from flyq.host import raw
from flyq.host.filesystem import Buffer
from flyq.records.batch_scan import BLOCK_CHECKSUMS, BatchCursor, formats_in
from flyq.records.header import CRC_FROM, HEADER_SIZE, PREFIX_SIZE

_HEADER_SIZE, _PREFIX_SIZE, _CRC_FROM = HEADER_SIZE, PREFIX_SIZE, CRC_FROM
_FRAME_HEADER_SIZE = 7  # the magic number, flags, block size and their checksum
_PLAIN_FLAGS = 0x60  # version 1 and independent blocks
_BLOCK_CHECKSUMS, _CONTENT_SIZE, _CONTENT_CHECKSUM = 0x10, 0x08, 0x04
_HEADER_CHECKSUMS = {0x40: 0x82, 0x50: 0xFB, 0x60: 0x51, 0x70: 0x73}
"""The checksum of `_PLAIN_FLAGS` with each block size."""


def without_block_checksums(data: Buffer) -> Buffer:
    """Return the CRC-verified batches in `data` with plain lz4 frames, or `data` itself if none has block checksums.

    A body is unchanged unless it is exactly one frame without a dictionary.
    """
    if not formats_in(data) & BLOCK_CHECKSUMS:
        return data
    batch: BatchCursor = BatchCursor(data)
    result: bytearray = raw.new_buffer(batch.end)
    out: raw.Output = raw.output_of(result)
    written: raw.i64 = 0
    while batch.read():
        end: raw.i64 = _put_frame(out, written + _HEADER_SIZE, batch) if batch.has_block_checksums() else -1
        if end < 0:
            raw.copy(out, written, batch.data, batch.at, batch.size)
            end = written + batch.size
        else:
            raw.copy(out, written, batch.data, batch.at, _HEADER_SIZE)
            raw.set_i32(out, written + 8, end - written - _PREFIX_SIZE)
            raw.set_i32(out, written + 17, raw.crc32c_at(out, written + _CRC_FROM, end - written - _CRC_FROM))
        written = end
        batch.at += batch.size
    return memoryview(result)[:written]


def _put_frame(out: raw.Output, to: raw.i64, batch: BatchCursor) -> raw.i64:
    """Write the batch's frame without its optional fields. Return its end, or -1. `out` has room for the whole body."""
    data: raw.Bytes = batch.data
    at: raw.i64 = batch.at + _HEADER_SIZE
    if batch.body_size < _FRAME_HEADER_SIZE:
        return -1
    flags: raw.i64 = data[at + 4]
    checksum: raw.i64 = _HEADER_CHECKSUMS.get(data[at + 5], -1)
    if checksum < 0 or flags & ~(_CONTENT_SIZE | _CONTENT_CHECKSUM) != _PLAIN_FLAGS | _BLOCK_CHECKSUMS:
        return -1
    raw.copy(out, to, data, at, _FRAME_HEADER_SIZE)
    out[to + 4], out[to + 6] = _PLAIN_FLAGS, checksum
    to += _FRAME_HEADER_SIZE
    at += _FRAME_HEADER_SIZE + (8 if flags & _CONTENT_SIZE else 0)
    end_mark: raw.i64 = batch.at + batch.size - (8 if flags & _CONTENT_CHECKSUM else 4)
    while at < end_mark:
        size: raw.i64 = 4 + (raw.little_i32_at(data, at) & 0x7FFFFFFF)  # the top bit marks an uncompressed block
        if size == 4 or at + size > end_mark:
            return -1
        raw.copy(out, to, data, at, size)
        to += size
        at += size + 4
    if at != end_mark or raw.little_i32_at(data, at):
        return -1
    raw.set_i32(out, to, 0)
    return to + 4
