"""Verifies and summarizes runs of consecutive batches, so that callers decide once per run instead of once per batch.

Callers must work out for themselves why a run ended.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from flyq.host import accelerator
from flyq.host.filesystem import Buffer
from flyq.model.limits import MAX_BATCH_BYTES
from flyq.records.formats.kafka_compression import has_invalid_start
from flyq.records.header import CODEC_MASK, CRC_FROM, HEADER_SIZE, KAFKA_CODECS, MAGIC, MAGIC_KAFKA, PREFIX_SIZE

MAX_OFFSET: Final = 2**63 - 1

FLYQ_FORMAT: Final = 1 << MAGIC
KAFKA_FORMAT: Final = 1 << MAGIC_KAFKA
MISLABELED: Final = 1
"""A batch claims Kafka's format, but its body is not in it. The CRC does not cover the magic byte."""

_unpack = struct.Struct(">qiibIHi8xq14xi").unpack_from
_unpack_length_and_attributes = struct.Struct(">8xI9xH").unpack_from


class Run(NamedTuple):
    """A summary of consecutive batches.

    Attributes:
        size: Their size in bytes.
        next_offset: The offset after the last batch. For an empty run, it is the expected offset, or else 0.
        formats: The union of their flags `FLYQ_FORMAT`, `KAFKA_FORMAT` and `MISLABELED`.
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


def python_scan_run(
    data: Buffer,
    offset: int | None = None,
    limit: int = MAX_OFFSET,
    epoch: int | None = None,
    check_crc: bool = False,
    max_batches: int = MAX_OFFSET,
    stop_at: int = 0,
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
    position = batches = records = formats = union = 0
    next_offset, max_timestamp, end = offset or 0, -1, len(data)
    while end - position >= HEADER_SIZE and batches < max_batches:
        base, length, leader_epoch, magic, crc, attributes, delta, timestamp, count = _unpack(data, position)
        size = length + PREFIX_SIZE
        stop = position + size
        if base | delta | count < 0 or base + delta >= limit or not HEADER_SIZE <= size <= MAX_BATCH_BYTES:
            break
        if stop > end or (magic != MAGIC and magic != MAGIC_KAFKA) or attributes & stop_at:
            break
        if (offset is not None and base != next_offset) or (epoch is not None and leader_epoch != epoch):
            break
        if check_crc and crc32c(data[position + CRC_FROM : stop]) != crc:
            break
        if magic == MAGIC_KAFKA and count:
            codec, body = attributes & CODEC_MASK, position + HEADER_SIZE
            # The first byte clears an ordinary uncompressed batch, without the cost of a call.
            if (codec or body == stop or data[body] & 1) and has_invalid_start(
                KAFKA_CODECS[codec], memoryview(data)[body:stop]
            ):
                formats |= MISLABELED
        position, next_offset = stop, base + delta + 1
        batches += 1
        records += count
        formats |= 1 << magic
        union |= attributes
        if timestamp > max_timestamp:
            max_timestamp = timestamp
    return Run(position, next_offset, batches, records, formats, union, max_timestamp)


if accelerator.ENABLED:
    from flyq.records import _decode

    _decode.set_run_type(Run)
    scan_run = _decode.scan_run
else:
    scan_run = python_scan_run


def run_size(data: Buffer, stop_at: int) -> int:
    """Return the size of the verified batches in `data` that precede the first with an attribute bit of `stop_at`."""
    if accelerator.ENABLED:
        return scan_run(data, stop_at=stop_at).size
    return _skip(data, len(data), stop_at)[1]


def count_batches(data: Buffer, limit: int) -> int:
    """Count the verified batches in `data`, up to `limit`."""
    if accelerator.ENABLED:
        return scan_run(data, max_batches=limit).batches
    return _skip(data, limit, 0)[0]


def _skip(data: Buffer, limit: int, stop_at: int) -> tuple[int, int]:
    """Return the batch count and size of a run without validating it, in a quarter of `python_scan_run`'s time."""
    position, last = 0, len(data) - HEADER_SIZE
    for count in range(limit):
        if position > last:
            return count, position
        length, attributes = _unpack_length_and_attributes(data, position)
        if attributes & stop_at:
            return count, position
        position += length + PREFIX_SIZE
    return limit, position


def run_within(data: Buffer, max_bytes: int) -> Run:
    """Return the run of leading batches that fit into `max_bytes`, or else of the first batch."""
    run = scan_run(memoryview(data)[: max(max_bytes, 0)])
    return run if run.size else scan_run(data, max_batches=1)
