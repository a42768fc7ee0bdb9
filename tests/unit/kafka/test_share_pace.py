"""Which share fetches may complete a batch."""

import pytest

from flyq.kafka.share_pace import SharePace
from flyq.model.messages import share as s


def deliver(pace, first, count, now=0.0, lock_ms=30_000):
    runs = [s.Acquired(first, first + count - 1, 1, 0)] if count else []
    pace.delivered([s.ShareFetchResult(0, "", None, 7, 0, count, runs)], lock_ms, now)


def acknowledge(pace, first, count, now, action=s.ACCEPT, partition=0):
    pace.acknowledged(
        [s.AcknowledgedPartition(7, partition, [s.Acknowledgement(first, first + count - 1, action)])], now
    )


def after_poll(count, seconds, action=s.ACCEPT, lock_ms=30_000):
    pace = SharePace()
    deliver(pace, 0, count, lock_ms=lock_ms)
    acknowledge(pace, 0, count, seconds, action)
    return pace


def test_the_first_poll_and_a_limit_below_the_default_are_strict():
    assert not SharePace().completes_batch(500)
    assert after_poll(500, 0).completes_batch(500)
    assert not after_poll(500, 0).completes_batch(499)


@pytest.mark.parametrize(
    ("count", "seconds", "lock_ms", "completes"),
    [(500, 1.6, 30_000, True), (500, 1.7, 30_000, False), (500, 1.7, 60_000, True), (2000, 6, 30_000, True)],
)
def test_the_largest_poll_must_fit_in_half_of_the_lock_duration(count, seconds, lock_ms, completes):
    assert after_poll(count, seconds, lock_ms=lock_ms).completes_batch(500) == completes


@pytest.mark.parametrize("action", [s.RELEASE, s.REJECT, s.RENEW])
def test_only_accepted_records_show_that_a_member_is_fast(action):
    assert not after_poll(500, 0.01, action).completes_batch(500)


def test_a_small_poll_can_only_lower_the_estimate():
    assert not after_poll(499, 0.001).completes_batch(500)
    pace = after_poll(500, 0.01)
    deliver(pace, 500, 10, now=1)
    acknowledge(pace, 500, 10, now=1.01)
    assert pace.completes_batch(500)
    deliver(pace, 510, 10, now=2)
    acknowledge(pace, 510, 10, now=3)
    assert not pace.completes_batch(500)


def test_a_poll_is_timed_to_its_last_acknowledgement():
    pace = after_poll(500, 0.01)
    deliver(pace, 500, 500, now=1)
    acknowledge(pace, 500, 500, now=1.01, action=s.RENEW)
    acknowledge(pace, 500, 499, now=1.01)
    assert not pace.completes_batch(500)
    acknowledge(pace, 999, 1, now=20)
    assert not pace.completes_batch(500)
    deliver(pace, 1000, 500, now=20)
    acknowledge(pace, 1000, 250, now=20.1)
    acknowledge(pace, 1250, 250, now=20.2)
    assert pace.completes_batch(500)


def test_idle_time_is_not_counted():
    pace = after_poll(500, 0.01)
    deliver(pace, 0, 0, now=100)
    pace.acknowledged([], 200)
    assert pace.completes_batch(500)


def test_acknowledgements_of_an_earlier_poll_are_not_counted():
    pace = after_poll(500, 0.01)
    deliver(pace, 500, 500, now=1)
    deliver(pace, 1000, 100, now=20)
    acknowledge(pace, 500, 500, now=20.001)
    acknowledge(pace, 1000, 100, now=20.001, partition=1)
    assert not pace.completes_batch(500)
    acknowledge(pace, 1000, 100, now=20.002)
    assert not pace.completes_batch(500), "the unfinished poll discarded the estimate"
