"""Argument and result types of log operations."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from flyq.host.filesystem import Buffer

NO_TIMESTAMP = -1
"""max_timestamp of a segment without records."""


class AppendResult(NamedTuple):
    """Where an append went: offsets [base_offset, next_offset), bytes, largest timestamp (ms)."""

    base_offset: int
    next_offset: int
    size: int
    max_timestamp: int


class ReadResult(NamedTuple):
    """Whole, verified batches. `start_offset` is the base offset of the first one (at or below the offset asked
    for), `next_offset` stands behind the last one; both are the offset asked for when `data` is empty."""

    data: Buffer
    start_offset: int
    next_offset: int


class RecoveryPoint(msgspec.Struct, frozen=True):
    """What a broker remembers of a log outside its folder (S4): everything below `offset` was on the disk.

    `generation` counts truncations and resets of the log; a point of another generation than the log's own is
    not used. `high_watermark_epoch` is the leader epoch of the last raise (F5).
    """

    offset: int = 0
    high_watermark: int = 0
    high_watermark_epoch: int = 0
    generation: int = 0


class RecoveryReport(msgspec.Struct):
    """What opening a log found and did; lists hold one plain sentence each."""

    recovery_offset: int = 0
    scanned_bytes: int = 0
    cut_bytes: int = 0
    cut_reason: str = ""
    cut_kept: str = ""
    """File that holds what was cut, because whole batches stood behind the bad one: damage, or a power cut that wrote
    later pages and not earlier ones; nobody can tell."""
    rebuilt: list[str] = msgspec.field(default_factory=list)
    """Indexes, epoch or state files that were built anew from the log."""
    removed: list[str] = msgspec.field(default_factory=list)
    """Leftovers of steps that a crash interrupted."""

    @property
    def eventful(self) -> bool:
        """Is there anything to tell an operator?"""
        return bool(self.cut_bytes or self.rebuilt)


class SegmentInfo(NamedTuple):
    """A summary of a segment.

    Attributes:
        base_offset: The first offset.
        next_offset: The offset after the last one.
        size: The size of the log file in bytes.
        max_timestamp: The largest timestamp (ms), capped at the broker time of the last append; -1 if empty.
        sealed: False for the active segment, which cannot be deleted.
    """

    base_offset: int
    next_offset: int
    size: int
    max_timestamp: int
    sealed: bool


class DeletedSegments(msgspec.Struct, frozen=True):
    """What `delete_segments` took away: segments, bytes, and where the log starts now."""

    count: int
    size: int
    log_start_offset: int


class SegmentDescription(msgspec.Struct, frozen=True):
    """A segment with its index. `index_tag` names strategy and parameters; `stale` = built by another one than the
    topic's configuration asks for."""

    base_offset: int
    next_offset: int
    size: int
    max_timestamp: int
    sealed: bool
    index_entries: int
    index_bytes: int
    index_tag: str
    stale: bool


class IndexGap(msgspec.Struct, frozen=True):
    """Offsets [base_offset, next_offset), `size` bytes of log, without a good index, and why."""

    base_offset: int
    next_offset: int
    size: int
    reason: str


class IndexState(msgspec.Struct, frozen=True):
    """How far the indexes of a log are what its configuration asks for. `tag`: strategy and parameters; `to_build`:
    sealed segments among the gaps. By the wall clock in ms: `since_ms` when the first gap came, as far as this broker
    has seen it, `built_ms` the last rebuild; -1 = none."""

    tag: str
    gaps: tuple[IndexGap, ...]
    to_build: int
    since_ms: int
    built_ms: int

    @property
    def stale_bytes(self) -> int:
        """Log that is not indexed as the configuration asks."""
        return sum([gap.size for gap in self.gaps])

    @property
    def stale_records(self) -> int:
        """Offsets that are not."""
        return sum([gap.next_offset - gap.base_offset for gap in self.gaps])

    def stale_ms(self, now_ms: int) -> int:
        """For how long that has been so."""
        return max(0, now_ms - self.since_ms) if self.gaps else 0


class LogTotals(NamedTuple):
    """A log in a few sums, cheap however many segments it has. Sizes are bytes, `records` the offsets that they
    cover."""

    size: int
    records: int
    segments: int
    index_entries: int
    index_bytes: int


class LogDescription(msgspec.Struct, frozen=True):
    """A log in numbers. Sizes are bytes."""

    log_start_offset: int
    log_end_offset: int
    flushed_offset: int
    high_watermark: int
    size: int
    index_entries: int
    index_bytes: int
    stale_segments: int
    compacted_to: int
    segments: tuple[SegmentDescription, ...]

    @property
    def records(self) -> int:
        """Offsets that the segments cover."""
        return self.segments[-1].next_offset - self.segments[0].base_offset if self.segments else 0

    @property
    def entries_per_mib(self) -> float:
        """Index density by bytes."""
        return self.index_entries * 1048576 / self.size if self.size else 0.0

    @property
    def entries_per_1000_records(self) -> float:
        """Index density by records."""
        return self.index_entries * 1000 / self.records if self.records else 0.0
