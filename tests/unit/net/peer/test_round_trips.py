"""Round trips and the verdict on a slow link (B7)."""

from __future__ import annotations

import pytest

from flyq.net.peer.round_trips import WINDOW_SAMPLES, RoundTrips


class Pair:
    def __init__(self):
        self.now, self.local, self.remote = 100.0, RoundTrips(100.0), RoundTrips(7.0)

    def exchange(self, seconds, count=WINDOW_SAMPLES, busy=None):
        for _ in range(count):
            self.now += 0.25
            if busy is not None:
                getattr(self, busy).busy_seconds += 0.1
            self.local.record_pong(self.remote.pong(self.local.ping(self.now)), self.now + seconds)
        return self.local.state(self.now + seconds, self.now + seconds)


def test_a_link_is_slow_only_while_every_round_trip_is_long():
    pair = Pair()
    assert not pair.exchange(0.5, WINDOW_SAMPLES - 1).slow
    state = pair.exchange(0.5, 1)
    assert state.slow and state.round_trip == state.ping_age == pytest.approx(0.5)
    assert not pair.exchange(0.01, 1).slow
    assert not pair.exchange(0.5, WINDOW_SAMPLES - 1).slow


@pytest.mark.parametrize("end", ["local", "remote"])
def test_a_busy_broker_neither_causes_nor_clears_the_verdict(end):
    pair = Pair()
    assert not pair.exchange(0.5, 100, busy=end).slow
    assert pair.exchange(0.5).slow
    assert pair.exchange(0.5, busy=end).slow


def test_responses_after_a_pause_do_not_make_a_link_slow():
    local, remote = RoundTrips(0.0), RoundTrips(0.0)
    for number in range(WINDOW_SAMPLES):
        local.record_pong(remote.pong(local.ping(number / 4)), 10 + number / 1000)
    assert not local.state(10.1, 10.1).slow


@pytest.mark.parametrize("body", [b"", b"x", bytes(100)])
def test_a_body_without_times_confirms_the_link_but_measures_nothing(body):
    link = RoundTrips(0.0)
    assert link.pong(body) == b""
    link.record_pong(body, 5.0)
    assert link.state(5.0, 5.5) == (0.5, 0.5, None, False)


def test_a_time_in_the_future_does_not_confirm_later_pings():
    link = RoundTrips(0.0)
    link.record_pong(b"\xff" * 16, 1.0)
    assert link.state(1.0, 3.0).ping_age == 2.0
