"""Decides which records of a tiered partition may leave the disks (U6, U15). No I/O.

`decide_eviction` has the whole rule for one partition. `share_shortfalls` selects the records that low disks give up.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from enum import Enum, auto
from operator import attrgetter
from typing import NamedTuple

from flyq.model.ids import PartitionId
from flyq.model.limits import MIB
from flyq.model.remote_log import RemoteObject
from flyq.remote.planner import Tiers, local_limit_offset

STEP_OBJECTS = 256
STEP_BYTES = 64 * MIB
"""An eviction ends with the segment in which its objects reach either number, so that their confirmation is recent."""


class StoreStatus(Enum):
    """The result of the recent checks of the marker (U1)."""

    AVAILABLE = auto()
    FAILING = auto()
    """The store lacks the marker, or requests have only just begun to fail."""
    UNREACHABLE = auto()
    """Requests keep failing, and no response has shown a loss."""


class Reason(Enum):
    """Why records leave the disks, or why they stay."""

    LOCAL_LIMIT = auto()
    LOW_DISK = auto()
    SKIPPED_OFFSETS = auto()
    """U12: the partition refuses clients until its log starts at the end of the uploads."""

    NOT_DUE = auto()
    STORE_UNAVAILABLE = auto()
    OBJECT_LOST = auto()

    @property
    def evicts(self) -> bool:
        return self in (Reason.LOCAL_LIMIT, Reason.LOW_DISK, Reason.SKIPPED_OFFSETS)


class Eviction(NamedTuple):
    """If `reason.evicts`, the local start may rise to `offset` once the store has confirmed `rows` below `prefix`."""

    reason: Reason
    prefix: str = ""
    offset: int = 0
    rows: Sequence[RemoteObject] = ()


class Demand(NamedTuple):
    """The state of a leader that its log does not show.

    Attributes:
        start: The local start, including evictions that the log has yet to apply.
        is_uploading: Whether an upload is due.
        low_disk_offset: The partition's result of `share_shortfalls`, or 0.
        records_end: In the last step of U12, the offset from which the log has only holes. Otherwise None.
    """

    start: int
    is_uploading: bool = False
    low_disk_offset: int = 0
    records_end: int | None = None


def decide_eviction(tiers: Tiers, demand: Demand, store: StoreStatus, lost: Collection[RemoteObject]) -> Eviction:
    """Return the next eviction, or the reason why there is none. `lost` has the objects that are missing or damaged."""
    remote = tiers.remote
    if demand.records_end is not None:
        reason, target = Reason.SKIPPED_OFFSETS, remote.end
    elif demand.low_disk_offset > demand.start:
        reason, target = Reason.LOW_DISK, demand.low_disk_offset
    else:
        reason, target = Reason.LOCAL_LIMIT, _local_limit_target(tiers, demand)
    if target <= demand.start:
        return Eviction(Reason.NOT_DUE)

    # Only whole objects leave the disks, so that any other object can be uploaded again if the store loses it.
    offset = max(demand.start, remote.start)
    rows: list[RemoteObject] = []
    size = 0
    for row in remote.objects(demand.start):
        if row.base >= target or row.end > tiers.high_watermark:
            break
        if demand.records_end is not None and offset >= demand.records_end:
            offset = remote.end  # holes need no confirmation
            break
        if row.missing or row in lost:
            if offset == demand.start:
                return Eviction(Reason.OBJECT_LOST)
            break
        offset = row.end
        rows.append(row)
        size += row.size
        if len(rows) >= STEP_OBJECTS or size >= STEP_BYTES:
            position = bisect_left(tiers.segments, row.end, key=attrgetter("next_offset"))
            target = min(target, tiers.segments[position].next_offset)

    if offset == demand.start:
        return Eviction(Reason.NOT_DUE)
    if store is StoreStatus.AVAILABLE or not rows:
        return Eviction(reason, remote.prefix, offset, rows)
    if store is StoreStatus.UNREACHABLE and reason is not Reason.LOCAL_LIMIT:
        # Clients would be refused otherwise. The store has confirmed each object once, after its upload.
        return Eviction(reason, remote.prefix, offset)
    return Eviction(Reason.STORE_UNAVAILABLE)


def _local_limit_target(tiers: Tiers, demand: Demand) -> int:
    target = min(local_limit_offset(tiers), tiers.remote.end)
    if demand.is_uploading:  # the rest of the segment will follow, which saves trimming it (S7)
        return max((segment.base_offset for segment in tiers.segments if segment.base_offset <= target), default=0)
    return target


class Evictable(NamedTuple):
    """Uploaded records up to the offset `end`, whose eviction frees about `size` bytes on each of `replicas`."""

    max_timestamp: int
    partition: PartitionId
    replicas: Sequence[int]
    end: int
    size: int


def evictable_records(
    tiers: Tiers, start: int, lost: Iterable[RemoteObject], partition: PartitionId, leader: int, replicas: Sequence[int]
) -> Iterator[Evictable]:
    """Yield what could be evicted from the local start `start` on, in order.

    The leader's disk gains by segments. A follower's may be far smaller than those, so it is given objects.
    """
    obstacles = [(row.base, row.end) for row in lost] + tiers.remote.missing_ranges()
    limit = min(tiers.remote.end, tiers.high_watermark, *(first for first, end in obstacles if end > start))
    followers = [broker for broker in replicas if broker != leader]
    rows = tiers.remote.objects(start)
    row = next(rows, None)
    for segment in tiers.segments:
        end = min(segment.next_offset, limit)
        while row is not None and row.end <= end:
            yield Evictable(segment.max_timestamp, partition, followers, row.end, row.size)
            row = next(rows, None)
        if end > max(start, segment.base_offset):
            size = segment.size * (end - segment.base_offset) // (segment.next_offset - segment.base_offset)
            yield Evictable(segment.max_timestamp, partition, [leader], end, size)


def share_shortfalls(shortfalls: Mapping[int, int], logs: Iterable[Iterable[Evictable]]) -> dict[PartitionId, int]:
    """Return how far to evict partitions, oldest records first, so that each broker frees its `shortfalls` bytes.

    An eviction that is still in flight is selected again, so a slow store does not cause further ones.
    """
    remaining = dict(shortfalls)
    offsets: dict[PartitionId, int] = {}
    for part in heapq.merge(*logs, key=attrgetter("max_timestamp", "partition")):
        if not remaining:
            break
        for broker in remaining.keys() & part.replicas:
            offsets[part.partition] = part.end
            remaining[broker] -= part.size
            if remaining[broker] <= 0:
                del remaining[broker]
    return offsets
