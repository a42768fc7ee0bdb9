"""The window of unconfirmed attempts holds about a second of output, and a slow link does not close it."""

import pytest

from flyq.client.handlers.output.window import MAX_SIZE, Window


def settle(window, rate, latency):
    """Confirm full windows at `rate` attempts per second, and return the duration of the last."""
    for _ in range(30):
        window.confirmed(window.size, seconds := latency + window.size / rate)
    return seconds


@pytest.mark.parametrize("rate", [3, 300, 5_000])
def test_the_window_follows_the_rate(rate):
    window = Window(2**25)
    settle(window, 10**6, 0.005)
    assert window.size == MAX_SIZE
    assert 0.9 < settle(window, rate, 0.005) < 1.4


def test_a_burst_within_the_quota_does_not_open_the_window():
    window = Window(2**25)
    for _ in range(1_000):
        window.confirmed(40, 0.0)
    assert window.size == 60


def test_throttle_time_counts_and_is_not_taken_for_latency():
    window = Window(2**25)
    window.size = 1
    for _ in range(10):
        window.confirmed(1, 0.0, throttle_seconds=1.2)
        assert window.size == 1


def test_a_light_load_does_not_close_the_window():
    window = Window(2**25)
    settle(window, 10**6, 0.005)
    window.confirmed(1, 0.5)
    assert window.size == MAX_SIZE


@pytest.mark.parametrize("latency", [0.8, 1.5, 2.5])
def test_latency_does_not_keep_the_window_closed(latency):
    window = Window(2**25)
    window.size = 1
    settle(window, 10**6, latency)
    assert window.size > 500


def test_a_slow_confirmation_never_opens_the_window():
    window = Window(2**25)
    initial = window.size
    window.confirmed(2 * initial, 1.1)
    assert window.size == initial


@pytest.mark.parametrize(("latency", "target"), [(0.01, 1.0), (1.2, 2.4), (10.0, 3.0)])
def test_a_slow_single_attempt_raises_the_target_to_twice_its_time_within_a_limit(latency, target):
    window = Window(2**25)
    window.size = 1
    window.confirmed(1, latency)
    assert settle(window, 300, 0.0) == pytest.approx(target, abs=0.05)


def test_a_full_buffer_admits_only_one_attempt_and_a_closed_window_none():
    window = Window(400)
    assert (window.has_room(1, 99), window.has_room(1, 100), window.has_room(0, 100)) == (True, False, True)
    window.is_closed = True
    assert not window.has_room(0, 0)


@pytest.mark.parametrize(("seconds", "throttle", "is_slow"), [(0.1, 0.0, False), (0.9, 0.0, True), (0.1, 0.1, True)])
def test_output_is_slow_if_it_is_throttled_or_takes_most_of_a_second(seconds, throttle, is_slow):
    window = Window(2**25)
    window.confirmed(10, seconds, throttle)
    assert window.is_slow is is_slow
