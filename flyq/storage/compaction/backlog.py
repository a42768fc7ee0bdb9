"""Computes how much of a log can be compacted and why the rest cannot (S8). No I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from flyq.model.plugin_status import PluginStatus
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.isolation.transactions import NONE_OPEN
from flyq.storage.compaction.strategy import CompactionView, segments_to_compact
from flyq.storage.files.log_types import SegmentInfo

ACTIVE = "active-segment"
ABOVE_HIGH_WATERMARK = "above-high-watermark"
OPEN_TRANSACTION = "open-transaction"
WITHIN_MIN_LAG = "min-compaction-lag"
BELOW_DIRTY_RATIO = "too-little-dirty"
NOT_COMPACTED = "not-compacted"
CLEAN = "clean"
DUE = "due"


class BlockedSegments(NamedTuple):
    """The bytes and number of segments that cannot be compacted yet, and the reason."""

    reason: str
    size: int
    segments: int


class CompactionBacklog(NamedTuple):
    """The compaction state of a log. Sizes are in bytes and count whole segments.

    Attributes:
        clean: The size of the segments that have been compacted.
        dirty: The size of the other segments.
        cleanable: The part of `dirty` that may be compacted now.
        pass_bytes: The size of all segments that a compaction pass would read.
        segments: The number of those segments.
        ratio: The value that is compared with min.cleanable.dirty.ratio.
        compacted_to: The first offset that has not been compacted.
        tombstones_due: Whether any tombstones have expired.
        blocked: The segments that cannot be compacted yet, grouped by reason.
        due: Whether the topic's compaction strategy would start a pass now.
        next_eligible_in_ms: The time until the next segment is older than min.compaction.lag.ms, or -1 if no sealed
            segment is too recent.
    """

    size: int
    clean: int
    dirty: int
    cleanable: int
    pass_bytes: int
    segments: int
    ratio: float
    compacted_to: int
    tombstones_due: bool
    blocked: tuple[BlockedSegments, ...]
    due: bool
    next_eligible_in_ms: int

    @property
    def has_work(self) -> bool:
        """Whether a manually requested pass would have work to do."""
        return self.segments > 0 and (self.cleanable > 0 or self.tombstones_due)


def backlog_of(
    segments: Sequence[SegmentInfo],
    view: CompactionView,
    config: TopicConfig,
    now_ms: int,
    high_watermark: int,
    first_open: int = NONE_OPEN,
    status: PluginStatus | None = None,
) -> CompactionBacklog:
    """Compute a log's backlog from all its `segments` and its compactable section, `view`.

    `first_open` is the first offset of the oldest open transaction. Raises like `segments_to_compact`.
    """
    size = sum(segment.size for segment in segments)
    if not config.compacts:
        blocked = (BlockedSegments(NOT_COMPACTED, size, len(segments)),) if size else ()
        return CompactionBacklog(size, 0, size, 0, 0, 0, 0.0, view.compacted_to, False, blocked, False, -1)
    compactable_end = view.segments[-1].next_offset if view.segments else segments[0].base_offset
    ineligible = [segment for segment in segments if segment.base_offset >= compactable_end]
    sizes: dict[str, list[int]] = {}
    for reason, segment in _reasons(ineligible, config, now_ms, high_watermark, first_open):
        sizes.setdefault(reason, []).append(segment.size)
    too_recent = [s.max_timestamp for s in ineligible if _is_too_recent(s, config, now_ms)]
    dirty = sum(segment.size for segment in segments if segment.next_offset > view.compacted_to)
    return CompactionBacklog(
        size=size,
        clean=size - dirty,
        dirty=dirty,
        cleanable=view.dirty_bytes,
        pass_bytes=sum(segment.size for segment in view.segments),
        segments=len(view.segments),
        ratio=view.dirty_ratio,
        compacted_to=view.compacted_to,
        tombstones_due=view.tombstones_due,
        blocked=tuple(
            BlockedSegments(reason, sum(segment_sizes), len(segment_sizes))
            for reason, segment_sizes in sizes.items()
            if sum(segment_sizes)
        ),
        due=segments_to_compact(view, config, now_ms, status) > 0,
        next_eligible_in_ms=max(1, min(too_recent) + config.min_compaction_lag_ms - now_ms) if too_recent else -1,
    )


def _is_too_recent(segment: SegmentInfo, config: TopicConfig, now_ms: int) -> bool:
    lag = config.min_compaction_lag_ms
    return segment.sealed and lag > 0 and segment.max_timestamp > now_ms - lag


def _reasons(
    ineligible: Sequence[SegmentInfo], config: TopicConfig, now_ms: int, high_watermark: int, first_open: int
) -> Iterator[tuple[str, SegmentInfo]]:
    """Yield why each segment is blocked. A segment that is otherwise eligible gets its predecessor's reason."""
    reason = ACTIVE
    for segment in ineligible:
        if not segment.sealed:
            reason = ACTIVE
        elif segment.next_offset > high_watermark:
            reason = ABOVE_HIGH_WATERMARK
        elif segment.next_offset > first_open:
            reason = OPEN_TRANSACTION
        elif _is_too_recent(segment, config, now_ms):
            reason = WITHIN_MIN_LAG
        yield reason, segment


def compaction_status(backlog: CompactionBacklog, config: TopicConfig) -> tuple[str, str]:
    """Return the compaction state of a log and an explanation, assuming that nothing else blocks compaction."""
    if not config.compacts:
        return NOT_COMPACTED, f"cleanup.policy is {config.cleanup_policy or 'empty'}"
    if backlog.due:
        return DUE, "compaction starts in the next maintenance round" + (
            ": tombstones have expired" if backlog.tombstones_due and not backlog.cleanable else ""
        )
    if backlog.cleanable:
        return BELOW_DIRTY_RATIO, (
            f"the dirty ratio is {backlog.ratio:.2f}; min.cleanable.dirty.ratio is {config.min_cleanable_dirty_ratio:g}"
        )
    reasons = [part.reason for part in backlog.blocked]
    if ABOVE_HIGH_WATERMARK in reasons:
        return (
            ABOVE_HIGH_WATERMARK,
            "uncompacted records are above the high watermark; waiting for replicas to catch up",
        )
    if OPEN_TRANSACTION in reasons:
        return OPEN_TRANSACTION, "uncompacted records follow the start of an open transaction; waiting for it to end"
    if WITHIN_MIN_LAG in reasons:
        return (
            WITHIN_MIN_LAG,
            "uncompacted records are newer than min.compaction.lag.ms; some become eligible in "
            f"{backlog.next_eligible_in_ms / 1000:,.0f} s",
        )
    if ACTIVE in reasons:
        return ACTIVE, "uncompacted records are in the active segment, which rolls at segment.bytes or segment.ms"
    return CLEAN, "nothing to compact"
