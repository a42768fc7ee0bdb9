"""The window of `confirm="commit"` holds about a second of output, and a slow link does not close it."""

import pytest

from flyq.client.group.commit_window import CommitWindow


def settle(window, rate, latency):
    """Confirm full windows at `rate` attempts per second, and return the duration of the last."""
    for _ in range(30):
        window.confirmed(window.size, seconds := latency + window.size / rate)
    return seconds


@pytest.mark.parametrize("rate", [3, 300, 10_000])
def test_the_window_follows_the_rate(rate):
    window = CommitWindow(20_000)
    settle(window, 10**6, 0.005)
    assert window.size == 20_000
    assert 0.9 < settle(window, rate, 0.005) < 1.4


def test_a_burst_within_the_quota_does_not_open_the_window():
    window = CommitWindow(20_000)
    for _ in range(1_000):
        window.confirmed(20, 0.0)
    assert window.size == 60


def test_throttle_time_counts_and_is_not_taken_for_latency():
    window = CommitWindow(20_000)
    window.size = 1
    for _ in range(10):
        window.confirmed(1, 0.0, throttle_seconds=1.2)
        assert window.size == 1


def test_a_light_load_does_not_close_the_window():
    window = CommitWindow(20_000)
    settle(window, 10**6, 0.005)
    window.confirmed(1, 0.5)
    assert window.size == 20_000


@pytest.mark.parametrize("latency", [0.8, 1.5, 2.5])
def test_latency_does_not_keep_the_window_closed(latency):
    window = CommitWindow(20_000)
    window.size = 1
    settle(window, 10**6, latency)
    assert window.size > 500


def test_a_small_limit_applies_from_the_start():
    assert CommitWindow(4).size == 4


def test_a_slow_confirmation_never_opens_the_window():
    window = CommitWindow(20_000)
    initial = window.size
    window.confirmed(2 * initial, 1.1)
    assert window.size == initial


@pytest.mark.parametrize(("latency", "target"), [(0.01, 1.0), (1.2, 2.4), (10.0, 3.0)])
def test_a_slow_single_attempt_raises_the_target_to_twice_its_time_within_a_limit(latency, target):
    window = CommitWindow(20_000)
    window.size = 1
    window.confirmed(1, latency)
    assert settle(window, 300, 0.0) == pytest.approx(target, abs=0.05)
