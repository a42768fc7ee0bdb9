"""The share of time that background work gets, and when its backlog is reported."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from unittest.mock import Mock

import pytest

from flyq.model.limits import GIB, MIB
from flyq.replica.maintenance.backlog_trend import MAX_TIME_SHARE, BacklogTrend
from flyq.replica.maintenance.io_throttle import IoThrottle
from tests.support.clock import ManualClock

USUAL, STEP, HOUR = 0.5, 5, 3600


def follow(size_at: Callable[[int], float], seconds: int = 2 * HOUR) -> Iterator[tuple[int, BacklogTrend]]:
    trend = BacklogTrend(USUAL)
    for second in range(0, seconds, STEP):
        trend.observe(int(size_at(second)), 10_000.0 + second)
        yield second, trend


def reported(size_at: Callable[[int], float], seconds: int = 2 * HOUR) -> list[int]:
    return [second for second, trend in follow(size_at, seconds) if trend.keeps_growing]


def test_the_share_rises_with_the_backlog_up_to_a_limit() -> None:
    shares = [trend.time_share for _, trend in follow(lambda second: second * 10 * MIB, 300)]
    assert shares == sorted(shares) and len(set(shares)) > 10
    assert (shares[0], shares[-1]) == (USUAL, pytest.approx(MAX_TIME_SHARE))


def test_a_large_backlog_that_shrinks_gets_the_usual_share() -> None:
    shares = [trend.time_share for _, trend in follow(lambda second: 100 * GIB - second * 10 * MIB, 300)]
    assert (shares[0], shares[-1]) == (pytest.approx(MAX_TIME_SHARE), USUAL)


@pytest.mark.parametrize("initial", [0, 20 * GIB])
def test_a_backlog_is_cleared_if_the_largest_share_suffices(initial: int) -> None:
    """The writes alone need more than the usual share."""
    trend, size = BacklogTrend(USUAL), initial
    for second in range(0, 8 * HOUR, STEP):
        trend.observe(size, second)
        size = max(0, size + int(STEP * 100 * MIB * (0.7 - trend.time_share)))
        assert not trend.keeps_growing
    assert size < GIB


def test_steady_growth_is_reported_until_the_backlog_shrinks() -> None:
    seconds = reported(lambda second: (HOUR - abs(HOUR - second)) * 5 * MIB)
    assert 8 * 60 <= seconds[0] <= 13 * 60 and HOUR <= seconds[-1] <= HOUR + 24 * 60
    assert seconds == list(range(seconds[0], seconds[-1] + 1, STEP))


def test_growth_by_a_segment_at_a_time_is_reported() -> None:
    assert reported(lambda second: second // 900 * GIB)


@pytest.mark.parametrize("cycle", [100, 600, 1280, HOUR])
def test_growth_is_reported_although_the_backlog_falls_between_rounds_of_sealing(cycle: int) -> None:
    """Evenly loaded partitions seal their segments together. Compaction removes 32 of each 40 MiB that are written."""
    seconds = reported(lambda second: (second // cycle + 1) * cycle * 40 * MIB - second * 32 * MIB, 16 * HOUR)
    assert {*range(14 * HOUR, 16 * HOUR, STEP)} <= {*seconds} and seconds[0] <= max(16 * cycle, 900)


def test_the_report_ends_if_the_backlog_stays_level() -> None:
    seconds = reported(lambda second: min(second, 900) * MIB)
    assert seconds and seconds[-1] < 1500


@pytest.mark.parametrize(
    "size_at",
    [
        lambda second: second % 400 * 10 * MIB,
        lambda second: 0 if second < 600 else 100 * GIB - second * MIB,
        lambda second: second * 1000,
        lambda second: 10 * GIB + (2000 - second % 2000) * 20 * MIB,
    ],
    ids=["passes that keep up", "a rebuild", "a small backlog", "long passes that never end"],
)
def test_work_that_keeps_up_is_not_reported(size_at: Callable[[int], float]) -> None:
    assert not reported(size_at)


def test_a_running_thread_follows_its_share() -> None:
    clock, stopping, shares = ManualClock(), Mock(threading.Event), iter([0.5, 0.8, 0.2])
    stopping.is_set.return_value = stopping.wait.return_value = False
    pace = IoThrottle(clock, Mock(closed=False), stopping, None, shares.__next__)
    for _ in range(3):
        clock.advance(0.004)
        pace(1)
    assert [call.args[0] for call in stopping.wait.call_args_list] == pytest.approx([0.004, 0.001, 0.016])
