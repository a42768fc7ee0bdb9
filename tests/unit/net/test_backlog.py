"""When a TLS port refuses the connections in its backlog."""

from __future__ import annotations

import heapq
from random import Random

import pytest

from flyq.model.limits import MAX_BACKLOG_WAIT_MS
from flyq.net.backlog import MAX_DEPARTURES, SHORT_WAIT_SECONDS, BacklogPolicy

MAX_WAIT = MAX_BACKLOG_WAIT_MS / 1000


def busy_policy() -> BacklogPolicy:
    policy = BacklogPolicy()
    assert not policy.must_refuse(0, 0, False)
    return policy


def test_a_burst_that_can_be_served_in_time_is_not_refused() -> None:
    policy = busy_policy()
    assert not any(policy.must_refuse(60 + n, MAX_WAIT, n < MAX_DEPARTURES - 1) for n in range(100))


def test_refusals_continue_until_the_wait_is_short() -> None:
    policy = busy_policy()
    waits = [MAX_WAIT + 0.1, 3, SHORT_WAIT_SECONDS, 3]
    assert [policy.must_refuse(60, waited, False) for waited in waits] == [True, True, False, False]


def test_clients_that_leave_without_a_wait_cause_no_refusal() -> None:
    policy = busy_policy()
    assert not any(policy.must_refuse(60, 0, True) for _ in range(2 * MAX_DEPARTURES))
    assert not policy.must_refuse(60, 3, False)


def test_a_pause_of_an_idle_broker_causes_no_refusal() -> None:
    policy = busy_policy()
    policy.on_empty()
    assert not policy.must_refuse(60, 30, False)


@pytest.mark.parametrize("timeout", [2, 5, 10, 30])
def test_a_storm_ends_and_most_handshakes_are_useful(timeout: float) -> None:
    """A login takes 0.3 s after its handshake begins. A client retries within a second of a refusal or a timeout."""
    clients, handshakes_per_second, random = 1000, 30, Random(1)
    policy, now, logins = BacklogPolicy(), 0.0, 0
    attempts = sorted(random.uniform(0, 3) for _ in range(clients))
    while attempts and now < 2 * clients / handshakes_per_second:
        arrived = heapq.heappop(attempts)
        if arrived > now:
            policy.on_empty()
            now = arrived
        waited = now - arrived
        failed_at = arrived + timeout
        if policy.must_refuse(now, waited, waited > timeout):
            failed_at = min(now, failed_at)
        elif waited <= timeout:
            now += 1 / handshakes_per_second
            if waited + 0.3 <= timeout:
                logins += 1
                continue
        heapq.heappush(attempts, failed_at + random.uniform(0.5, 1))
    assert logins == clients
