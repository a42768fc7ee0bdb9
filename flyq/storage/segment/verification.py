"""Verifies a segment's batches (S5), and its indexes against those batches."""

from __future__ import annotations

from collections.abc import Callable

from flyq.model.limits import KIB
from flyq.storage.files.log_types import NO_TIMESTAMP
from flyq.storage.segment.epochs import UNKNOWN_EPOCH, LeaderEpochCache
from flyq.storage.segment.index_format import OFFSET_ENTRY, TIME_ENTRY
from flyq.storage.segment.scan import BASE_OFFSET, EPOCH, LAST_OFFSET_DELTA, MAX_TIMESTAMP, Damage, scan
from flyq.storage.segment.sealed_index import IndexDamaged
from flyq.storage.segment.segment import Segment, corrupt

PACE_INTERVAL_BYTES = 64 * KIB
"""The bytes read between calls of the throttling callback. The interval is small because verifying a MiB of tiny
batches holds the GIL for milliseconds."""


def verify(segment: Segment, epochs: LeaderEpochCache, pace: Callable[[int], None]) -> None:
    """Verify a segment's checksums, offset contiguity, end offset and leader epochs.

    `pace` is a throttling callback: it receives the number of bytes read since its last call, and may raise to cancel.
    Raises `Damage` and `OSError`.
    """
    expected, epoch, epoch_end, unpaced = segment.base_offset, UNKNOWN_EPOCH, -1, 0
    for position, fields, data in scan(segment.file(), 0, segment.size, expected):
        if fields[BASE_OFFSET] >= epoch_end:
            epoch, epoch_end = epochs.span(fields[BASE_OFFSET])
        if epoch not in (fields[EPOCH], UNKNOWN_EPOCH):
            raise Damage(
                position, expected, f"the batch has leader epoch {fields[EPOCH]}, but the epoch file has {epoch}"
            )
        expected = fields[BASE_OFFSET] + fields[LAST_OFFSET_DELTA] + 1
        unpaced += len(data)
        if unpaced >= PACE_INTERVAL_BYTES:
            pace(unpaced)
            unpaced = 0
    if expected != segment.next_offset:
        raise Damage(segment.size, expected, f"unexpected end of segment; expected end offset {segment.next_offset}")
    pace(unpaced)


def index_fault(segment: Segment) -> str:
    """Return a description of the fault in a segment's index, or "" if it is correct.

    Detects invalid files, entries that point to no batch, and time entries with too low a timestamp. Reads the whole
    segment, and ignores entries added during the check. Raises `OSError`, or `CorruptLog` if the log file is damaged.
    """
    try:
        offsets, times = segment.index.raw()
    except IndexDamaged as damaged:
        return str(damaged)
    entries = OFFSET_ENTRY.iter_unpack(offsets)
    time_entries = TIME_ENTRY.iter_unpack(times)
    relative, position = next(entries, (-1, -1))
    entry_timestamp, entry_relative = next(time_entries, (NO_TIMESTAMP, -1))
    newest = NO_TIMESTAMP
    try:
        for batch_position, fields, _ in scan(segment.file(), 0, segment.size, segment.base_offset):
            batch_relative = fields[BASE_OFFSET] - segment.base_offset
            if relative >= 0 and (
                relative < batch_relative
                or position < batch_position
                or (relative == batch_relative) != (position == batch_position)
            ):
                break
            if relative == batch_relative:
                relative, position = next(entries, (-1, -1))
            while 0 <= entry_relative <= batch_relative:
                if newest > entry_timestamp:
                    offset = segment.base_offset + entry_relative
                    return f"a record before offset {offset} is newer than its time index entry"
                entry_timestamp, entry_relative = next(time_entries, (NO_TIMESTAMP, -1))
            newest = max(newest, fields[MAX_TIMESTAMP])
    except Damage as damage:
        raise corrupt(segment, damage.offset, str(damage)) from None
    if relative >= 0:
        return (
            f"the offset index points to offset {segment.base_offset + relative}, byte {position}, where no batch "
            "begins"
        )
    if entry_relative >= 0:
        return f"the time index points to offset {segment.base_offset + entry_relative}, where no batch begins"
    return ""
