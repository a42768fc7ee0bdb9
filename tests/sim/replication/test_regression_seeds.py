"""Regression seeds, listed by the bug that they found.

The simulation has changed since, so a seed may no longer reach its bug. The unit test or scenario that each entry names
is the reliable regression test.
"""

from __future__ import annotations

from functools import partial

import pytest

from tests.sim.replication.run import run_seed

without_late_acks = partial(run_seed, late_acks=False)
"""As the simulation was when it found these: the trap came later."""

FOUND = {
    # The log start lies within a batch: the follower began at that batch, was behind the start still, and began again
    # for ever. `unit/replica/core/test_follower.py::test_f6_a_start_within_a_batch`.
    "a start within a batch restarts for ever": 55,
    # A flush failed; the next process under the same boot read the page cache, joined the ISR with records that no disk
    # had, and an acknowledgement counted them. `replica/disk_failure.py`.
    "a failed flush is believed by the next life": 378,
    # A copy was to be set aside on a full disk; the follower forgot that it was, and waited for ever.
    "a full disk while a copy is set aside": 1006,
    # A follower whose disk hung, at the high watermark but behind the end, joined and left the ISR as fast as metadata
    # went. `unit/replica/core/test_leader.py::test_l7_a_lagging_follower_does_not_join_despite_the_high_watermark`.
    "in and out of the ISR": 200_104,
    # A bit of a batch header turned, so that a cut above HW seemed to go below it, and the process ended.
    # `unit/replica/core/test_follower.py::test_f5_a_damaged_header_is_not_fatal`.
    "a damaged header ends the process": 200_536,
    # A follower that began anew was told what the leader's newest windows still had of producers, not what stood at the
    # start: cut back, it knew less than its log. `unit/replica/core/test_leader.py::test_f6_a_push_from_the_log_...`.
    "a new copy forgets its producers": 20_422,
    "a new copy forgets its producers, again": 20_524,
    # The log start lies within a batch: a new copy was told of that batch before it came.
    "a new copy knows its first batch beforehand": 50_268,
    # M was raised between commit and answer: a copy of the request was acknowledged with fewer than M holders.
    # `unit/replica/core/test_leader.py::test_l6_a_duplicate_is_acknowledged_only_while_m_are_in_sync`.
    "a copy is acknowledged by fewer than M": 40_781,
    # A push that asked nothing began a copy anew, without the producers before its start.
    # `unit/replica/core/test_leader.py::test_f6_every_push_from_the_log_start_carries_producer_state`.
    "a copy begun by an ordinary push knows no producers": 300_000_137,
    # The leader's copy was damaged, and the oracle took what was committed from a copy with an older epoch there (the
    # oracle's mistake, I5).
    "committed at a leader whose copy is damaged": 1_795_594_442_494,
    # DropReplica was proposed again in the epoch that showed it done, so that epochs rose without end.
    "dropped again and again": 143,
}


@pytest.mark.parametrize("seed", FOUND.values(), ids=list(FOUND))
def test_regression_seeds(seed: int) -> None:
    without_late_acks(seed, raft=False)


COMPACTED = {
    # The leader's start lay within a hole that began at 0; a copy that ended below the start was to begin anew there,
    # below what it knew as high watermark, and ended its process instead (F6, L10).
    "a copy begins anew at the hole that holds the start": 1_795_577_398_473,
    # A push was to begin behind the leader's start, within the hole that holds it; so it began at the start, and a copy
    # began anew with it, without the producers that stood there (F6, P2).
    "a push that begins at the start by way of a hole": 1_795_579_055_101,
    # A power cut took the first of several unflushed batches, and left the bytes of those behind it: recovery cut them
    # off, and the ledger took them for batches that were never there (the oracle's mistake, I9).
    "a power cut that takes from the middle": 782_960_328,
    # The leader's start lay within a hole that began at 0. A new copy, empty at 0, took that hole without beginning
    # anew, and so without the leader's tombstone horizon: as a leader it would have told nobody of it (F6, S8).
    "an empty copy at the hole that holds the start learns the horizon": 5_000_115,
    # The start had moved into the leader's compacted part. A copy that began anew there was not told of a producer's
    # batch that had become a hole, and knew less than its newest five until it had caught up (the oracle's mistake,
    # I13 and S8).
    "a copy begun among compacted batches knows its producers later": 1_797_984_047_205,
}


@pytest.mark.parametrize("seed", COMPACTED.values(), ids=list(COMPACTED))
def test_regression_seeds_in_compacted_topics(seed: int) -> None:
    without_late_acks(seed, raft=False, compact=True)


UNDER_RAFT = {
    # A power cut took the newest batch of a producer, so that it was idle for longer than the oracle thought, and its
    # state expired (the oracle's mistake, P4 and I13).
    "a power cut makes a producer idle for longer": 1_795_599_229_380,
}


@pytest.mark.parametrize("seed", UNDER_RAFT.values(), ids=list(UNDER_RAFT))
def test_regression_seeds_under_raft(seed: int) -> None:
    without_late_acks(seed, raft=True)


def test_a_flush_fails_on_a_sole_replica_that_has_not_applied_its_reassignment() -> None:
    """S3 allows the loss, although the committed metadata already lists more replicas."""
    assert run_seed(1_991_816_543, 1500, moves=True).counts["only copy spoiled"]
