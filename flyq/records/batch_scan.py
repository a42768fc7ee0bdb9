"""Verifies and summarizes runs of consecutive batches, so that callers decide once per run instead of once per batch.

Callers must work out for themselves why a run ended.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from flyq.host import raw
from flyq.host.filesystem import Buffer
from flyq.model.limits import MAX_BATCH_BYTES
from flyq.records.header import MAGIC, MAGIC_KAFKA

MAX_OFFSET: Final = 2**63 - 1

FLYQ_FORMAT: Final = 1 << MAGIC
KAFKA_FORMAT: Final = 1 << MAGIC_KAFKA
MISLABELED: Final = 1
"""A batch claims Kafka's format, but its body is not in it. The CRC does not cover the magic byte."""
BLOCK_CHECKSUMS: Final = 2
"""A batch in Kafka's format is an lz4 frame with independent blocks that have checksums."""

_MAX_BATCH_BYTES, _MAX_OFFSET, _new_tuple = MAX_BATCH_BYTES, MAX_OFFSET, tuple.__new__
_MISLABELED, _BLOCK_CHECKSUMS = MISLABELED, BLOCK_CHECKSUMS
_UNCOMPRESSED, _GZIP, _SNAPPY, _LZ4, _ZSTD = range(5)  # in Kafka's numbering


class Run(NamedTuple):
    """A summary of consecutive batches.

    Attributes:
        size: Their size in bytes.
        next_offset: The offset after the last batch. For an empty run, it is the expected offset, or else 0.
        formats: The union of their flags `FLYQ_FORMAT`, `KAFKA_FORMAT`, `MISLABELED` and `BLOCK_CHECKSUMS`.
        attributes: The union of their attribute bits.
        max_timestamp: Their largest timestamp, but at least -1.
    """

    size: int
    next_offset: int
    batches: int
    records: int
    formats: int
    attributes: int
    max_timestamp: int


class BatchCursor:
    """Reads the headers of consecutive batches. The caller advances `at`. `header.py` has the layout.

    After a successful `read`, the `size` bytes from `at` on are within `data`. `delta` is the last offset delta,
    `timestamp` the base timestamp, and `codec` is in the numbering of the batch's format.
    """

    def __init__(self, data: Buffer) -> None:
        self.view = memoryview(data)
        self.data = raw.bytes_of(self.view)
        self.at, self.end = 0, len(self.view)

    def read(self) -> raw.Flag:
        """Return whether a whole batch with a valid header starts at `at`."""
        data: raw.Bytes = self.data
        at: raw.i64 = self.at
        if self.end - at < 61:
            return False
        self.offset, self.size = raw.i64_at(data, at), raw.u32_at(data, at + 8) + 12
        self.epoch, self.magic = raw.i32_at(data, at + 12), data[at + 16]
        self.attributes, self.codec = data[at + 21] << 8 | data[at + 22], data[at + 22] & 7
        self.delta, self.timestamp = raw.i32_at(data, at + 23), raw.i64_at(data, at + 27)
        self.count, self.body_size = raw.i32_at(data, at + 57), self.size - 61
        if self.offset | self.delta | self.count | self.body_size < 0 or self.delta >= _MAX_OFFSET - self.offset:
            return False
        self.next_offset = self.offset + self.delta + 1
        return 2 <= self.magic <= 3 and self.size <= _MAX_BATCH_BYTES and self.size <= self.end - at

    def crc_matches(self) -> raw.Flag:
        return raw.crc32c_at(self.data, self.at + 21, self.size - 21) == raw.u32_at(self.data, self.at + 17)

    def is_mislabeled(self) -> raw.Flag:
        """Whether the batch claims Kafka's format, but no Kafka body with its codec starts like its own."""
        if self.magic != 2 or not self.count:
            return False
        if self.codec == _UNCOMPRESSED:
            return not self.body_size or self.data[self.at + 61] & 1 != 0  # the first record has a negative length
        if self.codec == _SNAPPY:
            # Raw snappy has no signature. In FlyQ's format its codec bits mean zstd, which follows a size prefix.
            return self._has_frame(4, 0x28B52F, 0xFD)
        if self.codec > _ZSTD or self._three_bytes(1) == 0x2A4D18:  # a frame that lz4 and zstd decoders skip
            return False
        if self.codec == _GZIP:
            return self._three_bytes(0) != 0x1F8B08
        return not (self._has_frame(0, 0x04224D, 0x18) if self.codec == _LZ4 else self._has_frame(0, 0x28B52F, 0xFD))

    def has_block_checksums(self) -> raw.Flag:
        """See `BLOCK_CHECKSUMS`."""
        if self.codec != _LZ4 or self.magic != 2 or self.body_size < 5:
            return False
        return self._has_frame(0, 0x04224D, 0x18) and self.data[self.at + 65] & 0x30 == 0x30

    def _three_bytes(self, at: raw.i64) -> raw.i64:
        """Return three bytes of the body as a number, or -1 if it is too short."""
        return raw.i32_at(self.data, self.at + 60 + at) & 0xFFFFFF if at + 3 <= self.body_size else -1

    def _has_frame(self, at: raw.i64, start: raw.i64, fourth: raw.i64) -> raw.Flag:
        return at + 4 <= self.body_size and self._three_bytes(at) == start and self.data[self.at + 64 + at] == fourth


def scan_run(
    data: Buffer,
    offset: int | None = None,
    limit: raw.i64 = MAX_OFFSET,
    epoch: int | None = None,
    check_crc: raw.Flag = False,
    max_batches: raw.i64 = MAX_OFFSET,
    stop_at: raw.i64 = 0,
) -> Run:
    """Summarize the whole batches with valid headers at the start of `data`. The run may be empty.

    Args:
        offset: If given, the run starts at this offset and has no gaps.
        limit: All offsets of the run are below this one.
        epoch: If given, all batches have this leader epoch.
        check_crc: Whether a wrong checksum ends the run.
        max_batches: The most batches in the run.
        stop_at: The run ends before a batch that has any of these attribute bits.
    """
    batch: BatchCursor = BatchCursor(data)
    next_offset: raw.i64 = offset or 0
    leader_epoch: raw.i64 = epoch or 0
    max_timestamp: raw.i64 = -1
    batches: raw.i64 = 0
    records: raw.i64 = 0
    formats: raw.i64 = 0
    attributes: raw.i64 = 0
    while batches < max_batches and batch.read() and batch.next_offset <= limit and not batch.attributes & stop_at:
        if (offset is not None and batch.offset != next_offset) or (epoch is not None and batch.epoch != leader_epoch):
            break
        if check_crc and not batch.crc_matches():
            break
        formats |= 1 << batch.magic | (_MISLABELED if batch.is_mislabeled() else 0)
        formats |= _BLOCK_CHECKSUMS if batch.has_block_checksums() else 0
        attributes |= batch.attributes
        max_timestamp = max(max_timestamp, raw.i64_at(batch.data, batch.at + 35))
        batches += 1
        records += batch.count
        next_offset = batch.next_offset
        batch.at += batch.size
    return _new_tuple(Run, (batch.at, next_offset, batches, records, formats, attributes, max_timestamp))


def run_size(data: Buffer, stop_at: int) -> int:
    """Return the size of the verified batches in `data` that precede the first with an attribute bit of `stop_at`."""
    return scan_run(data, stop_at=stop_at).size


def count_batches(data: Buffer, limit: int) -> int:
    """Count the verified batches in `data`, up to `limit`."""
    return scan_run(data, max_batches=limit).batches


def formats_in(data: Buffer) -> int:
    """Return `Run.formats` for the verified batches in `data`."""
    return scan_run(data).formats


def without_empty_batches(data: Buffer) -> Buffer:
    """Return the verified batches in `data` that have records. The result is `data` itself if all of them do."""
    batch: BatchCursor = BatchCursor(data)
    pieces: list[Buffer] = []
    copied: raw.i64 = 0
    while batch.read():
        if not batch.count:
            if batch.at > copied:
                pieces.append(batch.view[copied : batch.at])
            copied = batch.at + batch.size
        batch.at += batch.size
    if not copied:
        return data
    pieces.append(batch.view[copied:])
    return b"".join(pieces)


def run_within(data: Buffer, max_bytes: int) -> Run:
    """Return the run of leading batches that fit into `max_bytes`, or else of the first batch."""
    run = scan_run(memoryview(data)[: max(max_bytes, 0)])
    return run if run.size else scan_run(data, max_batches=1)
