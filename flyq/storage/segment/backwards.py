"""Iterates over a segment's batches in reverse, in bounded memory.

Batches can only be parsed forward. The file is therefore processed in ranges that start at index entries, last range
first. A large range is scanned forward to find batch boundaries, and then read in chunks, last chunk first.
"""

from __future__ import annotations

from collections.abc import Iterator

from flyq.storage.segment.epochs import UNKNOWN_EPOCH, LeaderEpochCache
from flyq.storage.segment.scan import BASE_OFFSET, EPOCH, LAST_OFFSET_DELTA, Damage, Fields, scan
from flyq.storage.segment.segment import Segment


def backwards(
    segment: Segment, end_offset: int, start_offset: int, chunk: int, epochs: LeaderEpochCache
) -> Iterator[tuple[memoryview, Fields]]:
    """Yield the batches that start below `end_offset`, newest first, down to the one that contains `start_offset`.

    `chunk` is the approximate number of bytes to read at a time. Raises `Damage` (an invalid batch), `CorruptLog` or
    `OSError`.
    """
    file = segment.file()
    stop = segment.size
    if end_offset < segment.next_offset:
        scan_start = segment.locate(end_offset)
        stop = scan_start.next_position or segment.size
    while stop > 0:
        scan_start = segment.locate_position(max(stop - chunk, 0))
        ranges = _split_range(
            segment, scan_start.position, segment.base_offset + scan_start.relative, stop, end_offset, chunk
        )
        for start, offset, end in reversed(ranges):
            batches = [(fields, data) for _, fields, data in scan(file, start, end, offset)]
            for fields, data in reversed(batches):
                if fields[BASE_OFFSET] >= end_offset:
                    continue
                if fields[BASE_OFFSET] + fields[LAST_OFFSET_DELTA] < start_offset:
                    return
                _check_epoch(fields, epochs)
                yield data, fields
        stop = scan_start.position


def _split_range(
    segment: Segment, position: int, offset: int, stop: int, end_offset: int, chunk: int
) -> list[tuple[int, int, int]]:
    """Split `[position, stop)` into pieces of about `chunk` bytes, as (position, base offset, end position)."""
    if stop - position <= 2 * chunk:
        return [(position, offset, stop)]
    ranges: list[tuple[int, int, int]] = []
    start, first = position, offset
    for batch_position, fields, data in scan(segment.file(), position, stop, offset, verify=False, chunk=chunk):
        if fields[BASE_OFFSET] >= end_offset:
            stop = batch_position
            break
        if batch_position + len(data) - start > chunk and batch_position > start:
            ranges.append((start, first, batch_position))
            start, first = batch_position, fields[BASE_OFFSET]
    if stop > start:
        ranges.append((start, first, stop))
    return ranges


def _check_epoch(fields: Fields, epochs: LeaderEpochCache) -> None:
    expected = epochs.epoch_at(fields[BASE_OFFSET])
    if expected not in (fields[EPOCH], UNKNOWN_EPOCH):
        raise Damage(
            0, fields[BASE_OFFSET], f"the batch has leader epoch {fields[EPOCH]}, but the epoch file has {expected}"
        )
