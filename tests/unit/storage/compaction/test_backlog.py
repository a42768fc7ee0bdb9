"""Which parts of a log can be compacted, and why the rest cannot (S8)."""

from __future__ import annotations

import pytest

from flyq.model.errors import InvalidConfig
from flyq.model.settings.topic_config import TopicConfig
from flyq.storage.compaction.backlog import (
    ABOVE_HIGH_WATERMARK,
    ACTIVE,
    BELOW_DIRTY_RATIO,
    CLEAN,
    DUE,
    NOT_COMPACTED,
    WITHIN_MIN_LAG,
    BlockedSegments,
    CompactionBacklog,
    backlog_of,
    compaction_status,
)
from flyq.storage.compaction.strategy import CompactionView, compactable, segments_on_demand
from flyq.storage.files.log_types import SegmentInfo

NOW = 1_000_000


def config(**changes: object) -> TopicConfig:
    return TopicConfig(**{"cleanup_policy": "compact", **changes})  # type: ignore[arg-type]


def make_backlog(
    *sizes: int,
    settings: TopicConfig | None = None,
    clean: int = 0,
    high: int = 1000,
    newest: int = 0,
    due: bool = False,
) -> CompactionBacklog:
    """Segments of 10 offsets, the last one active; the n-th has its newest record at `newest` + n."""
    settings = settings or config()
    segments = [SegmentInfo(10 * n, 10 * n + 10, s, newest + n, n < len(sizes) - 1) for n, s in enumerate(sizes)]
    view = CompactionView(compactable(segments, settings, NOW, high), clean, -1, due)
    return backlog_of(segments, view, settings, NOW, high)


def test_the_active_segment_is_ineligible() -> None:
    found = make_backlog(100, 50, 7)
    assert (found.size, found.clean, found.dirty, found.cleanable) == (157, 0, 157, 150)
    assert (found.pass_bytes, found.segments, found.ratio) == (150, 2, 1.0)
    assert found.blocked == (BlockedSegments(ACTIVE, 7, 1),)
    assert found.due and found.has_work
    assert compaction_status(found, config())[0] == DUE


def test_compacted_segments_are_clean() -> None:
    found = make_backlog(300, 100, 10, clean=10)
    assert (found.clean, found.dirty, found.cleanable, found.ratio) == (300, 110, 100, 0.25)
    state, reason = compaction_status(found, config())
    assert state == BELOW_DIRTY_RATIO
    assert "0.25" in reason and "0.5" in reason
    assert found.has_work  # on demand it is done all the same
    done = make_backlog(300, 100, 0, clean=20)
    assert (done.dirty, done.cleanable, done.blocked, done.has_work) == (0, 0, (), False)
    assert compaction_status(done, config())[0] == CLEAN


def test_above_the_high_watermark() -> None:
    found = make_backlog(100, 100, 100, 5, high=15)
    assert found.cleanable == 100
    assert found.blocked == (BlockedSegments(ABOVE_HIGH_WATERMARK, 200, 2), BlockedSegments(ACTIVE, 5, 1))
    nothing = make_backlog(100, 5, high=5)
    assert compaction_status(nothing, config())[0] == ABOVE_HIGH_WATERMARK
    assert not nothing.has_work


def test_a_young_segment_blocks_later_ones() -> None:
    settings = config(min_compaction_lag_ms=10_000)
    found = make_backlog(100, 100, 100, 5, settings=settings, newest=NOW - 10_001)
    # the first two are old enough: at NOW - 10,001 and NOW - 10,000
    assert found.cleanable == 200
    assert found.blocked == (BlockedSegments(WITHIN_MIN_LAG, 100, 1), BlockedSegments(ACTIVE, 5, 1))
    assert found.next_eligible_in_ms == 1
    young = make_backlog(100, 5, settings=settings, newest=NOW)
    state, reason = compaction_status(young, settings)
    assert state == WITHIN_MIN_LAG
    assert "10 s" in reason
    assert not young.has_work


def test_an_old_segment_behind_a_young_one_waits_with_it() -> None:
    settings = config(min_compaction_lag_ms=10)
    segments = [
        SegmentInfo(0, 10, 100, NOW, True), SegmentInfo(10, 20, 70, 0, True), SegmentInfo(20, 20, 0, -1, False),
    ]  # fmt: skip
    found = backlog_of(segments, CompactionView((), 0, -1, False), settings, NOW, 20)
    assert found.blocked == (BlockedSegments(WITHIN_MIN_LAG, 170, 2),)


def test_tombstones_alone_are_a_reason() -> None:
    found = make_backlog(100, 0, clean=10, due=True)
    assert (found.cleanable, found.has_work, found.due) == (0, True, True)
    assert "tombstones" in compaction_status(found, config())[1]


def test_a_topic_that_is_not_compacted() -> None:
    settings = config(cleanup_policy="delete")
    found = make_backlog(100, 100, 5, settings=settings, due=True)
    assert (found.cleanable, found.segments, found.due, found.has_work) == (0, 0, False, False)
    assert found.blocked == (BlockedSegments(NOT_COMPACTED, 205, 3),)
    assert compaction_status(found, settings) == (NOT_COMPACTED, "cleanup.policy is delete")


def test_only_the_active_segment() -> None:
    found = make_backlog(50)
    assert found.blocked == (BlockedSegments(ACTIVE, 50, 1),)
    assert compaction_status(found, config())[0] == ACTIVE
    assert compaction_status(make_backlog(0), config())[0] == CLEAN


def test_an_unknown_strategy() -> None:
    with pytest.raises(InvalidConfig, match="compaction"):
        make_backlog(100, 5, settings=config(compaction_strategy="none-such"))


def test_on_demand_all_eligible_segments_are_selected() -> None:
    segments = (SegmentInfo(0, 10, 100, 0, True), SegmentInfo(10, 20, 1, 0, True))
    assert segments_on_demand(CompactionView(segments, 10, -1, False)) == 2
    assert segments_on_demand(CompactionView(segments, 20, -1, False)) == 0
    assert segments_on_demand(CompactionView(segments, 20, -1, True)) == 2
    assert segments_on_demand(CompactionView((), 0, -1, True)) == 0
