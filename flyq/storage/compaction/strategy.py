"""Decides when and how far to compact a log, and which segments to merge (S8). No I/O.

Keys are unique in the clean section of a log, below `compacted_to`. The rest is the dirty section. A compaction pass
finds the newest offset of each key in the dirty section, and then rewrites both sections.

A tombstone expires `delete.retention.ms` after the pass that removed its key's older records. This gives a consumer
that read those records time to reach the tombstone. `Marks` are (offset, time) pairs that record when each offset
range was first compacted.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from flyq.model.plugin_status import PluginStatus
from flyq.model.registry import Registry
from flyq.model.settings.topic_config import FOREVER, TopicConfig
from flyq.storage.files.log_types import NO_TIMESTAMP, SegmentInfo
from flyq.storage.segment.retention import deletable, segment_count

Marks = tuple[tuple[int, int], ...]
"""Increasing (offset, wall-clock ms) pairs. Each says when the range from the previous pair's offset to its own offset
was first compacted."""
MAX_MARKS = 32
"""Beyond this many, adjacent marks are merged and keep the later time, so tombstones may expire late but not early."""


class CompactionView(NamedTuple):
    """The compactable section of a log.

    Attributes:
        segments: The segments that may be compacted, oldest first.
        compacted_to: The first offset that has not been compacted.
        dirty_since_ms: The timestamp of the first uncompacted record, or -1 if there is none or it is unknown.
        tombstones_due: Whether any tombstones have expired.
    """

    segments: tuple[SegmentInfo, ...]
    compacted_to: int
    dirty_since_ms: int
    tombstones_due: bool

    @property
    def dirty_bytes(self) -> int:
        """The total size of the segments that contain uncompacted records."""
        return sum(segment.size for segment in self.segments if segment.next_offset > self.compacted_to)

    @property
    def dirty_ratio(self) -> float:
        """`dirty_bytes` as a fraction of the size of all `segments`."""
        return self.dirty_bytes / (sum(segment.size for segment in self.segments) or 1)


class CompactionStrategy(Protocol):
    """Decides when to compact. Register it in the `flyq.compaction` entry point group."""

    def choose(self, view: CompactionView, config: TopicConfig, now_ms: int) -> int:
        """Select segments without doing I/O or reading a clock.

        Args:
            view: The compactable section of the log.
            config: The topic's configuration.
            now_ms: The current time in milliseconds since the Unix epoch.

        Returns:
            How many of the oldest `view.segments` to compact now; 0 for none.
        """
        ...


class DirtyRatio:
    """Compacts all segments when the dirty ratio reaches min.cleanable.dirty.ratio.

    It also does so when the first uncompacted record is older than max.compaction.lag.ms, or when tombstones expire.
    """

    def choose(self, view: CompactionView, config: TopicConfig, now_ms: int) -> int:
        if view.tombstones_due:
            return len(view.segments)
        if not view.dirty_bytes:
            return 0
        overdue = config.max_compaction_lag_ms != FOREVER and NO_TIMESTAMP < view.dirty_since_ms <= (
            now_ms - config.max_compaction_lag_ms
        )
        return len(view.segments) if overdue or view.dirty_ratio >= config.min_cleanable_dirty_ratio else 0


class Eager:
    """Compacts all segments whenever any is dirty, for logs that must stay small regardless of the write cost."""

    def choose(self, view: CompactionView, config: TopicConfig, now_ms: int) -> int:
        return len(view.segments) if view.dirty_bytes or view.tombstones_due else 0


COMPACTION_STRATEGIES: Registry[CompactionStrategy] = Registry("compaction")
COMPACTION_STRATEGIES.register("dirty-ratio", DirtyRatio())
COMPACTION_STRATEGIES.register("eager", Eager())


def compactable(
    segments: Sequence[SegmentInfo], config: TopicConfig, now_ms: int, stable_offset: int
) -> tuple[SegmentInfo, ...]:
    """Return the oldest sealed segments that are below the last stable offset (T9) and past min.compaction.lag.ms."""
    found = []
    for segment in deletable(segments, stable_offset):
        if config.min_compaction_lag_ms and segment.max_timestamp > now_ms - config.min_compaction_lag_ms:
            break
        found.append(segment)
    return tuple(found)


def segments_to_compact(
    view: CompactionView, config: TopicConfig, now_ms: int, status: PluginStatus | None = None
) -> int:
    """Return the number of segments that the topic's strategy selects, capped at those in `view`.

    Raises `InvalidConfig` if the strategy is missing or fails, and records that in `status`.
    """
    return COMPACTION_STRATEGIES.call(
        config.compaction_strategy,
        lambda strategy: segment_count(strategy.choose(view, config, now_ms), len(view.segments)),
        status,
    )


def segments_on_demand(view: CompactionView) -> int:
    """Return how many segments a manual pass compacts: all of them if any is dirty or tombstones expired, else 0."""
    return len(view.segments) if view.dirty_bytes or view.tombstones_due else 0


def tolerated_dirty_ratio(config: TopicConfig) -> float:
    """Return the dirty ratio up to which compaction counts as keeping up.

    A lower min.cleanable.dirty.ratio makes passes start earlier, but a large log may exceed it during every pass.
    """
    return max(config.min_cleanable_dirty_ratio, 0.5)


def excess_dirty_bytes(clean_bytes: int, dirty_bytes: int, config: TopicConfig) -> int:
    """Return the bytes that must become clean for a log to have the tolerated dirty ratio."""
    return max(0, dirty_bytes - int(tolerated_dirty_ratio(config) * (clean_bytes + dirty_bytes)))


def fits(segment: SegmentInfo, size: int, base_offset: int, max_bytes: int, max_offsets: int) -> bool:
    """Return whether all of `segment` fits into a new segment that starts at `base_offset` and has `size` bytes."""
    return size + segment.size <= max_bytes and segment.next_offset - base_offset <= max_offsets


# -- tombstones -------------------------------------------------------------------------------------------------


def expired_below(marks: Marks, config: TopicConfig, now_ms: int) -> int:
    """Return the offset below which tombstones have been kept for delete.retention.ms, or 0."""
    return max(
        (offset for offset, compacted_ms in marks if compacted_ms + config.delete_retention_ms <= now_ms), default=0
    )


def marks_after(marks: Marks, removed_below: int, cleaned_to: int, now_ms: int, *, has_tombstones: bool) -> Marks:
    """Return the marks after a pass that removed tombstones below `removed_below` and compacted up to `cleaned_to`.

    `has_tombstones` is whether the newly compacted range contains tombstones.
    """
    remaining = [mark for mark in marks if mark[0] > removed_below]
    if has_tombstones and cleaned_to > (marks[-1][0] if marks else 0):
        # Keep the times in order even if the clock goes back, so that the expired marks are always a prefix.
        remaining.append((cleaned_to, max(now_ms, remaining[-1][1] if remaining else now_ms)))
    while len(remaining) > MAX_MARKS:
        closest = min(range(len(remaining) - 1), key=lambda i: remaining[i + 1][1] - remaining[i][1])
        del remaining[closest]
    return tuple(remaining)
