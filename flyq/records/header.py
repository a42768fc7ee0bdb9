"""The 61-byte batch header: big-endian, in the field order of Kafka's RecordBatch v2.

The CRC excludes `base_offset` and `leader_epoch`, so a leader can set them without reading the records (S1). As in
Kafka, `batch_length` counts the bytes that follow it: a batch has `batch_length + 12` bytes.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final, NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from flyq.host import raw
from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch
from flyq.model.limits import MAX_BATCH_BYTES

HEADER = struct.Struct(">qiibIhiqqqhii")
HEADER_SIZE: Final = 61
assert HEADER.size == HEADER_SIZE

_PREFIX = struct.Struct(">qi")
PREFIX_SIZE: Final = 12
"""The size of base_offset and batch_length, which are enough to find the end of a batch."""
_OFFSET = struct.Struct(">q")
_EPOCH = struct.Struct(">i")
_EPOCH_AT = 12
_PRODUCER = struct.Struct(">qhi")
_PRODUCER_AT = 43
_CRC_AT = 17
CRC_FROM = 21
"""The CRC covers everything from the attributes on."""

MAGIC: Final = 3
"""The magic byte of a batch whose body is in FlyQ's columnar CBOR format."""
MAGIC_KAFKA: Final = 2
"""The magic byte of a batch whose body is in Kafka's format, as written by Kafka clients."""
ALL_FORMATS = (MAGIC_KAFKA, MAGIC)

CODEC_MASK: Final = 0x07
KAFKA_CODECS = (0, 1, 4, 3, 2, 5, 6, 7)
"""Maps codec numbers between FlyQ's and Kafka's numbering, in either direction: zstd and snappy are swapped."""
TIMESTAMP_LOG_APPEND: Final = 1 << 3
TRANSACTIONAL: Final = 1 << 4
CONTROL: Final = 1 << 5
HOLE: Final = 1 << 8

NO_PRODUCER = -1

# Compiled, these are faster to reach.
_HEADER_SIZE, _PREFIX_SIZE, _CRC_FROM = HEADER_SIZE, PREFIX_SIZE, CRC_FROM
_new_tuple, _unpack_header = tuple.__new__, HEADER.unpack_from


class BatchHeader(NamedTuple):
    """The header fields in wire order. Timestamps are milliseconds since the Unix epoch."""

    base_offset: int
    batch_length: int
    leader_epoch: int
    magic: int
    crc: int
    attributes: int
    last_offset_delta: int
    base_timestamp: int
    max_timestamp: int
    producer_id: int
    producer_epoch: int
    base_sequence: int
    record_count: int

    @property
    def size(self) -> int:
        """The size of the whole batch in bytes."""
        return self.batch_length + PREFIX_SIZE

    @property
    def last_offset(self) -> int:
        """Offset of the last record (inclusive)."""
        return self.base_offset + self.last_offset_delta

    @property
    def next_offset(self) -> int:
        """The base offset of the next batch."""
        return self.base_offset + self.last_offset_delta + 1

    @property
    def codec(self) -> int:
        """The compression codec in FlyQ's numbering, whatever the format; 0 = none."""
        number = self.attributes & CODEC_MASK
        return KAFKA_CODECS[number] if self.magic == MAGIC_KAFKA else number

    @property
    def is_hole(self) -> bool:
        """Whether the batch is a placeholder for offsets whose records compaction removed."""
        return bool(self.attributes & HOLE)


def parse_header(data: Buffer, position: int = 0) -> BatchHeader:
    """Parse the header at `position`. Raises `CorruptBatch` if it is incomplete."""
    try:
        return _new_tuple(BatchHeader, _unpack_header(data, position))  # faster than `_make`
    except struct.error:
        raise CorruptBatch(
            f"a batch header needs {HEADER_SIZE} bytes, but only {max(len(data) - position, 0)} are available"
        ) from None


def claimed_size(data: Buffer, position: int) -> int:
    """Return the size that the batch at `position` declares in its first `PREFIX_SIZE` bytes, without validating it."""
    return int(_PREFIX.unpack_from(data, position)[1]) + PREFIX_SIZE


def stamp(data: bytearray | memoryview, position: int, base_offset: int, leader_epoch: int) -> None:
    """Write the base offset and leader epoch, which the leader assigns (L2), in place."""
    _OFFSET.pack_into(data, position, base_offset)
    _EPOCH.pack_into(data, position + _EPOCH_AT, leader_epoch)


def stamp_producer(batch: bytearray | memoryview, producer_id: int, epoch: int, base_sequence: int) -> None:
    """Write the producer fields (P1) into `batch`, which must be exactly one batch, and update its CRC."""
    _PRODUCER.pack_into(batch, _PRODUCER_AT, producer_id, epoch, base_sequence)
    batch[_CRC_AT:CRC_FROM] = crc32c(memoryview(batch)[CRC_FROM:]).to_bytes(4, "big")


def seal(batch: bytearray | memoryview, header: BatchHeader, codec: int) -> None:
    """Write `header` into the start of one whole batch, with `codec` and the batch's actual length and CRC."""
    attributes = header.attributes & ~CODEC_MASK | (KAFKA_CODECS[codec] if header.magic == MAGIC_KAFKA else codec)
    HEADER.pack_into(batch, 0, header.base_offset, len(batch) - PREFIX_SIZE, *header[2:5], attributes, *header[6:])
    batch[_CRC_AT:CRC_FROM] = crc32c(memoryview(batch)[CRC_FROM:]).to_bytes(4, "big")


def computed_crc(data: Buffer, position: int, size: int) -> int:
    """Compute the CRC-32C of the batch that starts at `position` and has `size` bytes."""
    return crc32c(memoryview(data)[position + CRC_FROM : position + size])


def check_bounds(header: BatchHeader, limit: int = MAX_BATCH_BYTES) -> None:
    """Raise `CorruptBatch` for an impossible length, offset or count. Call this before relying on those fields."""
    if header.batch_length < HEADER_SIZE - PREFIX_SIZE or header.size > limit:
        raise CorruptBatch(
            f"batch at offset {header.base_offset} declares {header.size} bytes; the valid range is {HEADER_SIZE} to "
            f"{limit}",
            {"offset": header.base_offset},
        )
    if header.last_offset_delta < 0 or header.base_offset < 0 or header.record_count < 0:
        raise CorruptBatch(f"batch at offset {header.base_offset} has a negative offset or count")


def check_batch(data: Buffer, position: raw.i64, available: raw.i64, *, limit: int = MAX_BATCH_BYTES) -> BatchHeader:
    """Check the bounds, magic and CRC of the batch at `position`, and return its header. Raises `CorruptBatch`.

    `available` is the number of bytes present from `position` on.
    """
    view = memoryview(data)
    available = min(available, len(view) - position) if 0 <= position <= len(view) else 0
    if available < _HEADER_SIZE:
        raise CorruptBatch(f"a batch header needs {HEADER_SIZE} bytes, but only {available} are available")
    batch: raw.Bytes = raw.bytes_of(view)
    header = _new_tuple(BatchHeader, _unpack_header(view, position))
    size: raw.i64 = raw.i32_at(batch, position + 8) + _PREFIX_SIZE
    if not _HEADER_SIZE <= size <= limit or (batch[position] | batch[position + 23] | batch[position + 57]) & 0x80:
        check_bounds(header, limit)
    if not _HEADER_SIZE <= size <= available:
        raise CorruptBatch(
            f"batch at offset {header.base_offset} declares {size} bytes, but only {available} are available",
            {"offset": header.base_offset},
        )
    if batch[position + 16] not in ALL_FORMATS:
        raise CorruptBatch(f"batch at offset {header.base_offset} has unknown format {header.magic}")
    if raw.crc32c_at(batch, position + _CRC_FROM, size - _CRC_FROM) != raw.u32_at(batch, position + _CRC_FROM - 4):
        raise CorruptBatch(
            f"checksum mismatch in the batch at offsets {header.base_offset} to {header.last_offset}",
            {"offset": header.base_offset, "last_offset": header.last_offset},
        )
    return header


def iter_headers(data: Buffer, start: int = 0, end: int | None = None) -> Iterator[tuple[int, BatchHeader]]:
    """Yield the (position, header) of each batch in `data[start:end]`, ignoring an incomplete last one.

    Checks bounds but not CRCs. Raises `CorruptBatch`.
    """
    stop = len(data) if end is None else end
    while stop - start >= HEADER_SIZE:
        header = parse_header(data, start)
        size = header.batch_length + PREFIX_SIZE
        # Calling `check_bounds` for every batch would take a third of this loop's time.
        if not HEADER_SIZE <= size <= MAX_BATCH_BYTES or (
            header.base_offset | header.last_offset_delta | header.record_count < 0
        ):
            check_bounds(header)
        if start + size > stop:
            return
        yield start, header
        start += size
