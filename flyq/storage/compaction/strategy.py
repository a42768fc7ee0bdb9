"""When a log is compacted, how far, and which segments become one: pure choices (S8).

A log has a clean part, below `compacted_to`, in which each key stands once, and a dirty part behind it. A pass learns
the keys of the dirty part and rewrites both. A tombstone's time begins when a pass has removed what it deletes: readers
that were on their way then have `delete.retention.ms` to meet it. When which part was cleaned first is kept as marks.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple, Protocol

from flyq.model.registry import Registry
from flyq.model.topic_config import FOREVER, TopicConfig
from flyq.storage.files.log_types import NO_TIMESTAMP, SegmentInfo
from flyq.storage.segment.retention import deletable

Marks = tuple[tuple[int, int], ...]
"""(offset, wall clock ms), both rising: what lies below the offset, from the mark before on, was cleaned first then."""
MAX_MARKS = 32
"""With more, neighbours become one, with the later time: a tombstone may stay longer, never shorter."""


class CompactionView(NamedTuple):
    """What a choice is made of. `segments` are the oldest that may be compacted, in order; `dirty_since_ms` is the
    timestamp of the first record that no pass has seen (-1 = there is none, or it is not known); `tombstones_due`:
    some have been kept for long enough."""

    segments: tuple[SegmentInfo, ...]
    compacted_to: int
    dirty_since_ms: int
    tombstones_due: bool

    @property
    def dirty_bytes(self) -> int:
        """Bytes of the segments with something that no pass has seen."""
        return sum(segment.size for segment in self.segments if segment.next_offset > self.compacted_to)

    @property
    def dirty_ratio(self) -> float:
        """Their part of all."""
        return self.dirty_bytes / (sum(segment.size for segment in self.segments) or 1)


class CompactionStrategy(Protocol):
    """A choice without I/O and clock; plug-ins register it under the entry point group `flyq.compaction`."""

    def choose(self, view: CompactionView, config: TopicConfig, now_ms: int) -> int:
        """How many of the oldest `view.segments` to compact now, 0 = none."""
        ...


class DirtyRatio:
    """Everything, once min.cleanable.dirty.ratio of it is dirty, a record has waited for max.compaction.lag.ms, or
    tombstones are due."""

    def choose(self, view: CompactionView, config: TopicConfig, now_ms: int) -> int:
        if view.tombstones_due:
            return len(view.segments)
        if not view.dirty_bytes:
            return 0
        late = config.max_compaction_lag_ms != FOREVER and NO_TIMESTAMP < view.dirty_since_ms <= (
            now_ms - config.max_compaction_lag_ms
        )
        return len(view.segments) if late or view.dirty_ratio >= config.min_cleanable_dirty_ratio else 0


class Eager:
    """Everything, as soon as anything is dirty: for logs that must stay small, whatever it costs to write."""

    def choose(self, view: CompactionView, config: TopicConfig, now_ms: int) -> int:
        return len(view.segments) if view.dirty_bytes or view.tombstones_due else 0


COMPACTION_STRATEGIES: Registry[CompactionStrategy] = Registry("compaction")
COMPACTION_STRATEGIES.register("dirty-ratio", DirtyRatio())
COMPACTION_STRATEGIES.register("eager", Eager())


def compactable(
    segments: Sequence[SegmentInfo], config: TopicConfig, now_ms: int, high_watermark: int
) -> tuple[SegmentInfo, ...]:
    """The oldest segments that a pass may touch: sealed, wholly below the high watermark, and without records that are
    younger than min.compaction.lag.ms."""
    found = []
    for segment in deletable(segments, high_watermark):
        if config.min_compaction_lag_ms and segment.max_timestamp > now_ms - config.min_compaction_lag_ms:
            break
        found.append(segment)
    return tuple(found)


def segments_to_compact(view: CompactionView, config: TopicConfig, now_ms: int) -> int:
    """What the topic's strategy says; one that asks for too much gets what may be touched. Raises `InvalidConfig` (no
    such strategy)."""
    chosen = COMPACTION_STRATEGIES.get(config.compaction_strategy).choose(view, config, now_ms)
    return max(0, min(chosen, len(view.segments)))


def segments_on_demand(view: CompactionView) -> int:
    """The same when somebody asks for it: all that may be touched, if anything of it is dirty or tombstones are due."""
    return len(view.segments) if view.dirty_bytes or view.tombstones_due else 0


def fits(segment: SegmentInfo, size: int, base_offset: int, most_bytes: int, most_offsets: int) -> bool:
    """Does what is left of `segment` fit, at the most, behind `size` bytes into a new segment of that base offset?"""
    return size + segment.size <= most_bytes and segment.next_offset - base_offset <= most_offsets


# -- tombstones -------------------------------------------------------------------------------------------------


def expired_below(marks: Marks, config: TopicConfig, now_ms: int) -> int:
    """Tombstones below this offset have been kept for delete.retention.ms; 0 = none has."""
    return max((offset for offset, at in marks if at + config.delete_retention_ms <= now_ms), default=0)


def marks_after(marks: Marks, removed_below: int, cleaned_to: int, now_ms: int, *, has_tombstones: bool) -> Marks:
    """The marks after a pass that removed the tombstones below `removed_below` and cleaned up to `cleaned_to` for the
    first time. `has_tombstones`: it found some in what it cleaned first."""
    left = [mark for mark in marks if mark[0] > removed_below]
    if has_tombstones and cleaned_to > (marks[-1][0] if marks else 0):
        # times rise too, whatever the clock does: then one offset says all that is expired
        left.append((cleaned_to, max(now_ms, left[-1][1] if left else now_ms)))
    while len(left) > MAX_MARKS:
        closest = min(range(len(left) - 1), key=lambda i: left[i + 1][1] - left[i][1])
        del left[closest]
    return tuple(left)


def is_rising(marks: Marks) -> bool:
    """Could `marks_after` have made them?"""
    return all(a[0] < b[0] and a[1] <= b[1] for a, b in pairwise(marks))
