"""A flush waits for the clients that were just answered only while they usually return (L15, O1)."""

from math import inf

import pytest

from flyq.model.returning_clients import (
    MAX_SCORE,
    MAX_WINDOW_SECONDS,
    MIN_WINDOW_SECONDS,
    WAIT_FROM_SCORE,
    ReturningClients,
)


def waits(returning, returns):
    """Answer eight clients for each number in `returns`, of which that many return. Return which flushes waited."""
    waited = []
    for count in returns:
        returning.answered(8, 0.004, 0.0)
        waited.append(returning.wait_until > 0)
        for _ in range(count):
            if returning.window_end > 0:
                returning.returned()
    return waited


def test_waiting_begins_once_clients_have_returned_several_times_however_long_they_did_not():
    waited = waits(ReturningClients(), [0] * 20 + [6] * (WAIT_FROM_SCORE + 1))
    assert waited == [False] * (20 + WAIT_FROM_SCORE) + [True]


def test_waiting_ends_after_a_few_flushes_however_long_it_has_helped():
    returning = ReturningClients()
    waits(returning, [8] * 50)
    assert sum(waits(returning, [5] * 20)) == MAX_SCORE - WAIT_FROM_SCORE + 1


def test_occasional_bursts_start_no_waiting():
    assert not any(waits(ReturningClients(), [8, 8, 4, 3, 5] * 10))


def test_the_wait_ends_when_three_quarters_have_returned():
    returning = ReturningClients()
    waits(returning, [8] * WAIT_FROM_SCORE + [5])
    assert returning.wait_until > 0
    returning.returned()
    assert returning.wait_until == returning.window_end == -inf


@pytest.mark.parametrize(("commit", "window"), [(0.0002, MIN_WINDOW_SECONDS), (0.004, 0.002), (5, MAX_WINDOW_SECONDS)])
def test_clients_have_half_the_commit_time_to_return_within_limits(commit, window):
    returning = ReturningClients()
    returning.answered(8, commit, 10.0)
    assert returning.window_end == pytest.approx(10.0 + window)
