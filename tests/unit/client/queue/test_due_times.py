"""Due times, and their limit by retention."""

from datetime import UTC, datetime, timedelta
from math import inf, nan

import pytest

import flyq
from flyq.client.queue import due_times
from flyq.client.queue.due_times import NOT_BEFORE, Retention, wait_of
from flyq.client.queue.locked_jobs import LockedJob, LockedJobs
from flyq.model.messages.share import RETURN

HOUR, DAY = 3_600_000, 86_400_000
NOW = 20_000 * DAY


def record(*values, age=0):
    return flyq.ConsumerRecord("t", 0, 0, NOW - age, None, b"", [("a", b"b"), *((NOT_BEFORE, v) for v in values)])


@pytest.mark.parametrize(
    ("when", "due"),
    [
        (1.5, NOW + 1_501),
        (timedelta(days=-1), NOW - DAY + 1),
        (datetime(1970, 1, 2, microsecond=1, tzinfo=UTC), DAY + 1),
        (datetime(1900, 1, 1, tzinfo=UTC), 0),
    ],
)
def test_a_due_time_is_rounded_up(monkeypatch, when, due):
    monkeypatch.setattr(due_times, "wall_ms", lambda: NOW)
    assert flyq.not_before(when) == {NOT_BEFORE: b"%d" % due}


@pytest.mark.parametrize("when", [nan, inf, NOW, NOW / 1000, timedelta.max, "10m", None])
def test_invalid_times(when):
    with pytest.raises(flyq.errors.UsageError):
        flyq.not_before(when)


@pytest.mark.parametrize(
    ("delay", "age", "expiry", "wait", "warns"),
    [
        (0, 0, DAY, 0, False),
        (1, 0, DAY, 50, False),
        (23 * HOUR, 0, DAY, 23 * HOUR, False),
        (23 * HOUR + 1, 0, DAY, 23 * HOUR, True),
        (5 * HOUR, 20 * HOUR, DAY, 3 * HOUR, True),
        (2 * HOUR, 23 * HOUR, DAY, 0, True),
        (60_000, 2 * DAY, DAY, 60_000, False),
        (HOUR, 0, 10_000, 9_000, True),
        (400 * DAY, 0, inf, 24 * DAY, False),
    ],
)
def test_the_wait(delay, age, expiry, wait, warns):
    found, warning = wait_of(record(b"1", b"%d" % (NOW + delay), age=age), {"t": Retention(expiry)}, NOW)
    assert (found, "retention.ms" in warning) == (wait, warns)


@pytest.mark.parametrize("value", [b"-1", b"1714564800", b"1.5", b"\xff", pytest.param(b"9" * 5_000, id="long")])
def test_a_malformed_header_is_reported(value):
    wait, warning = wait_of(record(value), {}, NOW)
    assert wait == 0 and NOT_BEFORE in warning


@pytest.mark.parametrize("value", [None, b""])
def test_an_empty_header_is_no_due_time(value):
    assert wait_of(record(value), {}, NOW) == (0, "")


def test_postponed_jobs_enlarge_the_next_fetch():
    jobs = LockedJobs(3600)
    jobs.start_reading(1, None)
    jobs.postpone(LockedJob((1, 0), record(), 1, 1), 500, 0)
    assert [(outcome.action, outcome.delay_ms) for outcome in jobs.take_outcomes()] == [(RETURN, 500)]
    assert (jobs.take(0), jobs.unsettled, jobs.demand(0), jobs.demand(1)) == (None, 1, 2, 1)
