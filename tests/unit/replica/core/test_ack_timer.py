"""The timing of appends (B12)."""

from __future__ import annotations

import pytest

from flyq.model.ids import PartitionId
from flyq.replica.core.ack_timer import MAX_AGE_SECONDS, WINDOW_SECONDS, AckTimer

P = PartitionId(1, 0)


@pytest.fixture
def timer():
    """Three appends at the times 0, 1 and 2, which only broker 2 has acknowledged."""
    timer = AckTimer()
    for number, seconds in enumerate((0.25, 0.75, 0.25)):
        timer.start(P, [2, 3], number + 1, number)
        timer.reached(P, 2, number + 1, number + seconds)
    return timer


def test_the_longest_sample_never_decides(timer):
    assert timer.delays(3) == {2: 0.25, 3: 2}


def test_unfinished_samples_count_while_producers_wait_for_them(timer):
    assert timer.delays(50) == {3: 49}
    assert timer.delays(MAX_AGE_SECONDS + 3) == timer.pending == {}


def test_samples_end_when_their_replica_leaves_the_quorum(timer):
    timer.keep_only(P, [1, 2], 5)
    assert timer.delays(9)[3] == 4
    assert timer.delays(6 + WINDOW_SECONDS) == timer.pending == {}


def test_a_former_leader_does_not_blame_its_followers(timer):
    timer.forget(P)
    assert timer.delays(9) == {2: 0.25}


def test_a_single_sample_counts_only_if_it_is_long():
    timer = AckTimer()
    timer.start(P, [2], 1, 0)
    assert (timer.delays(1), timer.delays(5)) == ({}, {2: 5})
