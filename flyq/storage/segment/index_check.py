"""Does an index say the truth about its segment? Of any strategy: what it says is compared with the batches."""

from __future__ import annotations

from flyq.storage.files.log_types import NO_TIMESTAMP
from flyq.storage.segment.index_format import OFFSET_ENTRY, TIME_ENTRY
from flyq.storage.segment.scan import BASE, MAX_TIMESTAMP, Damage, scan
from flyq.storage.segment.sealed_index import IndexDamaged
from flyq.storage.segment.segment import Segment, corrupt


def index_fault(segment: Segment) -> str:
    """What is wrong with the index of a segment, "" = nothing: its files do not verify, an offset entry names no batch,
    or a time entry promises too much. Reads the whole segment; one that grows is checked as far as its index went when
    this began. Raises `CorruptLog` when the log itself is damaged, `OSError`."""
    try:
        offsets, times = segment.index.raw()
    except IndexDamaged as damaged:
        return str(damaged)
    entries = OFFSET_ENTRY.iter_unpack(offsets)
    timed = TIME_ENTRY.iter_unpack(times)
    relative, position = next(entries, (-1, -1))
    promised, before = next(timed, (NO_TIMESTAMP, -1))
    newest = NO_TIMESTAMP
    try:
        for at, fields, _ in scan(segment.file(), 0, segment.size, segment.base_offset):
            here = fields[BASE] - segment.base_offset
            if relative >= 0 and (relative < here or position < at or (relative == here) != (position == at)):
                break
            if relative == here:
                relative, position = next(entries, (-1, -1))
            while 0 <= before <= here:
                if newest > promised:
                    return f"a record before offset {segment.base_offset + before} is newer than it says"
                promised, before = next(timed, (NO_TIMESTAMP, -1))
            newest = max(newest, fields[MAX_TIMESTAMP])
    except Damage as damage:
        raise corrupt(segment, damage.offset, str(damage)) from None
    if relative >= 0:
        return f"no batch begins at offset {segment.base_offset + relative}, byte {position}, as it says"
    if before >= 0:
        return f"no batch begins at offset {segment.base_offset + before}, for which it has a time"
    return ""
