"""When the disk space of deleted records is freed (S7). Brokers follow these rules, and commands predict them."""

from __future__ import annotations

from flyq.model.limits import KIB, MIB, RAFT_DISK_MARGIN

LOW_SPACE_FRACTION = 0.15
"""Below this fraction of free space, the disk space of deleted records is reclaimed without delay."""
MIN_RECLAIM_BYTES = MIB
"""A segment smaller than this is not rolled early or rewritten just to free space."""
MIN_RECLAIM_BYTES_WHEN_FULL = 64 * KIB
"""The same on a full disk. It exceeds the space that a roll takes."""


def size_cap(disk_total: int) -> int:
    """Return the largest default segment, and the largest disk reserve, for a disk of `disk_total` bytes.

    They share the cap, so that the reserve of a small disk has room for a copy of such a segment.
    """
    return max(2 * MIB, disk_total // 50)


def shortfall(free: int, total: int) -> int:
    """Return how many bytes a low disk needs freed.

    They include 1% of the disk, so that it is not low again at once, and because a disk can also refuse writes although
    it reports free space.
    """
    return max(0, int(LOW_SPACE_FRACTION * total) - free) + total // 100


def min_reclaim_bytes(*, disk_full: bool) -> int:
    """Return the size of the smallest segment that is rolled early or rewritten to free space."""
    return MIN_RECLAIM_BYTES_WHEN_FULL if disk_full else MIN_RECLAIM_BYTES


def worth_trimming(size: int, deleted: int, *, disk_full: bool) -> bool:
    """Return whether freeing `deleted` of a segment's `size` bytes justifies copying the others."""
    return size >= min_reclaim_bytes(disk_full=disk_full) and deleted * (10 if disk_full else 2) >= size


def resume_threshold(reserve: int) -> int:
    """Return the free space (bytes) at which appends resume after the disk was full."""
    return 2 * max(reserve, RAFT_DISK_MARGIN)
