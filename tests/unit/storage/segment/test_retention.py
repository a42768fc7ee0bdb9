"""Retention selects segments by time and size, and never selects data that must be kept."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.model.errors import InvalidConfig
from flyq.model.limits import MIB
from flyq.model.registry import WrongResult
from flyq.model.settings.topic_config import FOREVER, TopicConfig, parse_topic_config
from flyq.storage.files.log_types import NO_TIMESTAMP, SegmentInfo
from flyq.storage.segment.retention import (
    MAX_SEGMENTS_PER_STEP,
    RETENTION_STRATEGIES,
    RetentionLimits,
    deletable,
    limits_within_segment,
    may_roll_early,
    roll_for_space,
    segment_count,
    segment_limit,
    segments_to_delete,
)

NOW = 1_000_000


def log_of(*ages: int, size: int = 100) -> tuple[SegmentInfo, ...]:
    """Segments of ten records whose newest record is that many ms old; the last is active."""
    return tuple(
        SegmentInfo(10 * i, 10 * i + 10, size, NOW - age, sealed=i < len(ages) - 1) for i, age in enumerate(ages)
    )


def chosen(segments: Sequence[SegmentInfo], *, high_watermark: int = 10**9, **config: int) -> int:
    """The default strategy's choice."""
    limits: dict[str, Any] = {"retention_ms": FOREVER, "retention_bytes": FOREVER} | config
    return RETENTION_STRATEGIES.get("time-and-size").choose(segments, TopicConfig(**limits), NOW, high_watermark)


def test_segments_go_when_their_newest_record_is_too_old() -> None:
    segments = log_of(500, 400, 300, 200)
    assert chosen(segments) == 0
    assert chosen(segments, retention_ms=600) == 0
    assert chosen(segments, retention_ms=400) == 1  # exactly as old as allowed stays
    assert chosen(segments, retention_ms=399) == 2
    assert chosen(segments, retention_ms=0) == 3  # the active one never goes


def test_retention_counts_from_the_end_of_a_queues_delay() -> None:
    segments = log_of(500, 400, 300, 200)
    assert chosen(segments, retention_ms=100, share_delay_ms=600) == 0
    assert chosen(segments, retention_ms=100, share_delay_ms=300) == 1


def test_a_younger_segment_protects_later_segments() -> None:
    assert chosen(log_of(500, 10, 500, 0), retention_ms=100) == 1
    assert chosen(log_of(10, 500, 500, 0), retention_ms=100) == 0


def test_segments_go_while_the_rest_still_holds_the_size() -> None:
    segments = log_of(0, 0, 0, 0)
    assert chosen(segments, retention_bytes=400) == 0
    assert chosen(segments, retention_bytes=301) == 0
    assert chosen(segments, retention_bytes=300) == 1
    assert chosen(segments, retention_bytes=150) == 2
    assert chosen(segments, retention_bytes=0) == 3


def test_time_and_size_each_suffice() -> None:
    assert chosen(log_of(500, 10, 0, 0), retention_ms=100, retention_bytes=200) == 2


def test_a_segment_without_records_is_old() -> None:
    empty = log_of(0, 0)[0]._replace(max_timestamp=NO_TIMESTAMP)
    assert chosen((empty, log_of(0, 0)[1]), retention_ms=100) == 1


def test_nothing_at_or_beyond_the_high_watermark_goes() -> None:
    """L10: log start <= HW."""
    segments = log_of(500, 500, 500, 500)
    assert chosen(segments, retention_ms=0, high_watermark=20) == 2
    assert chosen(segments, retention_ms=0, high_watermark=19) == 1
    assert chosen(segments, retention_ms=0, high_watermark=0) == 0


def test_none_keeps_all_and_an_unknown_name_is_refused() -> None:
    keep = RETENTION_STRATEGIES.get("none")
    assert keep.choose(log_of(10**6, 10**6), TopicConfig(retention_ms=0, retention_bytes=0), NOW, 10**9) == 0
    with pytest.raises(InvalidConfig, match="time-and-size"):
        RETENTION_STRATEGIES.get("time-and-sizes")


class Log:
    """What the choice needs."""

    def __init__(self, segments: tuple[SegmentInfo, ...], config: TopicConfig, high_watermark: int = 10**9) -> None:
        self.segments = segments
        self.config = config
        self.high_watermark = high_watermark


def test_the_choice_is_carried_out_in_steps() -> None:
    log = Log(log_of(*[500] * 100), TopicConfig(retention_ms=100))
    first = segments_to_delete(log, NOW)
    assert first == (MAX_SEGMENTS_PER_STEP, MAX_SEGMENTS_PER_STEP * 10, True)
    log.segments = log.segments[first.segments :]
    second = segments_to_delete(log, NOW)
    assert second == (99 - MAX_SEGMENTS_PER_STEP, 990, False)
    log.segments = log.segments[second.segments :]
    assert segments_to_delete(log, NOW) == (0, 0, False)


def test_a_greedy_plug_in_deletes_only_eligible_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    class Everything:
        def choose(self, segments: Sequence[SegmentInfo], config: TopicConfig, now_ms: int, high_watermark: int) -> int:
            return 10**6

    monkeypatch.setitem(RETENTION_STRATEGIES._known, "test-everything", Everything())
    log = Log(log_of(0, 0, 0, 0), TopicConfig(retention_strategy="test-everything"), high_watermark=25)
    assert segments_to_delete(log, NOW) == (2, 20, False)


@pytest.mark.slow
@settings(deadline=None, max_examples=200)
@given(
    sizes=st.lists(st.integers(1, 1000), min_size=1, max_size=12),
    ages=st.lists(st.integers(0, 1000), min_size=12, max_size=12),
    retention_ms=st.sampled_from([FOREVER, 0, 100, 500]),
    retention_bytes=st.sampled_from([FOREVER, 0, 500, 3000]),
    high_watermark=st.integers(0, 130),
)
def test_the_choice_is_the_longest_run_of_segments_that_may_go(
    sizes: list[int], ages: list[int], retention_ms: int, retention_bytes: int, high_watermark: int
) -> None:
    last = len(sizes) - 1
    segments = [SegmentInfo(10 * i, 10 * i + 10, size, NOW - ages[i], sealed=i < last) for i, size in enumerate(sizes)]

    def is_deletable(i: int) -> bool:
        rest = sum(sizes[i + 1 :])
        old = retention_ms != FOREVER and ages[i] > retention_ms
        return old or (retention_bytes != FOREVER and rest >= retention_bytes)

    expected = 0
    while expected < last and 10 * expected + 10 <= high_watermark and is_deletable(expected):
        expected += 1
    count = chosen(segments, retention_ms=retention_ms, retention_bytes=retention_bytes, high_watermark=high_watermark)
    assert count == expected
    assert count <= len(deletable(segments, high_watermark))


@pytest.mark.parametrize(
    ("fields", "limit"),
    [
        ({}, 100 * MIB),
        ({"retention_bytes": 40 * MIB}, 10 * MIB),
        ({"retention_bytes": 1000 * MIB}, 100 * MIB),
        ({"retention_bytes": 0}, MIB),
        ({"retention_bytes": 0, "segment_bytes": 4096}, 4096),
        ({"retention_bytes": 40 * MIB, "cleanup_policy": "compact"}, 100 * MIB),
        ({"retention_bytes": 40 * MIB, "retention_strategy": "none"}, 100 * MIB),
    ],
)
def test_a_segment_holds_a_quarter_of_retention_bytes(fields: dict[str, Any], limit: int) -> None:
    assert segment_limit(TopicConfig(**{"segment_bytes": 100 * MIB} | fields)) == limit


@pytest.mark.parametrize(
    ("size", "log_start", "disk_low", "rolls"),
    [
        (MIB, 200, False, True),
        (MIB, 199, False, False),
        (MIB, 151, True, True),
        (MIB, 150, True, False),
        (MIB, 0, True, False),
        (MIB - 1, 200, True, False),
    ],
)
def test_the_active_segment_is_rolled_to_free_deleted_records(
    size: int, log_start: int, disk_low: bool, rolls: bool
) -> None:
    assert roll_for_space(SegmentInfo(100, 200, size, NOW, sealed=False), log_start, disk_low=disk_low) == rolls


def within(segments: Sequence[SegmentInfo], high_watermark: int = 10**9, low: bool = True, **fields: Any) -> Any:
    config = TopicConfig(**{"retention_ms": FOREVER} | fields)
    log: Any = SimpleNamespace(config=config, segments=segments, high_watermark=high_watermark)
    return limits_within_segment(log, NOW, disk_low=low)


@pytest.mark.slow
@given(st.integers(MIB, 64 * MIB), st.integers(2, 4), st.integers(0, 300 * MIB))
def test_within_a_segment_retention_bytes_always_remain(size: int, count: int, promised: int) -> None:
    limits = within(log_of(*[0] * count, size=size), retention_bytes=promised)
    if limits is None:
        assert count * size <= promised or size <= max(promised // 2, 2 * MIB)
    else:
        assert count * size - limits.position == promised and limits.timestamp is None


def test_retention_ms_applies_within_a_segment_only_on_a_low_disk() -> None:
    segments = log_of(0, 0, size=MIB)
    assert within(segments, retention_ms=500) == RetentionLimits(0, MIB, 0, NOW - 500)
    assert within(segments, retention_ms=500, low=False) is None
    assert within(segments) is None


def test_nothing_goes_from_within_a_segment_that_retention_may_not_delete() -> None:
    segments, limits = log_of(0, 0, size=8 * MIB), {"retention_ms": 0, "retention_bytes": 0}
    assert within(segments, **limits) is not None
    assert within(segments, high_watermark=9, **limits) is None
    assert within(log_of(0, size=8 * MIB), **limits) is None
    assert within(segments, cleanup_policy="compact", **limits) is None
    assert within(segments, retention_strategy="none", **limits) is None


@pytest.mark.parametrize(("chosen", "count"), [(-1, 0), (True, 1), (9, 3), (float("inf"), 3)])
def test_a_choice_is_capped(chosen: object, count: int) -> None:
    assert segment_count(chosen, 3) == count


@pytest.mark.parametrize("chosen", [None, "1", [1], 1.5, float("nan")])
def test_a_choice_must_be_a_count(chosen: object) -> None:
    with pytest.raises(WrongResult):
        segment_count(chosen, 3)


def test_a_segment_of_the_usual_size_is_deleted_in_part_only_on_a_full_disk() -> None:
    config = TopicConfig(retention_ms=FOREVER, retention_bytes=90 * MIB)
    log: Any = SimpleNamespace(config=config, segments=log_of(0, 0, 0, 0, 0, size=20 * MIB), high_watermark=50)
    assert limits_within_segment(log, NOW, disk_low=False) is None
    assert limits_within_segment(log, NOW, disk_low=False, disk_full=True) == (0, 20 * MIB, 10 * MIB, None)


@pytest.mark.parametrize("tiered", [False, True])
def test_a_backfill_is_sealed_early_only_in_a_tiered_topic(tiered: bool) -> None:
    config = parse_topic_config({"remote.storage.enable": str(tiered).lower()})
    assert may_roll_early(1, NOW, config) == tiered
