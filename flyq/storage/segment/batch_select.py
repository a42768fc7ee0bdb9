"""Selects and verifies the batches to serve from a buffer that was read from a segment file (S5). No I/O."""

from __future__ import annotations

from typing import NamedTuple

from fastcrc.crc32 import iscsi as crc32c

from flyq.model.limits import MAX_BATCH_BYTES, MAX_READ_BATCHES
from flyq.records.batch_scan import scan_run
from flyq.records.header import CRC_FROM, HEADER, HEADER_SIZE, MAGIC, MAGIC_KAFKA, PREFIX_SIZE
from flyq.storage.segment.epochs import UNKNOWN_EPOCH, LeaderEpochCache
from flyq.storage.segment.scan import BASE_OFFSET, CRC, EPOCH, F_MAGIC, LAST_OFFSET_DELTA, LENGTH, Damage, Fields

_unpack = HEADER.unpack_from


class Selection(NamedTuple):
    """`data[start:stop]` holds the complete batches of the offsets [start_offset, next_offset).

    If no batch was selected and `needed_bytes` is positive, the caller must read at least that many bytes from
    `start`, where the batch at `start_offset` begins, and try again. `needed_bytes` is 0 if that batch extends beyond
    the `limit` offset given to `select`. `capped` means that `MAX_READ_BATCHES` ended the selection, or the search for
    its first batch.
    """

    start: int
    stop: int
    start_offset: int
    next_offset: int
    needed_bytes: int
    capped: bool = False


def select(
    data: memoryview, position: int, expected: int, offset: int, max_bytes: int, limit: int, epochs: LeaderEpochCache
) -> Selection:
    """Select and verify up to `max_bytes` of batches, but at least one, starting with the one that contains `offset`.

    `data` was read at the file position `position`, and its first batch must have the base offset `expected`, which is
    at most `offset`. Only batches entirely below the offset `limit` are selected. Raises `Damage` if an invalid batch
    is found before any was selected. At most `MAX_READ_BATCHES` are skipped, and as many selected.
    """
    available, cursor, start, first = len(data), 0, -1, expected
    epoch, epoch_end = UNKNOWN_EPOCH, -1
    problem, skipped, selected = "", 0, 0
    while available - cursor >= HEADER_SIZE and selected < MAX_READ_BATCHES:
        fields = _unpack(data, cursor)
        size = fields[LENGTH] + PREFIX_SIZE
        next_offset = expected + fields[LAST_OFFSET_DELTA] + 1
        if fields[BASE_OFFSET] != expected or not HEADER_SIZE <= size <= MAX_BATCH_BYTES or next_offset <= expected:
            problem = f"invalid batch header (base offset {fields[BASE_OFFSET]}, {size} bytes)"
            break
        if next_offset <= offset:
            if (skipped := skipped + 1) > MAX_READ_BATCHES:
                return Selection(cursor, cursor, expected, expected, HEADER_SIZE, True)
            cursor += size
            expected = next_offset
            continue
        if next_offset > limit:
            # If nothing is selected yet, verify this batch: a corrupt offset delta may be why it ends beyond `limit`.
            if start < 0:
                if cursor + size > available:
                    return Selection(cursor, cursor, expected, expected, size)
                problem = _validate_batch(data, cursor, size, fields, UNKNOWN_EPOCH)
            break
        if start < 0:
            start, first = cursor, expected
        elif cursor + size - start > max_bytes:
            break
        if cursor + size > available:
            if cursor == start:
                return Selection(cursor, cursor, expected, expected, size)
            break
        if expected >= epoch_end:
            epoch, epoch_end = epochs.span(expected)
        problem = _validate_batch(data, cursor, size, fields, epoch)
        if problem:
            break
        cursor += size
        selected += 1
        expected = next_offset
        if cursor < available and cursor - start < max_bytes and expected < limit:
            # Fast path: verify the following batches of the same leader epoch in one call, checksums included.
            following = data[cursor : start + max_bytes]
            run = scan_run(following, expected, min(limit, epoch_end), fields[EPOCH], True, MAX_READ_BATCHES - selected)
            cursor += run.size
            selected += run.batches
            expected = run.next_offset
    if cursor > start >= 0:
        capped = selected == MAX_READ_BATCHES and expected < limit and cursor - start < max_bytes
        return Selection(start, cursor, first, expected, 0, capped)  # the next read reports any later damage
    if problem:
        raise Damage(position + cursor, expected, problem)
    return Selection(cursor, cursor, expected, expected, HEADER_SIZE if available - cursor < HEADER_SIZE else 0)


def _validate_batch(data: memoryview, cursor: int, size: int, fields: Fields, epoch: int) -> str:
    """Return why a batch must not be served (S5), or "" if it is valid."""
    if crc32c(data[cursor + CRC_FROM : cursor + size]) != fields[CRC]:
        return "checksum mismatch"
    if fields[F_MAGIC] != MAGIC and fields[F_MAGIC] != MAGIC_KAFKA:
        return f"the batch has unknown format {fields[F_MAGIC]}"
    if fields[EPOCH] != epoch and epoch != UNKNOWN_EPOCH:
        return f"the batch has leader epoch {fields[EPOCH]}, but the epoch file has {epoch}"
    return ""
