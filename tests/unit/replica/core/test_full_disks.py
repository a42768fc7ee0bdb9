"""Replication with impaired disks and emptied logs (L2, L7, L10, S7, S8)."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from flyq.metadata.commands.commands import FenceBroker
from flyq.model.errors import NotEnoughReplicas, StorageFull
from flyq.replica.core.copying import STALLED_SECONDS
from flyq.replica.core.isr import without_impaired
from flyq.replica.core.steps import MoveStart
from tests.support.replica.replicas import Bench, batch
from tests.support.storage.log_inspection import replicated_state


def leader(**options):
    """Broker 1, with two followers that have its three records."""
    bench = Bench(1, **options)
    for name in "abc":
        bench.produce(name)
    bench.run()
    for peer in (2, 3):
        bench.ack(peer, 3)
        bench.pushes(peer)
    assert len(bench.outcomes()) == 3
    return bench


def report(bench, *brokers, full=True, stalled=False):
    """Show the disk state of `brokers`. The partition's state stays as the test has set it."""
    for broker in brokers:
        changed = replace(bench.shared.image.brokers[broker], disk_full=full, disk_stalled=stalled)
        bench.shared.image = bench.shared.image.with_broker(bench.index, changed)
    bench.replica.refresh(bench.now)


def proposed(bench):
    proposals, bench.out.isr_proposals = bench.out.isr_proposals, []
    return [proposal.isr for proposal in proposals]


@pytest.mark.parametrize(
    ("isr", "impaired", "min_insync", "wanted"),
    [
        ({1, 2, 3}, {3}, 2, {1, 2}),
        ({1, 2, 3}, {2, 3}, 1, {1}),
        ({1, 2, 3}, {2, 3}, 2, {1, 2, 3}),
        ({1, 2, 3}, {3}, 3, {1, 2, 3}),
        ({1, 2}, {3}, 2, {1, 2}),
        ({1, 2, 3}, {1, 3}, 1, {1, 2}),
        ({1, 2, 3}, {1, 3}, 2, {1, 2, 3}),
        ({1}, {1}, 1, {1}),
    ],
)
def test_l7_impaired_followers_stay_only_while_they_are_needed(isr, impaired, min_insync, wanted):
    assert without_impaired(isr, 1, impaired, min_insync) == wanted


@pytest.mark.parametrize("full", [True, False], ids=["full", "stalled"])
def test_l7_an_impaired_follower_leaves_at_once_and_returns_when_it_recovers(full):
    bench = leader()
    report(bench, 3, full=full, stalled=not full)
    assert proposed(bench) == [[1, 2]]
    bench.apply_state(isr=(1, 2), partition_epoch=9)
    bench.ack(3, 3)
    assert proposed(bench) == []
    report(bench, 3, full=False)
    assert proposed(bench) == [[1, 2, 3]]


def test_l7_an_impaired_follower_returns_when_m_needs_it():
    bench = leader()
    bench.apply_state(isr=(1,), elr=(2,), partition_epoch=9)
    bench.commit(FenceBroker(2, 1))
    bench.shared.image = bench.machine.image
    report(bench, 3, full=False, stalled=True)
    proposed(bench)
    bench.apply_state(partition_epoch=10)
    assert proposed(bench) == [[1, 3]]


def test_l2_acks_all_is_refused_when_too_few_replicas_have_room():
    bench = leader()
    report(bench, 3)
    bench.produce("enough room")
    report(bench, 2)
    with pytest.raises(StorageFull, match=r"needs 2 in-sync replicas with free space.*brokers \[2, 3\] are full"):
        bench.produce("refused")
    assert bench.log.log_end_offset == 4
    bench.produce("unacknowledged", acks=0)
    assert bench.log.log_end_offset == 5


def test_l2_stalled_disks_are_not_reported_as_full():
    bench = leader()
    report(bench, 2, 3, full=False, stalled=True)
    bench.produce("slow")
    bench.apply_state(isr=(1,), elr=(2, 3), partition_epoch=9)
    with pytest.raises(NotEnoughReplicas):
        bench.produce("refused")


def delete(bench, before):
    bench.replica.leader.delete_records("delete", before, bench.now)
    bench.run()


def test_l10_delete_records_waits_for_every_member_of_the_elr():
    bench = leader()
    report(bench, 2, 3)
    bench.produce("only on the leader", acks=0)
    bench.advance(6)
    bench.apply_state(isr=(1,), elr=(2, 3), partition_epoch=9)
    bench.outcomes()
    delete(bench, 2)
    assert bench.log.log_start_offset == 2
    bench.ack(2, 3, log_start=2)
    assert bench.outcomes() == {}
    bench.ack(3, 3, log_start=2)
    assert bench.outcomes() == {"delete": (2, 2)}


def test_l10_delete_records_needs_m_replicas_in_the_isr_and_elr():
    bench = leader(min_insync=3)
    bench.produce("only on the leader", acks=0)
    bench.advance(6)
    bench.apply_state(isr=(1,), elr=(2,), partition_epoch=9)
    bench.outcomes()
    delete(bench, 2)
    for peer in (2, 3):
        bench.ack(peer, 3, log_start=2)
    assert bench.outcomes() == {}


@pytest.mark.parametrize("refused_by", ["reserve", "disk"])
def test_s7_a_follower_that_refuses_records_follows_the_log_start(refused_by):
    bench = Bench(2)
    bench.push(batch(0, 1), batch(1, 1), batch(2, 1))
    bench.run()
    bench.acks()
    if refused_by == "reserve":
        bench.shared.admit = lambda size: False
    else:
        bench.fs.limit_space(1500)
    records = batch(3, 1, value=bytes(2000))
    bench.push(records, prev=(2, 1), high_watermark=4)
    bench.run()
    assert bench.acks() == [], "an acknowledgement would bring the same records again at once"
    bench.push(records, prev=(2, 1), high_watermark=4, log_start=2)
    assert [type(step) for step in bench.run()] == [MoveStart]
    assert (bench.log.log_start_offset, bench.log.high_watermark, bench.log.log_end_offset) == (2, 3, 3)
    assert [(ack.matched, ack.log_start) for ack in bench.acks()] == [(3, 2)]


def test_s7_a_follower_that_refuses_records_does_not_match_a_divergent_tail():
    bench = Bench(2)
    bench.push(batch(0, 1), batch(1, 1))
    bench.run()
    bench.apply_state(leader_epoch=2)
    bench.shared.admit = lambda size: False
    bench.push(batch(1, 2), batch(2, 2), prev=(0, 1), epoch=2, epoch_start=1, high_watermark=3)
    bench.run()
    assert (bench.replica.role.matched, bench.log.high_watermark, bench.log.log_end_offset) == (1, 1, 1)


def exchange(first, second):
    """Deliver pushes and acknowledgements between brokers 1 and 2 for three seconds."""
    for _ in range(30):
        first.advance(0.1)
        for _ in range(50):
            if first.out.steps:
                first.step()
        assert not first.out.steps, "the leader keeps reading"
        for push in first.pushes(2):
            second.replica.pushed(1, push, second.now)
        second.run()
        for ack in second.acks():
            first.replica.acknowledged(2, 1, ack, first.now)


@pytest.mark.parametrize("has", [0, 2], ids=["new replica", "lagging replica"])
def test_i19_a_follower_of_an_emptied_log_converges_without_a_write(has):
    first, second = Bench(1), Bench(2)
    first.apply_state(isr=(1, 3), partition_epoch=9)
    for sequence in range(5):
        first.produce("a", producer=(7, 0, sequence))
        first.run()
        if sequence < has:
            exchange(first, second)
            first.apply_state(partition_epoch=10 + 2 * sequence)
    first.advance(6)
    first.apply_state(partition_epoch=20)
    first.ack(3, 5)
    first.pushes(2)
    delete(first, -1)
    assert (first.log.log_start_offset, second.log.log_end_offset) == (5, has)
    exchange(first, second)
    assert (second.log.log_start_offset, second.log.high_watermark, second.log.log_end_offset) == (5, 5, 5)
    assert replicated_state(second.log.producers) == replicated_state(first.log.producers) != {}
    pusher = first.replica.leader.pusher
    assert pusher.is_fully_acknowledged(pusher.followers[2])


def test_s8_a_follower_is_catching_up_while_it_is_live_and_advances_outside_the_quorum():
    bench = leader()
    pusher = bench.replica.leader.pusher
    assert not pusher.is_catching_up(bench.now.seconds)
    for name in "def":
        bench.produce(name)
    bench.run()
    bench.ack(2, 6)
    bench.advance(6)
    bench.apply_state(isr=(1, 2), partition_epoch=9)
    assert pusher.is_catching_up(bench.now.seconds)
    bench.advance(STALLED_SECONDS)
    bench.ack(3, 3)
    assert not pusher.is_catching_up(bench.now.seconds), "a stuck follower must not keep tombstones for ever"
    bench.ack(3, 4)
    assert pusher.is_catching_up(bench.now.seconds)
    bench.commit(FenceBroker(3, 1))
    bench.shared.image = bench.machine.image
    assert not pusher.is_catching_up(bench.now.seconds)
