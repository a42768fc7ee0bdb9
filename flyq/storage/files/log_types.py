"""Argument and result types of log operations."""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from flyq.host.filesystem import Buffer
from flyq.model.ids import PartitionId

NO_TIMESTAMP = -1
"""max_timestamp of a segment without records."""


class AppendResult(NamedTuple):
    """The offset range [base_offset, next_offset), size in bytes and largest timestamp (ms) of an append."""

    base_offset: int
    next_offset: int
    size: int
    max_timestamp: int


class ReadResult(NamedTuple):
    """Complete, verified batches that cover the offsets [start_offset, next_offset).

    `start_offset` may be below the requested offset. If `data` is empty, both offsets equal the requested one.
    """

    data: Buffer
    start_offset: int
    next_offset: int


class JournalEntry(msgspec.Struct, frozen=True, gc=False):
    """Whole batches that belong at byte `position` of the segment with the base offset `segment` (S9)."""

    partition: PartitionId
    generation: int
    segment: int
    position: int
    data: bytearray
    created_ms: int
    """See `PartitionIdentity`."""

    def ends_at(self, generation: int, segment: int, position: int) -> bool:
        """Return whether an append at this place continues the entry."""
        return self.position + len(self.data) == position and self.segment == segment and self.generation == generation


class RecoveryPoint(msgspec.Struct, frozen=True):
    """A log's entry in the broker's checkpoint (S4). All records below `offset` were durable at the checkpoint.

    `generation` increases whenever the log's tail is discarded; a log ignores another generation's recovery point.
    `high_watermark_epoch` is the leader epoch in which the high watermark last advanced (F5).
    """

    offset: int = 0
    high_watermark: int = 0
    high_watermark_epoch: int = 0
    generation: int = 0


class RecoveryReport(msgspec.Struct):
    """The actions taken while opening a log. The items of `rebuilt` and `removed` are texts for the operator."""

    recovery_offset: int = 0
    scanned_bytes: int = 0
    truncated_bytes: int = 0
    truncation_reason: str = ""
    saved_tail_path: str = ""
    """The file that holds the truncated tail, if intact batches followed the first invalid batch."""
    loss: str = ""
    """Why the log may have lost acknowledged records (B3). Empty if a crash explains the state of its tail."""
    rebuilt: list[str] = msgspec.field(default_factory=list)
    """Index, epoch or state files that were rebuilt from the log."""
    removed: list[str] = msgspec.field(default_factory=list)
    """Files left by operations that a crash interrupted."""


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
    """The number and total size of the segments that were deleted, and the new log start offset."""

    count: int
    size: int
    log_start_offset: int


class SegmentDescription(msgspec.Struct, frozen=True):
    """A segment and its index.

    `index_tag` names the index strategy and its parameters. `stale` means that they differ from the topic's
    configuration, or that the index must be rebuilt for another reason.
    """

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
    """An offset range [base_offset, next_offset) that lacks an up-to-date index. `size` is in bytes of log data."""

    base_offset: int
    next_offset: int
    size: int
    reason: str


class IndexState(msgspec.Struct, frozen=True):
    """The extent to which a log's indexes match its configuration.

    Attributes:
        tag: The configured strategy and its parameters.
        gaps: The ranges that are not indexed as configured.
        to_build: The number of sealed segments whose index has yet to be built.
        since_ms: The wall-clock time at which this broker first saw a gap, or -1.
        built_ms: The wall-clock time of the last rebuild, or -1.
    """

    tag: str
    gaps: tuple[IndexGap, ...]
    to_build: int
    since_ms: int
    built_ms: int

    @property
    def stale_bytes(self) -> int:
        """The bytes of log that are not indexed as configured."""
        return sum([gap.size for gap in self.gaps])

    @property
    def stale_records(self) -> int:
        """The number of offsets that are not indexed as configured."""
        return sum([gap.next_offset - gap.base_offset for gap in self.gaps])

    def stale_ms(self, now_ms: int) -> int:
        """Return how long there have been gaps, or 0 if there are none."""
        return max(0, now_ms - self.since_ms) if self.gaps else 0


class LogTotals(NamedTuple):
    """Totals that are cheap to get for any number of segments. Sizes are in bytes; `records` counts offsets."""

    size: int
    records: int
    segments: int
    index_entries: int
    index_bytes: int


class LogDescription(msgspec.Struct, frozen=True):
    """The offsets, sizes and segments of a log. Sizes are in bytes.

    `stale_segments` counts the segments whose index is out of date. `compacted_to` is the first uncompacted offset.
    """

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
        """The number of offsets that the segments cover."""
        return self.segments[-1].next_offset - self.segments[0].base_offset if self.segments else 0

    @property
    def entries_per_mib(self) -> float:
        """The number of index entries per MiB of log."""
        return self.index_entries * 1048576 / self.size if self.size else 0.0

    @property
    def entries_per_1000_records(self) -> float:
        """The number of index entries per 1,000 records."""
        return self.index_entries * 1000 / self.records if self.records else 0.0
