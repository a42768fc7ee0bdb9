"""Finds runs of consecutive batches in a buffer. Callers must work out for themselves why a run ended."""

from __future__ import annotations

import struct

from fastcrc.crc32 import iscsi as crc32c

from flyq.host import accelerator
from flyq.model.limits import MAX_BATCH_BYTES
from flyq.records.header import CRC_FROM, HEADER_SIZE, MAGIC, MAGIC_KAFKA, PREFIX_SIZE

MAX_OFFSET = 2**63 - 1

_unpack = struct.Struct(">qiibI2xi30xi").unpack_from


def python_scan_run(data: memoryview, offset: int, limit: int, epoch: int, check_crc: bool) -> tuple[int, int]:
    """Return the size in bytes of the run at the start of `data`, and the offset that follows its last batch.

    A run consists of whole batches with valid headers and leader epoch `epoch`. It starts at `offset`, has no gaps, and
    its offsets are below `limit`. It may be empty.
    """
    position, end = 0, len(data)
    while end - position >= HEADER_SIZE:
        base, length, leader_epoch, magic, crc, delta, count = _unpack(data, position)
        size = length + PREFIX_SIZE
        if base != offset or base < 0 or delta < 0 or count < 0 or base + delta >= limit or leader_epoch != epoch:
            break
        if (
            not HEADER_SIZE <= size <= MAX_BATCH_BYTES
            or size > end - position
            or (magic != MAGIC and magic != MAGIC_KAFKA)
        ):
            break
        if check_crc and crc32c(data[position + CRC_FROM : position + size]) != crc:
            break
        position += size
        offset += delta + 1
    return position, offset


if accelerator.ENABLED:
    from flyq.records import _decode

    scan_run = _decode.scan_run
else:
    scan_run = python_scan_run
