"""Restores an active segment's in-memory state from its file, for recovery and truncation."""

from __future__ import annotations

from flyq.host.filesystem import File
from flyq.records.header import PREFIX_SIZE
from flyq.storage.segment.active_index import ActiveIndex
from flyq.storage.segment.epochs import NO_END, LeaderEpochCache, epoch_check
from flyq.storage.segment.index_format import MAX_RELATIVE
from flyq.storage.segment.scan import BASE_OFFSET, LENGTH, MAX_TIMESTAMP, Damage, scan_runs
from flyq.storage.segment.segment import Segment


def restore_from_file(
    segment: Segment,
    file: File,
    file_size: int,
    *,
    verify: bool,
    below: int = NO_END,
    epochs: LeaderEpochCache | None = None,
) -> Damage | None:
    """Restore an active segment's size, next offset, largest timestamp and missing index entries.

    The scan starts at the last index entry. It stops at the end of the file, before the batch that contains the offset
    `below`, or at damage, which is returned. A batch whose leader epoch contradicts `epochs` is damage too.
    """
    index = segment.index
    scan_start = index.locate(MAX_RELATIVE)  # the last index entry
    assert isinstance(index, ActiveIndex)
    indexed = index.entries > 0  # the first scanned batch already has an entry
    segment.max_timestamp = index.newest_time_below(scan_start.relative)
    segment.size, segment.next_offset = scan_start.position, segment.base_offset + scan_start.relative
    check = None if epochs is None else epoch_check(epochs)

    def limit_at(offset: int) -> int:
        return below if epochs is None else min(below, epochs.span(offset)[1])

    runs = scan_runs(file, segment.size, file_size, segment.next_offset, verify=verify, limit_at=limit_at)
    try:
        for position, first, run, data in runs:
            if run.next_offset > below:
                break
            if check is not None and (reason := check(first)):
                raise Damage(position, first[BASE_OFFSET], reason)
            skipped = 0
            if indexed:
                segment.max_timestamp = max(segment.max_timestamp, first[MAX_TIMESTAMP])
                skipped, indexed = first[LENGTH] + PREFIX_SIZE, False
            segment.index_run(position + skipped, data[skipped:])
            segment.grow(run.size, run.next_offset)
    except Damage as damage:
        return damage
    finally:
        index.drop_from(segment.size)  # the scan may have stopped before the batch of the last index entry
    return None
