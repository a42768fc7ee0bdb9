"""Compaction planning: when to compact, up to which offset, and which segments to merge (S8)."""

from __future__ import annotations

import pytest

from flyq.model.errors import InvalidConfig
from flyq.model.settings.topic_config import FOREVER, TopicConfig, canonical_config, parse_topic_config
from flyq.storage.compaction.strategy import (
    MAX_MARKS,
    CompactionView,
    compactable,
    expired_below,
    fits,
    marks_after,
    segments_to_compact,
)
from flyq.storage.files.log_types import SegmentInfo
from tests.support.storage.log_inspection import marks_are_ordered

NOW = 1_000_000


def segments(*sizes: int, newest: int = 0) -> tuple[SegmentInfo, ...]:
    """Of 10 offsets each; the last one is active."""
    return tuple(SegmentInfo(10 * n, 10 * n + 10, s, newest + n, n < len(sizes) - 1) for n, s in enumerate(sizes))


def config(**changes: object) -> TopicConfig:
    return TopicConfig(cleanup_policy="compact", **changes)  # type: ignore[arg-type]


def view(*sizes: int, clean: int = 0, since: int = -1, due: bool = False) -> CompactionView:
    return CompactionView(segments(*sizes, 0)[:-1], clean, since, due)


def test_only_sealed_segments_below_the_high_watermark() -> None:
    found = segments(100, 100, 100, 100)
    assert compactable(found, config(), NOW, 40) == found[:3]
    assert compactable(found, config(), NOW, 29) == found[:2]
    assert compactable(found[3:], config(), NOW, 40) == ()


def test_the_youngest_stay_untouched() -> None:
    found = segments(100, 100, 100, 100, newest=NOW - 2)
    assert compactable(found, config(min_compaction_lag_ms=1), NOW, 40) == found[:2]
    assert compactable(found, config(min_compaction_lag_ms=10), NOW, 40) == ()


@pytest.mark.parametrize(
    ("seen", "ratio", "chosen"),
    [
        (view(100, 100), 0.5, 2),
        (view(100, 100, clean=10), 0.5, 2),
        (view(150, 100, clean=10), 0.5, 0),
        (view(150, 100, clean=10), 0.4, 2),
        (view(150, 100, clean=20), 0.0, 0),
        (view(150, 100, clean=20, due=True), 0.5, 2),
        (view(), 0.0, 0),
    ],
)
def test_compaction_starts_at_the_dirty_ratio(seen: CompactionView, ratio: float, chosen: int) -> None:
    assert segments_to_compact(seen, config(min_cleanable_dirty_ratio=ratio), NOW) == chosen


def test_no_record_waits_longer_than_the_longest_lag() -> None:
    waits = config(min_cleanable_dirty_ratio=1.0, max_compaction_lag_ms=100)
    assert segments_to_compact(view(500, 1, clean=10, since=NOW - 100), waits, NOW) == 2
    assert segments_to_compact(view(500, 1, clean=10, since=NOW - 99), waits, NOW) == 0
    never = config(min_cleanable_dirty_ratio=1.0, max_compaction_lag_ms=FOREVER)
    assert segments_to_compact(view(500, 1, clean=10, since=0), never, NOW) == 0


def test_strategies_have_names() -> None:
    eager = config(min_cleanable_dirty_ratio=1.0, compaction_strategy="eager")
    assert segments_to_compact(view(500, 1, clean=10), eager, NOW) == 2
    assert segments_to_compact(view(500, 1, clean=20), eager, NOW) == 0
    with pytest.raises(InvalidConfig, match="dirty-ratio"):
        segments_to_compact(view(1), config(compaction_strategy="dirty-ration"), NOW)


def test_small_neighbours_become_one() -> None:
    segment = SegmentInfo(10, 20, 40, 0, True)
    assert fits(segment, 60, 0, 100, 20)
    assert not fits(segment, 61, 0, 100, 20)
    assert not fits(segment, 60, 0, 100, 19)


def test_a_tombstones_time_begins_with_the_pass_that_met_it() -> None:
    keep = config(delete_retention_ms=1000)
    marks = marks_after((), 0, 50, NOW, has_tombstones=True)
    assert marks == ((50, NOW),)
    assert expired_below(marks, keep, NOW + 999) == 0
    assert expired_below(marks, keep, NOW + 1000) == 50
    marks = marks_after(marks, 0, 80, NOW + 500, has_tombstones=False)
    assert marks == ((50, NOW),)
    marks = marks_after(marks, 0, 90, NOW + 600, has_tombstones=True)
    assert expired_below(marks, keep, NOW + 1000) == 50
    marks = marks_after(marks, 50, 90, NOW + 1000, has_tombstones=False)
    assert marks == ((90, NOW + 600),)


def test_a_clock_set_back_shortens_no_time() -> None:
    marks = marks_after(((50, NOW),), 0, 60, NOW - 500, has_tombstones=True)
    assert marks == ((50, NOW), (60, NOW))


def test_marks_are_bounded_and_only_lengthen_times() -> None:
    marks: tuple[tuple[int, int], ...] = ()
    begun = {}
    for number in range(1, 200):
        begun[number * 10] = NOW + number * number
        marks = marks_after(marks, 0, number * 10, NOW + number * number, has_tombstones=True)
        assert len(marks) <= MAX_MARKS and marks_are_ordered(marks)
    for offset, at in begun.items():
        mark_time = next(time for mark, time in marks if mark >= offset)
        assert mark_time >= at


def test_policies_and_ratios_have_one_form() -> None:
    found = canonical_config({"cleanup.policy": "delete, compact", "min.cleanable.dirty.ratio": ".25"})
    assert found == {"cleanup.policy": "compact,delete", "min.cleanable.dirty.ratio": "0.25"}
    parsed = parse_topic_config(found)
    assert parsed.compacts and parsed.deletes and parsed.min_cleanable_dirty_ratio == 0.25
    assert not TopicConfig().compacts and TopicConfig().deletes
    assert not config().deletes
    for bad in ({"cleanup.policy": ","}, {"cleanup.policy": "compact,purge"}, {"min.cleanable.dirty.ratio": "nan"},
                {"min.cleanable.dirty.ratio": "1.1"}, {"min.cleanable.dirty.ratio": "half"}):  # fmt: skip
        with pytest.raises(InvalidConfig):
            canonical_config(bad)
