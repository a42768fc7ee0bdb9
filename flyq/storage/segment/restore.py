"""Restores an active segment's in-memory state from its file, for recovery and truncation."""

from __future__ import annotations

from collections.abc import Callable

from flyq.host.filesystem import File
from flyq.storage.segment.active_index import ActiveIndex
from flyq.storage.segment.epochs import NO_END
from flyq.storage.segment.index_format import MAX_RELATIVE
from flyq.storage.segment.scan import BASE_OFFSET, LAST_OFFSET_DELTA, MAX_TIMESTAMP, Damage, Fields, scan
from flyq.storage.segment.segment import Segment


def restore_from_file(
    segment: Segment,
    file: File,
    file_size: int,
    *,
    verify: bool,
    below: int = NO_END,
    check: Callable[[Fields], str] | None = None,
) -> Damage | None:
    """Restore an active segment's size, next offset, largest timestamp and missing index entries.

    The scan starts at the last index entry. It stops at the end of the file, before the batch that contains the offset
    `below`, or at damage, which is returned. `check` returns the reason why a batch is invalid, or "".
    """
    index = segment.index
    scan_start = index.locate(MAX_RELATIVE)  # the last index entry
    assert isinstance(index, ActiveIndex)
    indexed = index.entries > 0  # the first scanned batch already has an entry
    segment.max_timestamp = index.newest_time_below(scan_start.relative)
    segment.size, segment.next_offset = scan_start.position, segment.base_offset + scan_start.relative
    try:
        for position, fields, data in scan(file, segment.size, file_size, segment.next_offset, verify=verify):
            next_offset = fields[BASE_OFFSET] + fields[LAST_OFFSET_DELTA] + 1
            if next_offset > below:
                break
            if check is not None and (reason := check(fields)):
                raise Damage(position, fields[BASE_OFFSET], reason)
            if not indexed:
                segment.index_batch(position, fields[BASE_OFFSET], fields[MAX_TIMESTAMP])
            elif fields[MAX_TIMESTAMP] > segment.max_timestamp:
                segment.max_timestamp = fields[MAX_TIMESTAMP]
            indexed = False
            segment.size, segment.next_offset = position + len(data), next_offset
    except Damage as damage:
        return damage
    finally:
        index.drop_from(segment.size)  # the scan may have stopped before the batch of the last index entry
    return None
