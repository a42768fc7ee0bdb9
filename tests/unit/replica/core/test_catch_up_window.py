"""The catch-up window fills a link and keeps its queue short (L17), on a model of leaders that share one link."""

import heapq
import itertools
import random

import pytest

from flyq.model.ids import PartitionId
from flyq.replica.core.catch_up import (
    IDLE_SECONDS,
    INITIAL_WINDOW_BYTES,
    MAX_WINDOW_BYTES,
    RESERVATION_SECONDS,
    CatchUpWindow,
)
from flyq.replica.core.links import Link
from flyq.replica.core.messages import PeerFrame
from flyq.replica.core.outputs import Now

MBIT_100 = 12.5e6
TICK_SECONDS = 0.025


def at(seconds):
    return Now(seconds, int(seconds * 1000))


class SharedLink:
    """Leaders with endless backlogs."""

    def __init__(self, rate=MBIT_100, round_trip=0.001, batch=16_000, leaders=2, jitter=0):
        self.rate, self.round_trip = rate, round_trip
        self._batch, self._jitter = batch, jitter
        self._now = self._free_at = 0.0
        self._events, self._numbers, self._random = [], itertools.count(1), random.Random(1)
        for _ in range(leaders):
            self.add_leader()

    def add_leader(self, window=None):
        window = window or CatchUpWindow()
        self._push(window, 0)
        self._schedule(self._now + self._random.uniform(0, TICK_SECONDS), window, None)

    def _schedule(self, time, window, size):
        """Schedule the echo of a frame, or a tick if `size` is None."""
        heapq.heappush(self._events, (time, seq := next(self._numbers), window, size))
        return seq

    def _push(self, window, size):
        window.pushed(size, at(self._now))
        self._free_at = max(self._free_at, self._now) + size / self.rate
        echo_at = self._free_at + self.round_trip + self._random.uniform(0, self._jitter)
        window.framed(self._schedule(echo_at, window, size), window.queued, self._now)

    def run(self, seconds):
        """Return the bytes per second, and the p90 of the time that another push would wait."""
        end, delivered, waits = self._now + seconds, 0, []
        while self._now < end:
            self._now, seq, window, size = heapq.heappop(self._events)
            if size is None:
                waits.append(max(self._free_at - self._now, 0))
                self._schedule(self._now + TICK_SECONDS, window, None)
            else:
                delivered += size
                window.confirmed(seq, self._now)
            while window.has_room(at(self._now)):
                self._push(window, max(window.push_bytes // self._batch, 1) * self._batch)
            if window.needs_empty_push(self._now):
                self._push(window, 0)
        return delivered / seconds, sorted(waits)[len(waits) * 9 // 10]


@pytest.mark.parametrize(
    ("options", "max_wait"),
    [
        ({}, 0.1),
        ({"leaders": 1}, 0.1),
        ({"leaders": 6}, 0.1),
        ({"rate": MBIT_100 / 10}, 0.15),
        ({"round_trip": 0.05}, 0.1),
        ({"round_trip": 0.2}, 0.2),
        ({"batch": 1_000_000}, 0.2),
        ({"jitter": 0.06}, 0.1),
    ],
    ids=str,
)
@pytest.mark.slow
def test_a_narrow_link_is_full_but_its_queue_is_short(options, max_wait):
    link = SharedLink(**options)
    rate, wait = link.run(25)
    assert rate > 0.9 * link.rate and wait < max_wait


@pytest.mark.parametrize("batch", [16_000, 1_000_000])
def test_a_wide_distant_link_gets_the_largest_window(batch):
    rate, _ = SharedLink(rate=1e10, round_trip=0.05, batch=batch, leaders=1).run(5)
    assert rate > 0.9 * MAX_WINDOW_BYTES / 0.05


@pytest.mark.slow
def test_leaders_that_start_later_do_not_keep_adding_to_the_queue():
    link = SharedLink(leaders=1)
    for _ in range(4):
        link.run(2)
        link.add_leader()
    link.run(13)
    assert link.run(10)[1] < 0.1


def window_after_echoes(*times):
    """Return the window of a link whose heartbeats were sent and confirmed at these pairs of times."""
    link = Link(1, 1, times[0][0])
    for sent_at, confirmed_at in times:
        [frame] = link.frames([], [], sent_at)
        link.record_frame(PeerFrame(2, 1, frame.seq, frame.seq))
        link.measure_round_trip(confirmed_at)
    return link.catch_up


def test_a_slow_first_echo_does_not_lengthen_the_queue():
    link = SharedLink(round_trip=0.2, batch=1_000_000, leaders=0)
    for _ in range(2):
        link.add_leader(window_after_echoes((-2, -1.999), (-1, -0.9)))
    link.round_trip = 0.001
    rate, wait = link.run(9)
    assert rate > 0.9 * link.rate and wait < 0.2


def test_an_old_round_trip_does_not_slow_a_link_that_has_become_distant():
    link = SharedLink(round_trip=0.2, leaders=0)
    link.add_leader(window_after_echoes((-20, -19.999), (-1, -0.8)))
    assert link.run(9)[0] > 0.85 * link.rate


@pytest.mark.parametrize("change", [{"round_trip": 0.15}, {"rate": MBIT_100 / 5}, {"rate": MBIT_100 * 10}], ids=str)
def test_the_window_follows_a_change_of_the_link(change):
    link = SharedLink()
    link.run(5)
    vars(link).update(change)
    link.run(8)
    rate, wait = link.run(5)
    assert rate > 0.9 * link.rate and wait < 0.15


def test_a_read_holds_room_until_it_ends_or_expires():
    window, partition = CatchUpWindow(), PartitionId(1, 0)
    window.reserve(partition, window.size, 0.0)
    assert not window.has_room(at(0.0))
    window.release(partition)
    assert window.has_room(at(0.0))
    window.reserve(partition, window.size, 0.0)
    assert window.has_room(at(RESERVATION_SECONDS))


@pytest.mark.parametrize("is_lost", [False, True])
def test_the_window_starts_small_after_an_idle_time_or_on_a_new_connection(is_lost):
    window = CatchUpWindow()
    window.pushed(MAX_WINDOW_BYTES, at(0.0))
    window.framed(1, MAX_WINDOW_BYTES, 0.0)
    window.confirmed(1, 0.0)
    assert window.size == MAX_WINDOW_BYTES
    if is_lost:
        window.pushed(MAX_WINDOW_BYTES, at(0.0))
        window.framed(2, MAX_WINDOW_BYTES, 0.0)
        window.lost()
    assert window.has_room(at(0.0 if is_lost else 2 * IDLE_SECONDS)) and window.size == INITIAL_WINDOW_BYTES
