"""Strategies that select old segments to delete. No I/O.

Only sealed segments below the high watermark are deleted, oldest first. The leader advances the log start offset, and
followers replicate the change (L10).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

from flyq.model.disk_space import MIN_RECLAIM_BYTES, min_reclaim_bytes
from flyq.model.limits import MIB
from flyq.model.plugin_status import PluginStatus
from flyq.model.registry import Registry, integer_result
from flyq.model.settings.topic_config import BUILT_IN_RETENTION, FOREVER, TopicConfig
from flyq.storage.files.log_types import SegmentInfo

MAX_SEGMENTS_PER_STEP = 64
"""Limits the segments deleted at once (one step), because appends are paused while their files are renamed."""
EXPIRED_ROLL_MS = 5 * 60 * 1000
"""How long a segment stays active if its records were already expired on arrival. Without this delay, a backfill would
be deleted before a running consumer has read it. This is the interval at which Kafka checks retention."""
SEGMENTS_PER_RETENTION = 4
"""A segment is rolled at retention.bytes divided by this number, which bounds how far a log exceeds retention.bytes."""
MIN_REMAINDER_BYTES = 4 * MIB
"""A tiered partition neither uploads nor rolls fewer bytes because of their age (U4)."""
_DEFAULT_SEGMENT_BYTES = TopicConfig().segment_bytes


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
    """Deletes a segment if its newest record is older than retention.ms or the log is too large.

    The log is too large if it would still hold at least retention.bytes without the segment.
    Deletion stops at the first segment that must stay, so that the log has no gaps.
    """

    def choose(self, segments: Sequence[SegmentInfo], config: TopicConfig, now_ms: int, high_watermark: int) -> int:
        remaining = sum(segment.size for segment in segments)
        count = 0
        for segment in deletable(segments, high_watermark):
            expired = config.retention_ms != FOREVER and segment.max_timestamp < config.retention_cutoff(now_ms)
            over_size_limit = config.retention_bytes != FOREVER and remaining - segment.size >= config.retention_bytes
            if not (expired or over_size_limit):
                break
            remaining -= segment.size
            count += 1
        return count


class KeepAll:
    """Never deletes a segment."""

    def choose(self, segments: Sequence[SegmentInfo], config: TopicConfig, now_ms: int, high_watermark: int) -> int:
        return 0


RETENTION_STRATEGIES: Registry[RetentionStrategy] = Registry("retention")
RETENTION_STRATEGIES.register("time-and-size", TimeAndSize())
RETENTION_STRATEGIES.register("none", KeepAll())


def segment_limit(config: TopicConfig) -> int:
    """Return the size at which the topic's settings seal a segment."""
    if config.local_bytes != FOREVER:
        return min(config.segment_bytes, max(config.local_bytes // SEGMENTS_PER_RETENTION, MIN_RECLAIM_BYTES))
    if config.retention_bytes == FOREVER or not config.deletes or config.retention_strategy == "none":
        return config.segment_bytes
    return min(config.segment_bytes, max(config.retention_bytes // SEGMENTS_PER_RETENTION, MIN_RECLAIM_BYTES))


def may_roll_early(max_timestamp: int, first_append_ms: int, config: TopicConfig) -> bool:
    """Return whether the active segment may be sealed below `segment_limit` because the disk is small.

    Sealing must not expose records to early deletion: compaction would start, a plugin may count segments, and a
    backfill would expire less than retention.ms after its first append. A tiered topic seals in order to evict (U6).
    """
    return config.segment_bytes == _DEFAULT_SEGMENT_BYTES and (
        config.tiered
        or (
            not config.restoring  # the topic's own policy and strategy are hidden until the restore ends
            and config.cleanup_policy == "delete"
            and config.retention_strategy in BUILT_IN_RETENTION
            and (config.retention_ms == FOREVER or max_timestamp >= first_append_ms)
        )
    )


def roll_for_space(active: SegmentInfo, log_start: int, *, disk_low: bool) -> bool:
    """Return whether the active segment must be sealed so that its deleted records can be freed.

    That is the case if all its offsets are below `log_start`. If the disk is low on space, more than half is enough.
    A segment smaller than `MIN_RECLAIM_BYTES` is left alone.
    """
    return active.size >= MIN_RECLAIM_BYTES and (
        log_start >= active.next_offset or (disk_low and 2 * log_start > active.base_offset + active.next_offset)
    )


def roll_for_retention(active: SegmentInfo, first_append_ms: int, config: TopicConfig, now_ms: int) -> bool:
    """Return whether the active segment, first written at `first_append_ms`, must roll for a time limit to apply."""
    if config.local_ms != FOREVER and active.size >= MIN_REMAINDER_BYTES and now_ms - first_append_ms > config.local_ms:
        return True
    if not active.size or not config.deletes or config.retention_ms == FOREVER or config.retention_strategy == "none":
        return False
    open_ms = now_ms - first_append_ms
    expired = active.max_timestamp < config.retention_cutoff(now_ms)
    return open_ms > config.retention_ms or (expired and open_ms >= EXPIRED_ROLL_MS)


def deletable(segments: Sequence[SegmentInfo], high_watermark: int) -> list[SegmentInfo]:
    """Return the oldest segments that a strategy may select: sealed and entirely below the high watermark."""
    found = []
    for segment in segments:
        if not segment.sealed or segment.next_offset > high_watermark:
            break
        found.append(segment)
    return found


def segment_count(chosen: Any, limit: int) -> int:
    """Convert a strategy's result to a number of segments from 0 to `limit`. Raises `WrongResult`."""
    if isinstance(chosen, float) and chosen > limit:  # such as math.inf for all segments
        return limit
    return max(0, min(integer_result(chosen), limit))


class RetainedLog(Protocol):
    """The part of `Log` that retention uses."""

    @property
    def config(self) -> TopicConfig: ...

    @property
    def segments(self) -> Sequence[SegmentInfo]: ...

    @property
    def high_watermark(self) -> int: ...


class ExpiredSegments(NamedTuple):
    """The segments to delete in one step.

    `segments` is their number, counted from the oldest, and `next_offset` is where the log starts after the deletion.
    `more` is true if another step is needed.
    """

    segments: int
    next_offset: int
    more: bool


class RetentionLimits(NamedTuple):
    """In the segment at `base_offset`, bytes before `position` and records before `timestamp` may be deleted.

    Rewriting the segment changes its byte positions, so the limits are valid only while the segment has `size` bytes.
    """

    base_offset: int
    size: int
    position: int
    timestamp: int | None


def limits_within_segment(
    log: RetainedLog, now_ms: int, *, disk_low: bool, disk_full: bool = False
) -> RetentionLimits | None:
    """Return how much of the oldest segment may be deleted before the whole segment expires, or None.

    Retention normally deletes whole segments. retention.bytes also applies within a segment that is larger than twice
    `segment_limit`, and retention.ms also applies within a segment if the disk is low on space (`disk_low`). Both
    apply if the disk of any replica is full (`disk_full`).
    """
    config, segments = log.config, log.segments
    oldest = deletable(segments[:1], log.high_watermark)
    if not config.deletes or config.retention_strategy != "time-and-size" or not oldest:
        return None
    size, position, timestamp = oldest[0].size, 0, None
    if config.retention_bytes != FOREVER and (disk_full or size > 2 * segment_limit(config)):
        position = max(0, sum(segment.size for segment in segments) - config.retention_bytes)
    if config.retention_ms != FOREVER and (disk_low or disk_full):
        timestamp = config.retention_cutoff(now_ms)
    if size < min_reclaim_bytes(disk_full=disk_full) or (not position and timestamp is None):
        return None
    return RetentionLimits(oldest[0].base_offset, size, position, timestamp)


def limits_after_roll(active: SegmentInfo, first_append_ms: int, config: TopicConfig, now_ms: int) -> RetentionLimits:
    """Return how much of the active segment retention could delete on a full disk, once the segment is sealed."""
    position, timestamp = 0, None
    if config.deletes and config.retention_strategy == "time-and-size":
        if config.retention_bytes != FOREVER:
            position = max(0, active.size - config.retention_bytes)
        if config.retention_ms != FOREVER and now_ms - first_append_ms >= EXPIRED_ROLL_MS:
            timestamp = config.retention_cutoff(now_ms)
    return RetentionLimits(active.base_offset, active.size, position, timestamp)


def segments_to_delete(log: RetainedLog, now_ms: int, status: PluginStatus | None = None) -> ExpiredSegments:
    """Select the segments for one retention step, limiting the strategy's choice to deletable ones.

    Raises `InvalidConfig` if the strategy is missing or fails, and records that in `status`.
    """
    if not log.config.deletes:
        return ExpiredSegments(0, 0, False)
    segments, config, high_watermark = tuple(log.segments), log.config, log.high_watermark
    limit = len(deletable(segments, high_watermark))
    allowed = RETENTION_STRATEGIES.call(
        config.retention_strategy,
        lambda strategy: segment_count(strategy.choose(segments, config, now_ms, high_watermark), limit),
        status,
    )
    count = min(allowed, MAX_SEGMENTS_PER_STEP)
    return ExpiredSegments(count, segments[count - 1].next_offset if count > 0 else 0, allowed > count)
