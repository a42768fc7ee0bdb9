"""Leaders and followers whose brokers have different flush policies (F11)."""

import itertools

import pytest

from flyq.replica.core.frame_codec import decode_frame, encode_frame
from flyq.replica.core.messages import GAP, REWINDS_BITS, PartitionAck, PeerFrame
from tests.support.replica.replicas import TP, Bench, batch

POLICIES = ("group", "interval", "os")
ECHOED_POLICY = 1 << REWINDS_BITS
"""The `rewinds` in the acks of a release up to 0.10.0."""


def is_marked_unflushed(bench):
    return TP in bench.manager.incarnation_tracker.unflushed.partitions


@pytest.mark.parametrize(("leaders", "own"), list(itertools.product(POLICIES, POLICIES)))
def test_a_follower_flushes_by_the_stricter_of_its_own_and_its_leaders_policy(leaders, own):
    leader, follower = Bench(1, leaders), Bench(2, own)
    epoch = leader.state.leader_epoch
    for request in ("a", "b"):
        leader.produce(request)
        for _ in range(2):
            leader.run()
            head, parts = encode_frame(PeerFrame(1, 1, 1, 0, tuple(leader.pushes(2))))
            for push in decode_frame(head, b"".join(parts)).pushes:
                follower.replica.pushed(1, push, follower.now)
            follower.run()
            for ack, peer in itertools.product(follower.acks(), (2, 3)):
                leader.replica.acknowledged(peer, 1, ack, leader.now)
            leader.settle()
    assert leader.outcomes() == {"a": (0, 1), "b": (1, 2)}
    stricter = min(leaders, own, key=POLICIES.index)
    assert follower.replica.store.policy == stricter
    assert (follower.log.flushed_offset == 2) == (stricter == "group")
    assert is_marked_unflushed(follower) == (stricter != "group")

    follower.apply_state(leader=2, leader_epoch=epoch + 1)
    follower.run()
    assert follower.replica.store.policy == own
    assert is_marked_unflushed(follower) == (own != "group")


def test_only_the_current_leader_sets_the_policy():
    bench = Bench(2, "os")
    epoch = bench.state.leader_epoch
    bench.push(epoch=epoch + 1, flush_policy="group")
    bench.push(epoch=epoch, sender=3, flush_policy="group")
    bench.run()
    assert bench.replica.store.policy == "os"


@pytest.mark.parametrize("own", POLICIES)
def test_a_follower_flushes_at_once_for_a_leader_that_states_no_policy(own):
    bench = Bench(2, own)
    epoch = bench.state.leader_epoch
    bench.push(batch(0, epoch), epoch=epoch, flush_policy="")
    bench.run()
    assert bench.acks()[-1].flushed == bench.log.flushed_offset == 1


def test_a_write_waits_for_the_flush_of_a_follower_that_ignores_the_policy():
    bench = Bench(1, "group")
    bench.produce("a")
    bench.run()
    bench.ack(2, 1)
    bench.ack(3, 1, 0, rewinds=ECHOED_POLICY)
    assert not bench.outcomes()
    bench.ack(3, 1, 1, rewinds=ECHOED_POLICY)
    assert bench.outcomes() == {"a": (0, 1)}


def test_a_rejection_that_echoes_the_policy_rewinds_the_leader():
    bench = Bench(1, "group")
    progress = bench.replica.leader.pusher.followers[3]
    rewinds, epoch = progress.rewinds, bench.state.leader_epoch
    bench.replica.acknowledged(3, 1, PartitionAck(*TP, epoch, rewinds | ECHOED_POLICY, GAP, hint=0), bench.now)
    assert progress.rewinds == rewinds + 1
