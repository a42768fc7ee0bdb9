"""Follower rules F1 to F6 on a real log, one rule per test."""

from __future__ import annotations

import errno

import pytest

from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import hole_batch
from flyq.replica.core.engine import MAX_EARLY_PUSHES, SWEEP_SECONDS, ReplicationEngine
from flyq.replica.core.follower import Follower
from flyq.replica.core.messages import DIVERGED, FENCED, GAP, NOT_READY, OK, PartitionPush, PeerFrame
from flyq.replica.core.outputs import Now
from flyq.replica.core.steps import BeginEpoch, ForgetEpochs, MarkUnflushed, MoveStart, Reset, SetAside, Sync, Truncate
from flyq.storage.files.file_cache import FileCache
from flyq.storage.manager import LogManager
from flyq.storage.producers.snapshot import encode_snapshot
from flyq.storage.producers.state import ProducerTable
from tests.support.replica.replicas import TP, Bench, batch


@pytest.fixture
def bench() -> Bench:
    return Bench(2)


def filled(bench: Bench, *batches: bytes, watermark: int = 0) -> None:
    bench.push(*batches, high_watermark=watermark)
    bench.run()
    bench.acks()


def test_a_push_is_appended_flushed_and_acknowledged(bench: Bench) -> None:
    bench.push(batch(0, 1, 2), batch(2, 1), high_watermark=2)
    steps = bench.run()
    assert isinstance(steps[0], BeginEpoch) and isinstance(steps[-1], Sync)
    ack = bench.acks()[-1]
    assert (ack.code, ack.matched, ack.flushed, ack.high_watermark) == (OK, 3, 3, 2)
    assert bench.log.log_end_offset == 3


@pytest.mark.interpreted
@pytest.mark.parametrize("has_records", [False, True])
@pytest.mark.parametrize("prev", [(0, 1), (1, 1), (1, 0), (1, -1), (2, 1)])
@pytest.mark.parametrize("extra", [{}, {"log_start": 1}, {"log_start": 3}, {"horizon": 2}, {"horizon": 3}], ids=str)
def test_the_shortcut_for_a_matched_log_changes_no_result(has_records, prev, extra, monkeypatch):
    def result():
        bench = Bench(2)
        filled(bench, batch(0, 1), batch(1, 1))
        bench.push(*[batch(prev[0] + 1, 1)] * has_records, prev=prev, high_watermark=2, rewinds=1, **extra)
        log = bench.log
        return bench.run(), bench.acks(), log.log_start_offset, log.high_watermark, log.log_end_offset

    with_shortcut = result()
    monkeypatch.setattr(Follower, "_continues_log", lambda self, push: False)
    assert result() == with_shortcut


def test_nothing_is_acknowledged_before_the_flush(bench: Bench) -> None:
    filled(bench, batch(0, 1))
    bench.push(batch(1, 1), prev=(0, 1))
    assert bench.log.log_end_offset == 2 and bench.acks() == []
    bench.run()
    assert bench.acks()[-1].matched == 2


def test_a_flush_has_one_ack_which_reports_the_latest_high_watermark(bench: Bench) -> None:
    filled(bench, batch(0, 1), batch(1, 1))
    bench.push(batch(2, 1), prev=(1, 1), high_watermark=1)
    bench.push(prev=(2, 1), high_watermark=2)
    assert bench.log.high_watermark == 2
    bench.run()
    assert [(ack.flushed, ack.high_watermark) for ack in bench.acks()] == [(3, 2)]
    bench.push(prev=(2, 1), high_watermark=3)
    assert [(ack.flushed, ack.high_watermark) for ack in bench.acks()] == [(3, 3)]


def test_without_group_flush_the_ack_is_immediate_and_the_flush_is_reported() -> None:
    bench = Bench(2, "os")
    bench.push(batch(0, 1))
    bench.run()
    [ack] = bench.acks()
    assert (ack.matched, ack.flushed) == (1, 0)


def test_f1_other_epochs_and_senders_are_refused(bench: Bench) -> None:
    bench.apply_state(leader_epoch=2)
    bench.push(batch(0, 1), epoch=1)
    bench.push(batch(0, 1), epoch=3)
    bench.push(batch(0, 1), epoch=2, sender=3)
    assert [ack.code for ack in bench.acks()] == [FENCED, NOT_READY]
    assert bench.acks(3)[0].code == FENCED
    assert bench.log.log_end_offset == 0


def test_f2_records_beyond_leso_are_truncated(bench: Bench) -> None:
    filled(bench, batch(0, 1), batch(1, 1, 3))
    bench.apply_state(leader_epoch=2)
    bench.push(prev=(0, 1), epoch=2, epoch_start=1)
    assert isinstance(bench.run()[0], Truncate)
    assert bench.log.log_end_offset == 1 and bench.acks()[-1].matched == 1


def test_f3_a_gap_is_reported(bench: Bench) -> None:
    filled(bench, batch(0, 1))
    bench.push(batch(5, 1), prev=(4, 1))
    [ack] = bench.acks()
    assert (ack.code, ack.hint, ack.rejected_offset) == (GAP, 1, 4)


def test_f3_divergence_is_reported_with_the_run_and_its_epoch(bench: Bench) -> None:
    filled(bench, batch(0, 1), batch(1, 1), batch(2, 1))
    bench.apply_state(leader_epoch=3)
    bench.push(batch(3, 3), prev=(2, 2), epoch=3, epoch_start=3)
    [ack] = bench.acks()
    assert (ack.code, ack.hint, ack.epoch) == (DIVERGED, 0, 1)
    assert bench.log.log_end_offset == 3


def test_f4_existing_batches_are_skipped_and_other_epochs_truncated(bench: Bench) -> None:
    filled(bench, batch(0, 1), batch(1, 1), batch(2, 1))
    bench.apply_state(leader_epoch=3)
    bench.push(batch(0, 1), batch(1, 2), batch(2, 3), epoch=3, epoch_start=2)
    bench.run()
    assert [tuple(entry) for entry in bench.log.leader_epochs.entries] == [(1, 0), (2, 1), (3, 2)]
    assert bench.acks()[-1].matched == 3


def test_f4_nothing_is_truncated_because_a_push_is_short(bench: Bench) -> None:
    filled(bench, batch(0, 1), batch(1, 1), batch(2, 1))
    bench.push(batch(0, 1))
    assert bench.run() == []
    assert bench.log.log_end_offset == 3 and bench.acks()[-1].matched == 3  # matched only rises in an epoch


def test_f4_several_epochs_in_one_push(bench: Bench) -> None:
    bench.apply_state(leader_epoch=5)
    bench.push(batch(0, 1), batch(1, 3), batch(2, 3), batch(3, 5), epoch=5, epoch_start=3)
    bench.run()
    assert [tuple(entry) for entry in bench.log.leader_epochs.entries] == [(1, 0), (3, 1), (5, 3)]


def test_an_empty_epoch_is_replaced(bench: Bench) -> None:
    filled(bench, batch(0, 1))
    bench.log.begin_epoch(4)
    bench.apply_state(leader_epoch=5)
    bench.push(batch(1, 2), prev=(0, 1), epoch=5, epoch_start=2)
    assert isinstance(bench.run()[0], ForgetEpochs)
    assert [tuple(entry) for entry in bench.log.leader_epochs.entries] == [(1, 0), (2, 1)]


def test_f5_a_conflict_below_the_high_watermark_leaves_the_isr_and_sets_the_log_aside(bench: Bench) -> None:
    filled(bench, batch(0, 1), batch(1, 1), watermark=2)
    bench.apply_state(leader_epoch=2)
    bench.push(prev=(0, 1), epoch=2, epoch_start=1)
    assert bench.out.steps == [] and len(bench.out.replicas_to_drop) == 1
    assert bench.log.log_end_offset == 2
    bench.apply_state(leader_epoch=3, isr=(1, 3))
    bench.push(batch(0, 1), epoch=3, epoch_start=1)
    assert SetAside(0) in bench.run()
    assert bench.manager.unacknowledged_tails[0].startswith("offsets 1 to 1 of t-0")


def test_f5_a_damaged_header_is_not_fatal(bench: Bench) -> None:
    filled(bench, batch(0, 1), batch(1, 1), batch(2, 1), watermark=2)
    at = len(batch(0, 1)) + 24  # last_offset_delta of the second batch: it seems to reach beyond the cut
    bench.fs.overwrite(f"{bench.log.directory}/{0:020d}.log", at, b"\x01")
    bench.apply_state(leader_epoch=2)
    bench.push(batch(2, 2), prev=(1, 1), epoch=2, epoch_start=2)
    assert isinstance(bench.step(), Truncate)
    assert bench.out.fatal is None and bench.replica.damage is not None
    assert bench.log.log_end_offset == 3


def test_f5_after_an_unclean_recovery_the_replica_is_quarantined(bench: Bench) -> None:
    filled(bench, batch(0, 1), batch(1, 1), watermark=2)
    bench.apply_state(leader_epoch=2, recovery_epoch=2, isr=(1,))
    bench.push(batch(0, 2), epoch=2)
    assert isinstance(bench.run()[0], SetAside)
    assert bench.log.log_end_offset == 1 and bench.log.leader_epochs.latest == 2


def test_f6_a_follower_below_the_leaders_log_start_restarts_there(bench: Bench) -> None:
    filled(bench, batch(0, 1))
    bench.push(batch(9, 1), prev=(8, 1), log_start=5)
    assert bench.acks()[-1].code == GAP
    bench.push(batch(5, 1), batch(6, 1), prev=(4, 1), log_start=5)
    assert isinstance(bench.run()[0], Reset)
    assert (bench.log.log_start_offset, bench.log.log_end_offset) == (5, 7)
    assert bench.log.start_epoch == 1


def test_f6_producers_of_the_leader_come_with_the_restart(bench: Bench) -> None:
    seen = ProducerTable()
    seen.appended(7, 0, 0, 0, 4, 0)
    snapshot = encode_snapshot(5, seen.rows(0))
    bench.push(batch(5, 1), prev=(4, 1), log_start=5, producers=snapshot[:-1] + b"?")
    assert bench.out.steps == []  # damaged on its way
    bench.push(batch(5, 1), prev=(4, 1), log_start=5, producers=snapshot)
    bench.run()
    assert list(bench.log.producers) == [7]


def test_f6_a_start_within_a_batch(bench: Bench) -> None:
    bench.push(batch(5, 1, 4), prev=(4, 1), log_start=7)
    steps = bench.run()
    assert [type(step) for step in steps if isinstance(step, Reset | MoveStart)] == [Reset, MoveStart]
    assert (bench.log.log_start_offset, bench.log.log_end_offset) == (7, 9)


def test_f6_a_push_without_records_does_not_say_at_which_batch_to_begin(bench: Bench) -> None:
    """The leader's start, 87, lies within its batch of 85 to 89: a log that begins at 87 could not take it."""
    bench.push(prev=(86, 1), log_start=87, high_watermark=90)
    assert bench.run() == []
    assert [(ack.code, ack.hint) for ack in bench.acks()] == [(GAP, 0)]
    bench.push(batch(85, 1, 5), prev=(84, -1), log_start=87, high_watermark=90)
    steps = bench.run()
    assert isinstance(steps[0], Reset) and steps[0].offset == 85
    assert bench.log.log_end_offset == 90


def test_f6_where_nothing_follows_the_start_it_begins_at_once(bench: Bench) -> None:
    bench.push(prev=(86, 1), log_start=87, high_watermark=87)
    assert isinstance(bench.run()[0], Reset)
    assert bench.log.log_end_offset == 87


def test_f6_a_tombstone_horizon_restarts_once(bench: Bench) -> None:
    filled(bench, batch(0, 1), batch(1, 1))
    whole = [batch(0, 1), bytes(hole_batch(1, 6, 1)), batch(7, 1)]
    bench.push(*whole, horizon=6, generation=2)
    assert isinstance(bench.run()[0], Reset)
    assert bench.log.reset_epoch_and_generation == (1, 2) and bench.log.tombstone_horizon == 6
    assert bench.log.log_end_offset == 8
    bench.push(horizon=6, generation=2, prev=(7, 1))
    assert bench.run() == []


def test_f6_an_empty_replica_learns_the_horizon_at_its_start(bench: Bench) -> None:
    """It stands at the batch that holds the leader's start, 1: the horizon has to come with what it takes (S8)."""
    bench.push(bytes(hole_batch(0, 5, 1)), batch(6, 1), log_start=1, horizon=6, generation=2)
    assert isinstance(bench.run()[0], Reset)
    assert (bench.log.tombstone_horizon, bench.log.reset_epoch_and_generation) == (6, (1, 2))
    assert (bench.log.log_start_offset, bench.log.log_end_offset) == (1, 7)


def test_f3_a_hole_is_clipped_to_the_missing_range(bench: Bench) -> None:
    filled(bench, batch(0, 1), batch(1, 1))
    bench.push(bytes(hole_batch(0, 5, 1)), batch(6, 1))
    bench.run()
    assert bench.log.log_end_offset == 7 and bench.acks()[-1].matched == 7


def test_f3_a_hole_is_matched_offset_by_offset(bench: Bench) -> None:
    """Within what the leader's hole covers the log here parts from it: what is not the leader's goes first."""
    filled(bench, batch(0, 1), batch(1, 1))
    bench.apply_state(leader_epoch=2)
    bench.push(batch(2, 2), epoch=2, epoch_start=2, prev=(1, 1))
    bench.run()
    bench.apply_state(leader_epoch=3)
    bench.push(bytes(hole_batch(0, 5, 1)), batch(6, 3), epoch=3, epoch_start=6, high_watermark=6)
    steps = bench.run()
    assert [step.offset for step in steps if isinstance(step, Truncate)] == [2]
    assert bench.log.log_end_offset == 7 and bench.acks()[-1].matched == 7
    assert [entry.epoch for entry in bench.log.leader_epochs.entries] == [1, 3]


def test_l10_the_log_start_follows_the_matched_offset(bench: Bench) -> None:
    filled(bench, batch(0, 1), batch(1, 1), batch(2, 1))
    bench.push(prev=(1, 1), log_start=2, high_watermark=3)
    bench.run()
    assert bench.log.log_start_offset == 2 and bench.acks()[-1].log_start == 2


def test_i10_held_pushes_are_dropped_in_the_next_epoch(bench: Bench) -> None:
    bench.push(batch(0, 1))  # waits for its epoch to be durable
    assert len(bench.out.steps) == 1
    bench.apply_state(leader_epoch=2)
    bench.run()
    assert bench.log.log_end_offset == 0
    assert isinstance(bench.replica.role, Follower) and bench.replica.role.leader_epoch == 2


def test_damaged_pushes_are_dropped(bench: Bench) -> None:
    bad = bytearray(batch(0, 1))
    bad[-1] ^= 1
    bench.push(bytes(bad))
    assert bench.acks() == [] and bench.out.steps == [] and bench.out.fatal is None


def test_a_flush_from_before_a_truncation_is_ignored() -> None:
    bench = Bench(2)
    filled(bench, batch(0, 1))
    bench.push(batch(1, 1), batch(2, 1), prev=(0, 1))
    [(_, sync)] = bench.out.steps
    assert isinstance(sync, Sync)
    bench.out.steps.clear()
    end = bench.log.sync()  # done, but not reported yet
    bench.apply_state(leader_epoch=2)
    bench.push(batch(1, 2, 2), prev=(0, 1), epoch=2, epoch_start=1)
    while not isinstance(bench.step(), BeginEpoch):
        pass
    assert bench.log.log_end_offset == 3
    bench.replica.step_done(sync, end, bench.now)
    assert bench.log.flushed_offset == 1
    bench.run()
    assert bench.acks()[-1].matched == 3


@pytest.mark.parametrize("full", [False, True])
def test_a_flush_reported_during_a_truncation_is_ignored(full: bool) -> None:
    """A worker writes the new generation meanwhile: a checkpoint of that moment would claim records that are cut, and
    the log would be refused after a kill. If a full disk refuses the cut, what is left is flushed once more."""
    bench = Bench(2)
    filled(bench, batch(0, 1))
    bench.push(batch(1, 1), batch(2, 1), prev=(0, 1))
    [(_, sync)] = bench.out.steps
    bench.out.steps.clear()
    end = bench.log.sync()
    bench.apply_state(leader_epoch=2)
    bench.push(batch(1, 2, 2), prev=(0, 1), epoch=2, epoch_start=1)
    assert [step for _, step in bench.out.steps] == [Truncate(1)]
    bench.replica.step_done(sync, end, bench.now)
    assert bench.log.flushed_offset == 1
    if full:
        bench.fs.fail("create", path="log.state", error=errno.ENOSPC)
        bench.step()
        bench.advance(0.1)
        assert [type(step) for step in bench.run()] == [Sync]
    bench.run()
    assert bench.log.flushed_offset == bench.log.log_end_offset == 3


@pytest.mark.parametrize("lacking", [("leader-epochs",), ("log.state",), ("leader-epochs", "log.state")])
def test_a_truncation_interrupted_by_a_full_disk_is_resumed(lacking: tuple[str, ...]) -> None:
    """It ended the process. The records of epoch 1 stay, those of epoch 3 go."""
    bench = Bench(2)
    filled(bench, batch(0, 1), batch(1, 1))
    bench.apply_state(leader_epoch=3)
    bench.push(batch(2, 3, 2), prev=(1, 1), epoch=3, epoch_start=2)
    bench.run()
    assert bench.acks()[-1].matched == 4
    bench.apply_state(leader_epoch=4)
    bench.push(batch(2, 4), prev=(1, 1), epoch=4, epoch_start=2)
    for path in lacking:  # the decision is the first to be written there
        bench.fs.fail("create", nth=1 + (path == "log.state"), path=path, error=errno.ENOSPC)
    bench.run()
    assert bench.acks()[-1].matched == 3
    bench.fs.crash("lose")
    manager = LogManager(bench.fs, "/data", "c", bench.clock, FileCache(), broker_id=2)
    manager.lock()
    log = manager.open_logs({TP: ("t", TopicConfig())}, threads=1).logs[TP]
    assert log.log_end_offset == 3 and log.leader_epochs.entries == ((1, 0), (4, 2))


def test_a_queued_push_does_not_retain_its_whole_frame(bench: Bench) -> None:
    """I18: the pushes of many partitions share a frame's payload, each holds a few."""
    payloads = []
    for number in range(8):
        data = batch(number, 1)
        payload = bytearray(data + bytes(10_000))
        payloads.append(payload)
        view = memoryview(payload)[: len(data)]
        push = PartitionPush(*TP, 1, 0, number - 1, 1 if number else -1, 0, 0, 0, 0, 0, view, view[:0])
        bench.replica.pushed(1, push, bench.now)
        del view, push
    assert isinstance(bench.replica.store.busy, BeginEpoch)
    for payload in payloads:
        payload.clear()  # a buffer with an exported view cannot shrink
    bench.run()
    assert bench.log.log_end_offset == 8


@pytest.mark.parametrize(("epoch", "code"), [(1, OK), (0, FENCED), (2, NOT_READY)])
def test_a_push_that_precedes_its_log_is_handled_once_the_log_is_open(bench: Bench, epoch: int, code: int) -> None:
    """The leader may learn of a new topic first; its first records do not wait for a retry."""
    engine = ReplicationEngine(bench.shared, bench.now)
    push = PartitionPush(*TP, epoch, 0, -1, -1, 0, 0, 0, 0, 0)
    engine.received(PeerFrame(1, 1, 1, 0, (push,)), bench.now)
    assert not bench.acks()
    engine.add(bench.log, bench.state, 2, bench.now)
    assert [ack.code for ack in bench.acks()] == [code]


def test_few_and_small_early_pushes_are_kept_and_not_for_long(bench: Bench) -> None:
    """I18."""
    payload = bytearray(1000)
    engine = ReplicationEngine(bench.shared, bench.now)

    def push(topic_id: int, size: int = 0) -> None:
        data = memoryview(payload)[:size]
        early = PartitionPush(topic_id, 0, 1, 0, -1, -1, 0, 0, 0, 0, 0, data, memoryview(payload)[:0])
        engine.received(PeerFrame(1, 1, 1, 0, (early,)), bench.now)

    push(TP.topic_id, size=10)
    for topic_id in range(100, 100 + MAX_EARLY_PUSHES):
        push(topic_id)
    payload.append(0)  # a buffer with an exported view cannot grow
    push(TP.topic_id)
    engine.add(bench.log, bench.state, 2, bench.now)
    assert not bench.acks()
    engine.remove(TP)
    engine.tick(Now(bench.now.seconds + SWEEP_SECONDS, bench.now.wall_ms))
    push(TP.topic_id)
    engine.add(bench.log, bench.state, 2, bench.now)
    assert len(bench.acks()) == 1


@pytest.mark.parametrize("kept_by_engine", [True, False])
def test_a_push_during_the_unflushed_marking_is_handled_afterwards(kept_by_engine: bool) -> None:
    """Found by a benchmark: the first records of a new topic with flush.policy=os waited for half a second."""
    bench = Bench(2, "os")
    engine = ReplicationEngine(bench.shared, bench.now)
    frame = PeerFrame(1, 1, 1, 0, (PartitionPush(*TP, 1, 0, -1, -1, 0, 0, 0, 0, 0),))
    if kept_by_engine:
        engine.received(frame, bench.now)
    replica = engine.add(bench.log, bench.state, 2, bench.now)
    assert isinstance(replica.store.busy, MarkUnflushed)
    if not kept_by_engine:
        engine.received(frame, bench.now)
    assert not bench.acks()
    engine.step_done(TP, replica.store.busy, None, bench.now)
    assert [ack.code for ack in bench.acks()] == [OK]
