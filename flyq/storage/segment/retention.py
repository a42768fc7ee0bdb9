"""Strategies that select old segments to delete. No I/O.

Only whole sealed segments below the high watermark are deleted, oldest first. The leader advances the log start offset,
and followers replicate the change (L10).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from flyq.model.registry import Registry
from flyq.model.topic_config import FOREVER, TopicConfig
from flyq.storage.files.log_types import SegmentInfo

MAX_SEGMENTS_PER_STEP = 64
"""Deleted in one step: each takes a rename, and the owner keeps appends parked meanwhile."""
EXPIRED_ROLL_MS = 5 * 60 * 1000
"""How long a segment of records that arrived already expired stays active. A backfill would otherwise be deleted before
a running consumer has read it. This is the interval at which Kafka checks retention."""


class RetentionStrategy(Protocol):
    """Selects the segments to delete. Register it in the `flyq.retention` entry point group."""

    def choose(self, segments: Sequence[SegmentInfo], config: TopicConfig, now_ms: int, high_watermark: int) -> int:
        """Select segments without doing I/O or reading a clock.

        Args:
            segments: All segments, oldest first; the last one is active.
            config: The topic's configuration.
            now_ms: The current time in milliseconds since the Unix epoch.
            high_watermark: The partition's high watermark.

        Returns:
            How many of the oldest segments to delete. Only sealed segments below the high watermark are deleted.
        """
        ...


class TimeAndSize:
    """A segment goes when its newest record is older than retention.ms, or while the rest of the log still holds
    retention.bytes. The oldest segment that must stay keeps all behind it: offsets are never missing in between."""

    def choose(self, segments: Sequence[SegmentInfo], config: TopicConfig, now_ms: int, high_watermark: int) -> int:
        remaining = sum(segment.size for segment in segments)
        count = 0
        for segment in deletable(segments, high_watermark):
            expired = config.retention_ms != FOREVER and segment.max_timestamp < now_ms - config.retention_ms
            too_much = config.retention_bytes != FOREVER and remaining - segment.size >= config.retention_bytes
            if not (expired or too_much):
                break
            remaining -= segment.size
            count += 1
        return count


class KeepAll:
    """Nothing goes."""

    def choose(self, segments: Sequence[SegmentInfo], config: TopicConfig, now_ms: int, high_watermark: int) -> int:
        return 0


RETENTION_STRATEGIES: Registry[RetentionStrategy] = Registry("retention")
RETENTION_STRATEGIES.register("time-and-size", TimeAndSize())
RETENTION_STRATEGIES.register("none", KeepAll())


def roll_for_retention(active: SegmentInfo, since_ms: int, config: TopicConfig, now_ms: int) -> bool:
    """Return whether the active segment, first written at `since_ms`, must be sealed for retention.ms to apply."""
    if not active.size or not config.deletes or config.retention_ms == FOREVER or config.retention_strategy == "none":
        return False
    open_ms = now_ms - since_ms
    expired = active.max_timestamp < now_ms - config.retention_ms
    return open_ms > config.retention_ms or (expired and open_ms >= EXPIRED_ROLL_MS)


def deletable(segments: Sequence[SegmentInfo], high_watermark: int) -> list[SegmentInfo]:
    """The oldest segments that any strategy may name: sealed, and wholly below the high watermark."""
    found = []
    for segment in segments:
        if not segment.sealed or segment.next_offset > high_watermark:
            break
        found.append(segment)
    return found


class RetainedLog(Protocol):
    """What the choice needs of a log."""

    @property
    def config(self) -> TopicConfig: ...

    @property
    def segments(self) -> Sequence[SegmentInfo]: ...

    @property
    def high_watermark(self) -> int: ...


class ExpiredSegments(NamedTuple):
    """The oldest `segments` go: the log shall start at `next_offset`. `more`: there are further ones."""

    segments: int
    next_offset: int
    more: bool


def segments_to_delete(log: RetainedLog, now_ms: int) -> ExpiredSegments:
    """What one step of retention is to do, no I/O. A strategy that asks for too much gets what may go, no more. Raises
    `InvalidConfig` (no such strategy)."""
    if not log.config.deletes:
        return ExpiredSegments(0, 0, False)
    segments = tuple(log.segments)
    strategy = RETENTION_STRATEGIES.get(log.config.retention_strategy)
    asked = strategy.choose(segments, log.config, now_ms, log.high_watermark)
    allowed = min(asked, len(deletable(segments, log.high_watermark)))
    count = min(allowed, MAX_SEGMENTS_PER_STEP)
    return ExpiredSegments(count, segments[count - 1].next_offset if count > 0 else 0, allowed > count)
