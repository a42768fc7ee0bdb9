"""Leaders and followers whose brokers have different flush policies (F11)."""

import itertools

import pytest

from flyq.replica.core.frame_codec import decode_frame, encode_frame
from flyq.replica.core.messages import REWINDS_BITS, PeerFrame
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


@pytest.mark.parametrize(("high_watermark", "flushed"), [(0, 1), (1, 0)])
def test_a_follower_flushes_for_an_older_leader_only_if_that_waits(high_watermark, flushed):
    bench = Bench(2, "os")
    epoch = bench.state.leader_epoch
    bench.push(epoch=epoch)
    bench.advance(60)
    bench.push(batch(0, epoch), epoch=epoch)
    bench.run()
    assert bench.log.flushed_offset == 0
    bench.advance(0.5)
    bench.push(prev=(0, epoch), epoch=epoch, high_watermark=high_watermark)
    bench.run()
    assert bench.acks()[-1].flushed == flushed


@pytest.mark.parametrize(
    ("echoed", "flushed", "deferring"), [(ECHOED_POLICY, 0, {3}), (ECHOED_POLICY, 1, set()), (0, 0, set())]
)
def test_an_older_follower_that_does_not_flush_leaves_the_isr(echoed, flushed, deferring):
    bench = Bench(1, "group")
    bench.produce("a")
    bench.run()
    bench.ack(2, 1)
    for _ in range(2):
        bench.ack(3, 1, flushed, rewinds=echoed)
        bench.advance(5)
    assert bench.replica.leader.pusher.deferring_flushes == deferring
    assert {tuple(proposal.isr) for proposal in bench.out.isr_proposals} == ({(1, 2)} if deferring else set())


def test_an_older_follower_rejoins_an_idle_partition_once_the_cluster_sets_the_policy():
    bench = Bench(1, "group")
    bench.produce("a")
    bench.run()
    bench.ack(2, 1)
    for _ in range(2):
        bench.ack(3, 1, 0, rewinds=ECHOED_POLICY)
        bench.advance(5)
    assert bench.replica.leader.pusher.deferring_flushes == {3}
    bench.replica.configure(bench.log.config, bench.now)  # the leader already had that policy
    bench.ack(3, 1, rewinds=ECHOED_POLICY)
    assert not bench.replica.leader.pusher.deferring_flushes
