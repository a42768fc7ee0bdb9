"""What a follower's log holds already of pushed batches, offset by offset (F3, F4): a batch of a compacted log may
cover many that stand here one by one."""

from __future__ import annotations

from flyq.records.builder import clip_hole
from flyq.records.header import BatchHeader, parse_header
from flyq.replica.core.messages import NONE
from flyq.storage.segment.epochs import LeaderEpochCache

Batches = list[tuple[int, BatchHeader]]


def first_stray(epochs: LeaderEpochCache, header: BatchHeader, start: int, end: int) -> int:
    """The first of the batch's offsets in [start, end) that has another epoch here; `NONE` = they are the same."""
    at, end = start, min(end, header.next_offset)
    while at < end:
        epoch, following = epochs.span(at)
        if epoch != header.leader_epoch:
            return at
        at = following
    return NONE


def clipped(data: memoryview, batches: Batches, begin: int) -> tuple[memoryview, Batches]:
    """`batches` of `data` as they are appended at `begin`: a hole that begins before is clipped (F3)."""
    at, header = batches[0]
    if header.is_hole and header.base_offset < begin:
        hole = clip_hole(header, begin)
        rest = data[at + header.size :]
        shift = len(hole) - at - header.size
        moved = [(position + shift, other) for position, other in batches[1:]]
        return memoryview(bytes(hole) + bytes(rest)), [(0, parse_header(hole)), *moved]
    return data[at:], [(position - at, other) for position, other in batches]
