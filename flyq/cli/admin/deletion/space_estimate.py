"""Predicts how much disk space a deletion of records frees on one broker (S7). No I/O."""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from flyq.model.disk_space import (
    LOW_SPACE_FRACTION,
    MIN_RECLAIM_BYTES,
    min_reclaim_bytes,
    resume_threshold,
    worth_trimming,
)
from flyq.model.limits import RAFT_DISK_MARGIN
from flyq.model.messages.broker import DescribeBrokerResponse
from flyq.model.messages.core import LogInfo, SegmentInfo
from flyq.model.units import format_size


class Cut(NamedTuple):
    """A partition's first offset after a deletion, and the new `retention.bytes` if that causes it."""

    start: int
    size_limit: int | None = None


class _Remainder(NamedTuple):
    """A segment that stays, although only `kept` of its bytes belong to live records."""

    log: LogInfo
    segment: SegmentInfo
    kept: int
    is_trimmed_if_room: bool

    @property
    def deleted(self) -> int:
        return self.segment.size - self.kept


def is_short_of_space(broker: DescribeBrokerResponse) -> bool:
    """Return whether the broker's disk is full or nearly full."""
    return broker.disk_full or 0 <= broker.disk_free < LOW_SPACE_FRACTION * broker.disk_total


def shortfall(broker: DescribeBrokerResponse, cuts: Sequence[tuple[LogInfo, Cut]]) -> Iterator[str]:
    """Yield a warning and a remedy, unless most of the deleted records' space is freed and writes can continue."""
    if not cuts or not all(log.segments for log, _ in cuts):  # a broker omits the segments from a large response
        return
    if not broker.disk_full and sum(log.size for log, _ in cuts) < MIN_RECLAIM_BYTES:
        return
    freed, remainders = _split(cuts, disk_full=broker.disk_full)
    reserve = max(0, broker.disk_reserve) if broker.disk_full else 0
    room = broker.disk_free + reserve - RAFT_DISK_MARGIN
    held = []
    for remainder in sorted(remainders, key=lambda it: it.kept):  # each trim makes room for the next
        if remainder.is_trimmed_if_room and remainder.kept <= room + freed:
            freed += remainder.deleted
        else:
            held.append(remainder)
    needed = resume_threshold(reserve) - broker.disk_free if broker.disk_full else 0
    if freed > sum(it.deleted for it in held) and freed >= needed:
        return
    amount = f"only about {format_size(freed)}" if freed else "no space"
    state = "full" if broker.disk_full else "nearly full"
    resumes = f"; writes resume once {format_size(needed)} are freed" if freed < needed else ""
    yield f"this is expected to free {amount} on broker {broker.broker_id}, whose disk is {state}{resumes}"
    if large := [it for it in held if it.segment.size >= min_reclaim_bytes(disk_full=broker.disk_full)]:
        yield from _remedy(next((it for it in large if it.is_trimmed_if_room), large[0]), room + freed)
    else:
        largest = max((log for log, _ in cuts), key=lambda log: log.size)
        yield (
            "delete more records or a topic, or enlarge the disk; retention.bytes applies to each partition, and the "
            f"largest of these, {largest.topic}-{largest.partition}, has {format_size(largest.size)}"
        )


def _split(cuts: Sequence[tuple[LogInfo, Cut]], *, disk_full: bool) -> tuple[int, list[_Remainder]]:
    """Return the size of the segments that are deleted whole, and the segments that stay with deleted records."""
    freed, remainders = 0, []
    for log, (start, limit) in cuts:
        for segment in log.segments:
            if start <= segment.base_offset or not segment.size:
                break
            if start >= segment.next_offset:
                if segment.sealed or segment.size >= min_reclaim_bytes(disk_full=disk_full):
                    freed += segment.size
                continue
            # The records deleted earlier may have been trimmed, so assume that the others occupy the whole segment.
            first = min(start, max(segment.base_offset, log.first_offset_on_disk))
            kept = segment.size * (segment.next_offset - start) // (segment.next_offset - first)
            if limit is not None:
                later = sum(it.size for it in log.segments if it.base_offset > segment.base_offset)
                kept = min(kept, max(0, limit - later))
            # Until the disk is full, retention.bytes may wait until it can delete a smaller segment whole.
            waits = limit is not None and not disk_full and segment.size <= limit
            trims = not waits and worth_trimming(segment.size, segment.size - kept, disk_full=disk_full)
            if kept < segment.size:
                remainders.append(_Remainder(log, segment, kept, trims))
    return freed, remainders


def _remedy(remainder: _Remainder, room: int) -> Iterator[str]:
    log, segment, kept, lacks_room = remainder
    name = f"{log.topic}-{log.partition}"
    if lacks_room:
        yield (
            f"{name} keeps about {format_size(kept)} of a segment, and a copy of that needs "
            f"{format_size(kept - room)} more room, from a deleted topic or a larger disk"
        )
    else:
        yield f"too little of a segment of {name} is deleted for the broker to rewrite it"
    if log.first_offset_on_disk > segment.base_offset:
        yield "that estimate may be too pessimistic, because part of the segment was deleted earlier"
    through = sum(it.size for it in log.segments if it.base_offset <= segment.base_offset)
    scope = "all records of the partition" if segment.next_offset >= log.log_end_offset else "that whole segment"
    yield (
        f"deleting {scope} would free {format_size(through)}: flyq admin partitions delete-records "
        f"{shlex.quote(log.topic)} -p {log.partition} --before {segment.next_offset}"
    )
