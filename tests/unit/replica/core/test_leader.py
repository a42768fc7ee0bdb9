"""Leader rules L1 to L10 and C1 to C3 on a real log, one rule per test."""

from __future__ import annotations

import pytest

from flyq.metadata.commands.commands import FenceBroker, IsrProposal
from flyq.model.errors import (
    FencedLeaderEpoch,
    LeaseExpired,
    LogTruncated,
    NotAvailable,
    NotEnoughReplicas,
    NotLeader,
    NotReady,
    OffsetOutOfRange,
    PartitionOffline,
    StorageFull,
)
from flyq.records.builder import encode_batch
from flyq.records.header import parse_header
from flyq.replica.core.engine import ReplicationEngine
from flyq.replica.core.frame_codec import pushed_batches
from flyq.replica.core.messages import DIVERGED, GAP, NOT_READY, OK, PartitionAck, PeerFrame
from flyq.replica.core.outputs import Now
from flyq.replica.core.progress import WATERMARK_SECONDS
from flyq.replica.core.steps import FlushAll, MarkDamaged, SetAside, Sync
from flyq.storage.producers.snapshot import decode_snapshot
from tests.support.replica.replicas import Bench


@pytest.fixture
def bench() -> Bench:
    bench = Bench(1)
    for peer in (2, 3):
        [probe] = bench.pushes(peer)
        assert (probe.prev_offset, len(probe.data)) == (-1, 0)
        bench.ack(peer, 0)
        bench.pushes(peer)
    return bench


def test_acks_all_waits_for_the_disks_of_the_isr(bench: Bench) -> None:
    bench.produce("a")
    bench.run()
    assert bench.log.flushed_offset == 1 and bench.outcomes() == {}
    bench.ack(2, 1)
    assert bench.outcomes() == {}
    bench.ack(3, 1)
    assert bench.outcomes() == {"a": (0, 1)} and bench.log.high_watermark == 1


def test_acks_one_waits_for_the_own_disk_and_needs_the_lease(bench: Bench) -> None:
    with pytest.raises(LeaseExpired):
        bench.produce("a", 1)
    heartbeat = bench.shared.lease.next_heartbeat(bench.now.seconds, 0)
    assert heartbeat is not None
    bench.shared.lease.acknowledged(heartbeat.number)
    bench.produce("a", 1)
    assert bench.outcomes() == {}
    bench.run()
    assert bench.outcomes() == {"a": (0, 1)}


def test_p3_a_repeated_batch_gets_the_original_response(bench: Bench) -> None:
    for _ in range(2):
        bench.produce("a", producer=(7, 0, 0))
    bench.run()
    assert bench.log.log_end_offset == 1 and bench.outcomes() == {}  # L6: it waits for the high watermark too
    bench.ack(2, 1)
    bench.ack(3, 1)
    assert [(a.request, a.base_offset, a.next_offset) for a in bench.out.outcomes] == [("a", 0, 1)] * 2
    bench.out.outcomes.clear()
    bench.produce("gap", producer=(7, 0, 5))
    assert bench.outcomes() == {"gap": "OutOfOrderSequence"}


def test_p3_a_new_leader_acknowledges_a_duplicate_only_once_committed(bench: Bench) -> None:
    bench.produce("a", producer=(7, 0, 0))
    bench.run()
    bench.apply_state(leader_epoch=2)
    bench.out.outcomes.clear()
    bench.produce("a", producer=(7, 0, 0))
    bench.run()
    assert bench.outcomes() == {} and bench.log.log_end_offset == 1
    for peer in (2, 3):
        bench.ack(peer, 1)
    assert bench.outcomes() == {"a": (0, 1)}


def test_acks_zero_is_settled_when_the_bytes_are_free(bench: Bench) -> None:
    """The sender gets no response (L6); the owner of its bytes is notified."""
    bench.produce("a", 0)
    assert bench.outcomes() == {}, "the active file is not open yet"
    bench.run()
    assert bench.outcomes() == {"a": (0, 1)}
    bench.ack(2, 1)
    bench.ack(3, 1)
    assert bench.log.high_watermark == 1


def test_l2_acks_all_needs_m_in_sync(bench: Bench) -> None:
    bench.apply_state(isr=(1,), elr=(2,), partition_epoch=9)
    with pytest.raises(NotEnoughReplicas):
        bench.produce("a")
    assert bench.log.log_end_offset == 0


def test_l2_a_full_disk_refuses_and_resigns(bench: Bench) -> None:
    bench.produce("a")
    bench.run()
    bench.fs.limit_space(10)
    bench.produce("b")
    bench.run()
    assert bench.outcomes() == {"b": "StorageFull"}
    assert [led.leader_epoch for led in bench.out.resigns] == [1]
    with pytest.raises(StorageFull):
        bench.produce("c")
    bench.fs.limit_space(None)
    bench.advance(6.0)
    bench.produce("d")
    bench.run()
    assert bench.log.log_end_offset == 2


def test_l1_waiters_get_an_unknown_outcome(bench: Bench) -> None:
    bench.produce("a")
    bench.run()
    bench.apply_state(leader_epoch=2, leader=2)
    [outcome] = bench.out.outcomes
    assert isinstance(outcome.error, NotLeader) and outcome.error.details == {"outcome": "unknown"}
    with pytest.raises(NotLeader):
        bench.produce("b")


def test_l1_at_a_recovery_epoch_the_log_is_flushed_first(bench: Bench) -> None:
    bench.apply_state(leader_epoch=2, recovery_epoch=2)
    with pytest.raises(NotReady):
        bench.produce("a")
    assert isinstance(bench.step(), FlushAll)
    bench.produce("a")


def test_l3_a_settled_partition_is_silent(bench: Bench) -> None:
    bench.produce("a")
    bench.run()
    for peer in (2, 3):
        bench.ack(peer, 1)
    for peer in (2, 3):
        assert bench.pushes(peer)[-1].high_watermark == 1  # a new high watermark is sent at once
        bench.ack(peer, 1, high_watermark=1)
    for _ in range(100):
        bench.advance(0.1)
    assert bench.pushes(2) == bench.pushes(3) == []
    assert bench.replica.next_due() == float("inf")


def test_l3_a_watermark_that_keeps_moving_travels_with_the_records_and_the_last_one_follows(bench: Bench) -> None:
    bench.advance(WATERMARK_SECONDS)
    for end, name in enumerate("abc", 1):
        bench.produce(name)
        bench.run()
        for peer in (2, 3):
            bench.ack(peer, end)
    assert set(bench.outcomes()) == {"a", "b", "c"}
    reported = [(push.high_watermark, bool(push.data)) for push in bench.pushes(2)]
    assert reported == [(0, True), (1, False), (1, True), (2, True)]
    assert bench.replica.next_due() == bench.now.seconds + WATERMARK_SECONDS
    bench.advance(WATERMARK_SECONDS)
    assert [(push.high_watermark, bool(push.data)) for push in bench.pushes(2)] == [(3, False)]


def test_l3_a_steady_stream_needs_no_pushes_for_the_high_watermark(bench: Bench) -> None:
    bench.advance(WATERMARK_SECONDS)
    for end in range(1, 11):
        bench.produce(str(end))
        bench.run()
        for peer in (2, 3):
            bench.ack(peer, end)
        bench.advance(WATERMARK_SECONDS * 0.6)
    bench.advance(WATERMARK_SECONDS * 0.6)
    assert [push.high_watermark for push in bench.pushes(2) if not push.data] == [1, 10]


def test_l3_an_ack_schedules_a_push_only_if_there_is_something_to_send(bench: Bench) -> None:
    bench.advance(WATERMARK_SECONDS)
    scheduled = []
    for end in (1, 2):
        bench.produce(str(end))
        bench.run()
        for peer in (2, 3):
            assert bench.pushes(peer)[-1].data
        for peer in (2, 3):
            ack = PartitionAck(*bench.replica.id, bench.replica.state.leader_epoch, 0, OK, end, end, 0, 0)
            bench.replica.acknowledged(peer, bench.shared.incarnation_of(peer), ack, bench.now)
            scheduled.append(bool(bench.shared.out.partitions_to_push))
        bench.settle()
        assert [push.high_watermark for push in bench.pushes(2)] == ([1] if end == 1 else [])
    assert bench.log.high_watermark == 2
    assert scheduled == [False, True, False, False]  # the second high watermark waits for `WATERMARK_SECONDS`


def test_l3_a_fresh_append_is_pushed_unchanged(bench: Bench) -> None:
    """One buffer for all followers, and no read; who is behind is read to."""
    bench.produce("a")
    bench.run()
    [two], [three] = bench.pushes(2), bench.pushes(3)
    assert two.data is three.data and len(two.data)
    assert bench.shared.tails.size == 0  # it was sent to all followers
    bench.ack(2, -1, -1, code=GAP, hint=0)
    [again] = bench.pushes(2)
    assert bytes(again.data) == bytes(two.data) and again.data is not two.data


def test_l3_appends_of_one_moment_share_a_push(bench: Bench) -> None:
    bench.produce("first")
    bench.run()
    bench.pushes(2)
    for request in "ab":
        data = encode_batch([1], None, [request.encode()])
        bench.replica.leader.admit(request, memoryview(data), [(0, parse_header(data))], -1, bench.now)
        bench.replica.append_queued(bench.now)
    assert bench.pushes(2) == []
    bench.settle()
    [push] = bench.pushes(2)
    assert [header.next_offset for _, header in pushed_batches(push)] == [2, 3]


def test_l3_an_unacknowledged_push_is_retried(bench: Bench) -> None:
    bench.produce("a")
    bench.run()
    assert [len(push.data) > 0 for push in bench.pushes(2)] == [True]
    bench.advance(0.6)
    [question] = bench.pushes(2)
    assert (question.prev_offset, len(question.data)) == (0, 0)  # shows a gap, sends nothing twice
    bench.ack(2, -1, -1, code=GAP, hint=0, rejected_offset=0)
    assert [(push.prev_offset, len(push.data) > 0, push.rewinds) for push in bench.pushes(2)] == [(-1, True, 1)]


def test_f3_the_leader_resumes_where_the_epochs_diverge(bench: Bench) -> None:
    for value in "ab":
        bench.produce(value)
    bench.run()
    bench.apply_state(leader_epoch=5)
    bench.produce("c")
    bench.run()
    bench.pushes(2)
    bench.ack(2, -1, -1, code=DIVERGED, hint=0, epoch=1, rejected_offset=2)
    push = bench.pushes(2)[0]
    assert (push.prev_offset, push.prev_epoch, push.epoch_start) == (1, 1, 2)


def test_a_nack_from_before_a_rewind_moves_nothing(bench: Bench) -> None:
    bench.produce("a")
    bench.run()
    bench.pushes(2)
    bench.ack(2, -1, -1, code=GAP, hint=0, rewinds=0)
    assert len(bench.pushes(2)) == 1
    bench.ack(2, -1, -1, code=GAP, hint=0, rewinds=0)
    assert bench.pushes(2) == []


def test_l4_acks_of_other_epochs_and_incarnations_do_not_count(bench: Bench) -> None:
    bench.produce("a")
    bench.run()
    bench.ack(2, 1)
    bench.ack(3, 1, leader_epoch=0)
    bench.ack(3, 1, incarnation=2)
    bench.ack(3, 99)
    assert bench.outcomes() == {}
    bench.ack(3, 1)
    assert bench.outcomes() == {"a": (0, 1)}


def test_l4_match_is_the_flushed_offset(bench: Bench) -> None:
    bench.produce("a")
    bench.run()
    bench.ack(2, 1)
    bench.ack(3, 1, 0)
    assert bench.log.high_watermark == 0
    bench.ack(3, 1, 1)
    assert bench.log.high_watermark == 1


def test_l5_an_unresolved_proposal_counts(bench: Bench) -> None:
    bench.apply_state(isr=(1, 2), partition_epoch=9)
    [proposal] = bench.out.isr_proposals  # 3 has all that there is
    assert isinstance(proposal, IsrProposal) and (proposal.isr, proposal.partition_epoch) == ([1, 2, 3], 9)
    bench.produce("a")
    bench.run()
    bench.ack(2, 1)
    assert bench.log.high_watermark == 0  # 3 may be in the ISR already
    bench.advance(1.1)
    assert bench.out.isr_proposals == [proposal, proposal]  # the same one again
    bench.apply_state(isr=(1, 2), partition_epoch=10)  # refused
    assert bench.log.high_watermark == 1 and bench.outcomes() == {"a": (0, 1)}


def test_l7_a_follower_lagging_five_seconds_leaves_the_isr(bench: Bench) -> None:
    bench.produce("a")
    bench.run()
    bench.ack(2, 1)
    bench.advance(4.9)
    assert bench.out.isr_proposals == []
    bench.advance(0.2)
    assert [proposal.isr for proposal in bench.out.isr_proposals] == [[1, 2]]


def test_l7_the_time_in_which_a_partition_was_idle_is_not_lag(bench: Bench) -> None:
    bench.now = Now(bench.now.seconds + 60, bench.now.wall_ms + 60_000)  # an idle replica gets no ticks
    bench.produce("a")
    bench.run()
    bench.ack(2, 1)
    bench.advance(4.9)
    assert bench.out.isr_proposals == []
    bench.advance(0.2)
    assert [proposal.isr for proposal in bench.out.isr_proposals] == [[1, 2]]


def test_l7_a_lagging_follower_does_not_join_despite_the_high_watermark(bench: Bench) -> None:
    bench.produce("a")
    bench.run()
    bench.ack(2, 1)
    bench.ack(3, 0)
    bench.advance(5.1)
    assert [proposal.isr for proposal in bench.out.isr_proposals] == [[1, 2]]
    bench.out.isr_proposals.clear()
    bench.apply_state(isr=(1,), partition_epoch=9)  # M = 2: the high watermark cannot move without another one
    assert [proposal.isr for proposal in bench.out.isr_proposals] == [[1, 2]]
    bench.out.isr_proposals.clear()
    bench.apply_state(isr=(1,), partition_epoch=10)
    bench.advance(0.1)
    assert all(3 not in proposal.isr for proposal in bench.out.isr_proposals)


def test_l6_after_a_change_to_group_flushes_are_requested() -> None:
    bench = Bench(1, "os")
    for peer in (2, 3):
        bench.ack(peer, 0)
    bench.produce("a")
    bench.run()
    bench.produce("b")
    for peer in (2, 3):
        bench.ack(peer, 1, 0)
    assert bench.outcomes() == {"a": (0, 1)}
    bench.replica.configure(type(bench.log.config)(flush_policy="group", segment_bytes=4096), bench.now)
    bench.run()
    for peer in (2, 3):
        bench.ack(peer, 2, 1)
    assert bench.outcomes() == {}
    for peer in (2, 3):
        bench.ack(peer, 2, 2)
    assert bench.outcomes() == {"b": (1, 2)}


def test_l6_a_duplicate_is_acknowledged_only_while_m_are_in_sync() -> None:
    """I9: M was raised after the record was committed; its duplicate was admitted before."""
    bench = Bench(1, "os")
    bench.apply_state(isr=(1, 2), partition_epoch=5)
    bench.produce("a", producer=(7, 0, 0))
    bench.run()
    bench.ack(2, 1)
    assert bench.outcomes() == {"a": (0, 1)}
    bench.replica.configure(type(bench.log.config)(flush_policy="os", segment_bytes=8192), bench.now)
    bench.produce("a", producer=(7, 0, 0))  # waits for the step
    bench.replica.apply(bench.replica.state, 3, bench.now)
    bench.run()
    assert bench.outcomes() == {}
    bench.ack(3, 1)
    bench.apply_state(isr=(1, 2, 3), partition_epoch=6)
    assert bench.outcomes() == {"a": (0, 1)}


def test_f6_a_push_from_the_log_start_carries_producer_state(bench: Bench) -> None:
    """P5: those before the start, not what is left of them behind it."""
    bench.produce("r0", producer=(7, 0, 0))
    bench.produce("r1", count=2, producer=(7, 0, 1))
    for number in range(3, 8):
        bench.produce(f"r{number}", producer=(7, 0, number))
    bench.run()
    for peer in (2, 3):
        bench.ack(peer, 8)
    bench.replica.leader.move_start(2, bench.now)  # within the second batch
    bench.run()
    bench.pushes(2)
    bench.ack(2, 0, code=GAP, hint=0)
    assert bench.pushes(2) == []
    assert [type(step).__name__ for step in bench.run()] == ["ReadAhead"]
    [push] = bench.pushes(2)
    assert push.prev_offset == 0
    assert [(n, e, len(window)) for n, e, _, window in decode_snapshot(bytes(push.producers), "push", 1)] == [
        (7, 0, 16)
    ]


def test_f6_every_push_from_the_log_start_carries_producer_state(bench: Bench) -> None:
    """P5: also to a follower that gets no new request, with and without records."""
    bench.commit(FenceBroker(2, 1))  # so that it does not join
    bench.shared.image = bench.machine.image
    bench.apply_state(isr=(1, 3), partition_epoch=5)
    bench.produce("a", producer=(7, 0, 0))
    bench.run()
    bench.ack(3, 1)
    bench.replica.leader.move_start(1, bench.now)
    bench.run()
    bench.pushes(2)  # lost
    bench.advance(0.6)
    [push] = bench.pushes(2)
    assert (push.prev_offset, len(push.data)) == (0, 0)
    assert [row[0] for row in decode_snapshot(bytes(push.producers), "push", 1)] == [7]
    bench.produce("b", producer=(8, 0, 0))
    bench.run()
    pushes = [push for push in bench.pushes(2) if push.data]
    assert [row[0] for row in decode_snapshot(bytes(pushes[0].producers), "push", 1)] == [7]


def test_l10_delete_records_waits_for_all_replicas(bench: Bench) -> None:
    bench.produce("a", count=3)
    bench.run()
    for peer in (2, 3):
        bench.ack(peer, 3)
    bench.outcomes()
    with pytest.raises(OffsetOutOfRange):
        bench.replica.leader.delete_records("x", 4, bench.now)
    bench.replica.leader.delete_records("d", -1, bench.now)
    bench.run()
    bench.ack(2, 3, log_start=3)
    assert bench.outcomes() == {}
    bench.ack(3, 3, log_start=3)
    assert bench.outcomes() == {"d": (3, 3)}


def test_c1_c3_fetches_are_checked(bench: Bench) -> None:
    for value in "ab":
        bench.produce(value)
    bench.run()
    bench.ack(2, 1)
    bench.ack(3, 1)
    leader = bench.replica.leader
    assert leader.check_fetch(0, -1, -1) == 1
    assert leader.check_fetch(2, 1, 1) == 1
    with pytest.raises(OffsetOutOfRange):
        leader.check_fetch(3, -1, -1)
    with pytest.raises(LogTruncated):
        leader.check_fetch(1, -1, 0)
    with pytest.raises(FencedLeaderEpoch):
        leader.check_fetch(0, 0, -1)
    with pytest.raises(NotReady):
        leader.check_fetch(0, 2, -1)


def test_c2_a_new_leader_does_not_know_the_end_yet(bench: Bench) -> None:
    bench.produce("a")
    bench.run()
    bench.apply_state(leader_epoch=2)
    heartbeat = bench.shared.lease.next_heartbeat(bench.now.seconds, 0)
    assert heartbeat is not None
    bench.shared.lease.acknowledged(heartbeat.number)
    leader = bench.replica.leader
    assert leader.check_fetch(1, 2, -1) == 0
    with pytest.raises(NotAvailable):
        leader.latest_offset(2, bench.now)
    for peer in (2, 3):
        bench.ack(peer, 1)
    assert leader.latest_offset(2, bench.now) == 1
    bench.advance(1.0)
    with pytest.raises(LeaseExpired):
        leader.latest_offset(2, bench.now)


def test_s5_corruption_stops_the_leader_until_no_replica_depends_on_it(bench: Bench) -> None:
    bench.produce("a")
    bench.run()
    bench.log.checkpoint()
    bench.fs.flip_bit(f"{bench.log.directory}/{0:020d}.log", 65)
    bench.ack(2, -1, -1, code=GAP, hint=0)
    with pytest.raises(PartitionOffline):
        bench.produce("b")
    assert isinstance(bench.step(), MarkDamaged)
    assert len(bench.out.replicas_to_drop) == 1 and bench.out.steps == []
    bench.apply_state(leader_epoch=2, leader=2)
    assert bench.out.steps == []  # still in the ISR: another proposal, nothing emptied
    assert [drop.leader_epoch for drop in bench.out.replicas_to_drop] == [1, 2]
    bench.apply_state(leader_epoch=3, isr=(2, 3))
    assert isinstance(bench.step(), SetAside)
    assert bench.log.log_end_offset == 0


def test_a_failed_flush_ends_the_process(bench: Bench) -> None:
    bench.produce("a")
    while not isinstance(bench.out.steps[0][1], Sync):
        bench.step()
    bench.fs.fail("sync")
    bench.step()
    assert bench.out.fatal is not None


def test_pushes_sent_before_a_follower_was_ready_are_resent_at_first_contact() -> None:
    """B1: until then it drops everything; the leader learned of its new incarnation earlier."""
    bench = Bench(1)
    engine = ReplicationEngine(bench.shared, bench.now)
    bench.replica = engine.add(bench.log, bench.state, 2, bench.now)
    bench.run()
    assert bench.pushes(2)
    for seq, sent_again in ((1, 1), (2, 0)):
        engine.received(PeerFrame(2, 1, seq, 0), bench.now)
        bench.settle()
        assert len(bench.pushes(2)) == sent_again


def test_an_acknowledgement_ends_the_backoff_after_not_ready() -> None:
    bench = Bench(1)
    [probe] = bench.pushes(2)
    bench.ack(2, -1, code=NOT_READY, rewinds=probe.rewinds)
    bench.ack(2, 0, rewinds=probe.rewinds)
    bench.produce("a")
    bench.run()
    assert any(len(push.data) for push in bench.pushes(2))
