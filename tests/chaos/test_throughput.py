"""The throughput check accepts half of the allowed rate in every minute, and nothing less. No cluster is needed."""

import pytest

from tests.chaos.throughput import Sample, slowest_window

RATE, BACKLOG = 10, 10_000


def slowest(committed, seconds=180):
    return slowest_window([Sample(t, committed(t)) for t in range(seconds + 1)], RATE, BACKLOG)


@pytest.mark.parametrize(
    ("committed", "share"),
    [
        pytest.param(lambda t: 10 * t, 1, id="the full rate"),
        pytest.param(lambda t: 5 * t, 0.5, id="exactly half"),
        pytest.param(lambda t: 200 * (t // 20), 1, id="a commit every 20 s"),
        pytest.param(lambda t: 10 * max(t - 30, 0), 0.5, id="a start after 30 s"),
    ],
)
def test_enough(committed, share):
    window = slowest(committed)
    assert window.share == share and not window.is_too_slow


@pytest.mark.parametrize(
    "committed",
    [
        pytest.param(lambda t: 0, id="nothing"),
        pytest.param(lambda t: 49 * t // 10, id="just under half"),
        pytest.param(lambda t: 700 * (t // 70), id="the full rate in rare bursts"),
        pytest.param(lambda t: 10 * min(t, 149), id="a stall at the end"),
    ],
)
def test_too_slow(committed):
    assert slowest(committed).is_too_slow


def test_a_stall_across_two_calendar_minutes_is_found():
    window = slowest(lambda t: 10 * (t - min(max(t - 40, 0), 40)))
    assert str(window) == "200 of 600 allowed records (33%) from 20 s to 80 s"


def test_a_gap_between_samples_raises_the_allowance():
    assert slowest_window([Sample(0, 0), Sample(100, 400)], RATE, BACKLOG).is_too_slow


def test_there_is_no_verdict_without_a_minute_of_work():
    assert slowest(lambda t: 0, seconds=59) is None
    assert slowest(lambda t: min(1000 * t, BACKLOG)) is None
