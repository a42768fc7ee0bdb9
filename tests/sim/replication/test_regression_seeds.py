"""Regression seeds, listed by the bug that they found.

The simulation has changed since, so a seed may no longer reach its bug. The unit test or scenario that each entry names
is the reliable regression test.
"""

from __future__ import annotations

import errno
from functools import partial

import pytest

from flyq.metadata.commands.commands import CreateTopic, PartitionTarget, ReassignPartitions
from tests.sim.replication.faults import Faults
from tests.sim.replication.run import run_seed
from tests.sim.replication.world import World

pytestmark = pytest.mark.slow

without_late_acks = partial(run_seed, late_acks=False)
"""These seeds were found without the `late_acks` trap, which changes the random draws."""

WITH_IDEAL_LOG = {
    # The log start was within a batch. The follower was reset to that batch, was still behind the log start, and was
    # reset endlessly. See `unit/replica/core/test_follower.py::test_f6_a_start_within_a_batch`.
    "a log start within a batch resets endlessly": 55,
    # After a failed flush, the next process read the page cache and joined the ISR with records that were on no disk.
    # An acknowledgement then counted them. See `replica/disk_failure.py`.
    "the next process trusts a failed flush": 378,
    # A full disk interrupted the quarantine of a replica. The follower did not retry it, and waited forever.
    "a full disk during a quarantine": 1006,
    # A follower with a stalled disk had reached the high watermark but not the log end, and kept joining and leaving
    # the ISR. See
    # `unit/replica/core/test_leader.py::test_l7_a_lagging_follower_does_not_join_despite_the_high_watermark`.
    "a follower repeatedly joins and leaves the ISR": 200_104,
    # A bit flipped in a batch header, so a truncation above the high watermark seemed to go below it and ended the
    # process. See `unit/replica/core/test_follower.py::test_f5_a_damaged_header_is_not_fatal`.
    "a damaged header ends the process": 200_536,
    # A follower that was reset received the leader's current producer windows instead of the state at the log start.
    # After a truncation, its producer state was incomplete. See
    # `unit/replica/core/test_leader.py::test_f6_a_push_from_the_log_...`.
    "a reset replica loses producer state": 20_422,
    "a reset replica loses producer state, second seed": 20_524,
    # The log start was within a batch, and the producer state sent to a reset replica already included that batch.
    "a reset replica's producer state includes its first batch": 50_268,
    # min.insync.replicas was raised between the commit and the response, and a duplicate was acknowledged with too few
    # replicas. See `unit/replica/core/test_leader.py::test_l6_a_duplicate_is_acknowledged_only_while_m_are_in_sync`.
    "a duplicate is acknowledged below min.insync.replicas": 40_781,
    # An ordinary push reset a replica, without the producer state at its log start. See
    # `unit/replica/core/test_leader.py::test_f6_every_push_from_the_log_start_carries_producer_state`.
    "a reset by an ordinary push has no producer state": 300_000_137,
    # The leader's replica was damaged, and the oracle took the committed batch from a replica with an older epoch (an
    # oracle bug, I5).
    "a commit at a damaged leader": 1_795_594_442_494,
    # DropReplica was proposed again in the epoch in which it had completed, so epochs rose endlessly.
    "a replica is dropped repeatedly": 143,
}


@pytest.mark.parametrize("seed", WITH_IDEAL_LOG.values(), ids=list(WITH_IDEAL_LOG))
def test_regression_seeds(seed: int) -> None:
    without_late_acks(seed, raft=False)


COMPACTED = {
    # The leader's log start was within a compaction hole that began at 0. A replica that ended below the log start had
    # to reset to below its high watermark, and ended its process instead (F6, L10).
    "a reset to the hole that contains the log start": 1_795_577_398_473,
    # A push began after the leader's log start, but within the hole that contains it. It therefore reset the replica
    # without carrying producer state (F6, P2).
    "a push within the hole that contains the log start": 1_795_579_055_101,
    # A power cut lost the first of several unflushed batches but kept the later ones. Recovery truncated those, and the
    # ledger did not record them as lost (an oracle bug, I9).
    "a power cut loses a batch in the middle": 782_960_328,
    # The leader's log start was within a hole that began at 0. An empty replica appended that hole without a reset, and
    # so missed the tombstone horizon that it would have to report as a leader (F6, S8).
    "an empty replica learns the tombstone horizon": 5_000_115,
    # The log start was within the leader's compacted range. A replica that was reset there lacked a producer's batch
    # that had become a hole, until it caught up (an oracle bug, I13 and S8).
    "a reset into the compacted range delays producer state": 1_797_984_047_205,
}


@pytest.mark.parametrize("seed", COMPACTED.values(), ids=list(COMPACTED))
def test_regression_seeds_in_compacted_topics(seed: int) -> None:
    without_late_acks(seed, raft=False, compact=True)


UNDER_RAFT = {
    # A power cut lost a producer's newest batch, so the producer was idle for longer than the oracle assumed, and
    # expired (an oracle bug, P4 and I13).
    "a power cut makes a producer idle for longer": 1_795_599_229_380,
}


@pytest.mark.parametrize("seed", UNDER_RAFT.values(), ids=list(UNDER_RAFT))
def test_regression_seeds_under_raft(seed: int) -> None:
    without_late_acks(seed, raft=True)


def test_a_flush_fails_on_a_sole_replica_that_has_not_applied_its_reassignment() -> None:
    """S3 allows the loss, although the committed metadata already lists more replicas."""
    world = World(0, 3)
    faults, node = Faults(world), world.nodes[1]
    for broker in world.all_nodes:
        world.begin(broker)
    world.elect()
    world.run_until(3.0)
    world.apply_command(CreateTopic("t", 1, 1, {"flush.policy": "interval", "flush.ms": "500"}, replicas=[[1]]))
    world.run_until(4.0)
    [partition] = world.partitions()
    node.metadata_stalled_until = 6.0
    assert world.apply_command(ReassignPartitions([PartitionTarget(*partition, [1, 2])])).reply.ok
    world.clients.produce_at(node, partition)
    world.run_until(4.2)
    node.fs.fail("sync", error=errno.EIO)
    world.run_until(6.0)
    faults.heal()
    assert world.counts["sole replica flush failed"]
