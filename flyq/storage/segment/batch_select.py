"""Selects and verifies the batches in a buffer that a read returns (S5). No I/O."""

from __future__ import annotations

from typing import NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from flyq.model.limits import MAX_BATCH_BYTES
from flyq.records.batch_scan import scan_run
from flyq.records.header import CRC_FROM, HEADER, HEADER_SIZE, MAGIC, MAGIC_KAFKA, PREFIX_SIZE
from flyq.storage.segment.epochs import UNKNOWN_EPOCH, LeaderEpochCache
from flyq.storage.segment.scan import BASE, CRC, DELTA, EPOCH, F_MAGIC, LENGTH, Damage, Fields

_unpack = HEADER.unpack_from


class Selection(NamedTuple):
    """`data[start:stop]` holds the complete batches of the offsets [start_offset, next_offset).

    If no batch was selected and `need` is positive, the caller must read at least `need` bytes from `start`, where the
    batch at `start_offset` begins, and try again. `need` is 0 if that batch extends beyond the offset limit.
    """

    start: int
    stop: int
    start_offset: int
    next_offset: int
    need: int


def select(
    data: memoryview, position: int, expected: int, offset: int, max_bytes: int, limit: int, epochs: LeaderEpochCache
) -> Selection:
    """Select and verify up to `max_bytes` of batches, but at least one, starting with the one that contains `offset`.

    `data` was read at the file position `position`, and its first batch must have the base offset `expected`, which is
    at most `offset`. Only batches entirely below the offset `limit` are selected. Raises `Damage` if an invalid batch
    is found before any was selected.
    """
    have, at, start, first = len(data), 0, -1, expected
    epoch, epoch_end = UNKNOWN_EPOCH, -1
    bad = ""
    while have - at >= HEADER_SIZE:
        fields = _unpack(data, at)
        size = fields[LENGTH] + PREFIX_SIZE
        following = expected + fields[DELTA] + 1
        if fields[BASE] != expected or not HEADER_SIZE <= size <= MAX_BATCH_BYTES or following <= expected:
            bad = f"invalid batch header (base offset {fields[BASE]}, {size} bytes)"
            break
        if following <= offset:
            at += size
            expected = following
            continue
        if following > limit:
            if start < 0:  # verify before returning nothing: a corrupt offset delta could also exceed the limit
                if at + size > have:
                    return Selection(at, at, expected, expected, size)
                bad = _misfit(data, at, size, fields, UNKNOWN_EPOCH)
            break
        if start < 0:
            start, first = at, expected
        elif at + size - start > max_bytes:
            break
        if at + size > have:
            if at == start:
                return Selection(at, at, expected, expected, size)
            break
        if expected >= epoch_end:
            epoch, epoch_end = epochs.span(expected)
        bad = _misfit(data, at, size, fields, epoch)
        if bad:
            break
        at += size
        expected = following
        if at < have and at - start < max_bytes and expected < limit:
            size, expected = scan_run(
                data[at : start + max_bytes], expected, min(limit, epoch_end), fields[EPOCH], True
            )
            at += size
    if at > start >= 0:
        return Selection(start, at, first, expected, 0)  # the next read reports any damage after these batches
    if bad:
        raise Damage(position + at, expected, bad)
    return Selection(at, at, expected, expected, HEADER_SIZE if have - at < HEADER_SIZE else 0)


def _misfit(data: memoryview, at: int, size: int, fields: Fields, epoch: int) -> str:
    """Return why a batch must not be served (S5), or "" if it is valid."""
    if crc32c(data[at + CRC_FROM : at + size]) != fields[CRC]:
        return "checksum mismatch"
    if fields[F_MAGIC] != MAGIC and fields[F_MAGIC] != MAGIC_KAFKA:
        return f"the batch has unknown format {fields[F_MAGIC]}"
    if fields[EPOCH] != epoch and epoch != UNKNOWN_EPOCH:
        return f"the batch has leader epoch {fields[EPOCH]}, but the epoch file has {epoch}"
    return ""
