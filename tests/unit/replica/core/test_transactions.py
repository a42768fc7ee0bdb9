"""A leader's part in transactions (T3, T4, T5, T7, T11), on the real engine, metadata and log."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from flyq.metadata.commands.commands import CreateTopic, FenceBroker
from flyq.metadata.commands.transaction_commands import (
    AddToTransaction,
    EndTransaction,
    InitProducer,
    ReportMarkerAt,
)
from flyq.model.errors import NotAvailable, StorageFull
from flyq.model.settings.topic_config import RESTORE_INCOMPLETE, RestoringConfig
from flyq.records.header import stamp
from flyq.records.markers import marker_batch
from flyq.replica.core import markers
from flyq.replica.core.replica import Replica
from flyq.replica.core.steps import ReleaseReserve
from flyq.replica.steps import perform
from flyq.storage.files.identity import PartitionIdentity
from tests.support.replica.replicas import TP, Bench, batch
from tests.support.storage.log_inspection import aborted_ranges
from tests.support.transactions.leader import PRODUCER, Leading


@pytest.fixture
def leader() -> Leading:
    """The open transaction has one acknowledged record."""
    leader = Leading()
    leader.write("first", 0)
    leader.replicate()
    assert leader.outcomes() == {"first": (0, 1)}
    return leader


# -- admission ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fields", [{"epoch": 1}, {"producer_id": 8}])
def test_t3_a_batch_outside_the_open_transaction_is_not_written(leader, fields):
    leader.write("a", 0, **fields)
    assert leader.outcomes() == {"a": "TransactionNotReady"} and leader.stored() == ["data"]


def test_t3_a_write_is_checked_after_it_has_waited_for_the_log(leader):
    leader.replica.roll()
    leader.write("late", 1)
    index = leader.end(commit=False)
    leader.run()
    assert leader.outcomes() == {"late": "TransactionNotReady"} and leader.stored() == ["data", ("abort", index)]


def test_t3_a_duplicate_is_acknowledged_only_in_its_own_transaction(leader):
    leader.write("open", 0)
    leader.end(commit=False)
    leader.write("ended", 0)
    leader.complete()
    leader.reopen()
    leader.write("next, empty", 0)
    leader.write("new", 1)
    leader.write("next", 0)
    leader.replicate()
    assert leader.outcomes() == {
        "open": (0, 1),
        "ended": "TransactionNotReady",
        "next, empty": "InvalidTransactionState",
        "new": (2, 3),
        "next": "InvalidTransactionState",
    }


def test_t3_a_duplicate_that_has_left_the_window_is_checked_too(leader):
    for sequence in range(1, 7):
        leader.write("more", sequence)
    leader.write("open", 0)
    leader.replicate()
    assert leader.outcomes()["open"] == "DuplicateSequence"
    leader.end(commit=False)
    leader.complete()
    leader.reopen()
    leader.write("next", 0)
    assert leader.outcomes() == {"next": "InvalidTransactionState"}


def test_t3_a_producer_with_an_open_transaction_cannot_write_outside_it(leader):
    leader.produce("same", producer=(PRODUCER, 0, 1))
    leader.produce("other", producer=(8, 0, 0))
    leader.end()
    leader.produce("after", producer=(PRODUCER, 0, 1))
    leader.replicate()
    assert leader.outcomes() == {"same": "InvalidTransactionState", "other": (1, 2), "after": (3, 4)}


def test_t5_the_next_transaction_waits_for_the_report(leader):
    leader.end()
    leader.reopen()
    leader.write("early", 1)
    leader.complete()
    leader.write("again", 1)
    leader.replicate()
    assert leader.outcomes() == {"early": "TransactionNotReady", "again": (2, 3)}


# -- markers and reports ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("policy", ["group", "interval", "os"])
@pytest.mark.parametrize("outcome", ["commit", "abort"])
def test_t4_a_marker_is_written_once_and_reported_when_it_is_replicated(policy, outcome):
    leader = Leading(policy)  # the log has nothing open, and still needs the marker
    index = leader.end(outcome == "commit")
    leader.run()
    leader.reopen()
    leader.ack(2, 1)
    leader.advance(2)
    assert leader.stored() == [(outcome, index)] and leader.reports() == []
    leader.ack(3, 1)
    assert leader.reports() == [ReportMarkerAt(b"t", *TP, index, (1, 1))]


def test_t4_a_report_is_repeated_until_the_image_shows_it(leader):
    leader.end()
    leader.replicate()
    [report] = leader.reports()
    assert leader.replica.next_due() <= leader.now.seconds + markers.REPORT_RETRY_SECONDS
    for _ in range(2):
        leader.advance(markers.REPORT_RETRY_SECONDS)
        assert leader.reports() == [report]
    leader.decide(report)
    leader.advance(5)
    assert leader.reports() == [] and leader.replica.leader.markers.next_due() == float("inf")


def test_t4_a_marker_goes_ahead_of_queued_writes(leader):
    leader.replica.roll()
    leader.produce("queued")
    index = leader.end()
    assert leader.stored() == ["data"]
    leader.run()
    assert leader.stored() == ["data", ("commit", index), "data"]


def test_t4_a_small_isr_delays_only_the_report(leader):
    leader.apply_state(isr=(1,), elr=(2,), partition_epoch=9)
    index = leader.end()
    leader.run()
    assert leader.stored() == ["data", ("commit", index)] and leader.reports() == []
    assert leader.replica.leader.check_fetch(0, -1, -1) == 1
    leader.apply_state(isr=(1, 2, 3), elr=(), partition_epoch=10)
    leader.replicate()
    assert len(leader.reports()) == 1


def test_t4_each_leader_epoch_writes_its_own_marker(leader):
    index = leader.end()
    leader.replicate()
    leader.reports()
    leader.apply_state(leader_epoch=2)
    leader.advance(2)
    leader.run()
    assert leader.stored() == ["data", ("commit", index), ("commit", index)] and leader.reports() == []
    leader.replicate()
    assert len(leader.reports()) == 1


def test_t4_a_leader_that_the_same_image_deposes_writes_nothing(leader):
    leader.commit(FenceBroker(1, 1))
    leader.end()
    leader.run()
    assert leader.stored() == ["data"]


@pytest.mark.interpreted
def test_t4_many_decisions_take_several_appends(leader, monkeypatch):
    monkeypatch.setattr(markers, "MAX_MARKERS_PER_APPEND", 2)
    names = {b"id-%d" % number: 10 + number for number in range(5)}
    for name, producer_id in names.items():
        leader.begin(name, producer_id)
    index = leader.decide(*(EndTransaction(name, producer_id, 0, True) for name, producer_id in names.items()))
    leader.replicate()
    assert leader.stored() == ["data", *[("commit", index)] * 5]
    assert [report.transactional_id for report in leader.reports()] == list(names)


@pytest.mark.interpreted
def test_t4_reports_share_a_command_and_other_partitions_are_not_visited(monkeypatch):
    leader = Leading("os")
    leader.commit(CreateTopic("wide", 9, 1, {}))
    leader.deliver()
    led = [state for state in leader.machine.image.topic("wide").partitions if state.leader == 1]
    for state in led:
        log = leader.manager.create(PartitionIdentity("c", state.topic_id, "wide", state.partition), leader.log.config)
        leader.engine.add(log, state, 1, leader.now)
    monkeypatch.setattr(leader.engine.replicas[led[2].id], "transactions_changed", pytest.fail)
    leader.decide(InitProducer(b"w", 8, 60_000), AddToTransaction(b"w", 8, 0, [led[0].id, led[1].id]))
    index = leader.decide(EndTransaction(b"w", 8, 0, True))
    while leader.out.steps:
        partition, step = leader.out.steps.pop(0)
        result = perform(leader.engine.replicas[partition].store.log, leader.manager, step, leader.now.wall_ms)
        leader.engine.step_done(partition, step, result, leader.now)
    [command] = leader.engine.take(leader.now).commands
    assert command.operations == [ReportMarkerAt(b"w", *state.id, index, (1, 1)) for state in led[:2]]


def test_t4_a_topic_that_is_being_restored_gets_no_marker():
    leader = Leading()
    image = leader.machine.image
    topic = image.topic("t")
    leader.machine.image = image.with_topic(image.index, replace(topic, configs={RESTORE_INCOMPLETE: "true"}))
    leader.replica.configure(RestoringConfig(), leader.now)
    leader.run()
    leader.end(commit=False)
    leader.run()
    assert leader.stored() == [] and len(leader.reports()) == 1


# -- full disks -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("new_epoch", [False, True])
def test_t4_a_marker_is_retried_until_the_disk_has_room(leader, new_epoch):
    if new_epoch:  # then the step that records the epoch fails, and not the append
        leader.apply_state(leader_epoch=2)
    leader.fs.limit_space(0)
    index = leader.end()
    assert ReleaseReserve() in leader.run() and leader.out.resigns
    with pytest.raises(StorageFull):
        leader.produce("behind")
    leader.advance(markers.DISK_RETRY_SECONDS)
    leader.run()
    assert leader.stored() == ["data"]
    leader.fs.limit_space(None)
    assert leader.replica.next_due() <= leader.now.seconds + markers.DISK_RETRY_SECONDS
    leader.advance(markers.DISK_RETRY_SECONDS)
    leader.replicate()
    assert leader.stored() == ["data", ("commit", index)] and len(leader.reports()) == 1


def test_t4_a_marker_is_written_as_soon_as_the_reserve_is_released(leader):
    leader.shared.admit = lambda size: False
    leader.fs.limit_space(0)
    index = leader.end()
    assert leader.out.steps == [(TP, ReleaseReserve())]
    leader.fs.limit_space(None)
    leader.run()
    assert leader.stored() == ["data", ("commit", index)]


def test_t4_writes_behind_a_marker_fail_when_it_finds_the_disk_full(leader):
    leader.replica.roll()
    leader.produce("queued")
    leader.end()
    leader.fs.limit_space(0)
    leader.run()
    leader.advance(0.025)
    leader.run()
    assert leader.outcomes() == {"queued": "StorageFull"}


def test_t4_a_follower_that_refuses_records_takes_markers():
    follower = Bench(2)
    follower.shared.admit = lambda size: False
    marker = marker_batch(PRODUCER, 0, commit=True, index=5, now_ms=1)
    stamp(marker, 0, 0, 1)
    follower.push(bytes(marker))
    follower.run()
    follower.push(batch(1, 1), prev=(0, 1))
    follower.run()
    assert follower.log.log_end_offset == 1


# -- the last stable offset -------------------------------------------------------------------------------------


def test_t7_committed_reads_end_at_the_open_transaction_until_its_marker_is_appended(leader):
    leader.produce("plain")
    leader.replicate()
    role = leader.replica.leader
    assert (role.check_fetch(0, -1, -1), role.latest_offset(-1, leader.now)) == (0, 0)
    assert (role.check_fetch(0, -1, -1, False), role.latest_offset(-1, leader.now, False)) == (2, 2)
    leader.out.advanced.clear()
    leader.end()
    assert leader.out.advanced == [TP] and leader.log.high_watermark == 2
    assert (role.check_fetch(0, -1, -1), role.latest_offset(-1, leader.now)) == (2, 2)


def test_t7_a_new_leader_gives_no_latest_offset_until_it_has_the_markers(leader):
    leader.apply_state(leader_epoch=2, leader=2)
    leader.end()
    leader.apply_state(leader_epoch=3, leader=1)
    with pytest.raises(NotAvailable):
        leader.replica.leader.latest_offset(-1, leader.now)
    leader.run()
    assert leader.replica.leader.latest_offset(-1, leader.now) == 1


# -- the sweep ----------------------------------------------------------------------------------------------------


def test_t11_a_new_leader_keeps_open_and_decided_transactions(leader):
    leader.begin(b"other", 8)
    leader.write("other", 0, producer_id=8)
    leader.apply_state(leader_epoch=2, leader=2)
    index = leader.end()
    leader.apply_state(leader_epoch=3, leader=1)
    leader.run()
    assert leader.stored() == ["data", "data", ("commit", index)]
    assert list(leader.log.open_transactions) == [8] and leader.out.swept == []


def test_t11_a_transaction_that_the_metadata_lacks_is_aborted(leader):
    leader.shared.image = Bench(1).machine.image
    leader.apply_state(leader_epoch=2)
    leader.replicate()
    assert leader.stored() == ["data", ("abort", 0)] and leader.reports() == []
    [swept] = leader.engine.take(leader.now).swept
    assert (swept.partition, swept.producer_id, swept.reason) == (TP, PRODUCER, "the metadata lacks it")


def test_t11_an_image_older_than_the_batch_sweeps_nothing(leader):
    leader.shared.image = Bench(1).machine.image
    restarted = Replica(leader.shared, leader.log, leader.state, 2, leader.now)
    assert restarted.leader.markers.unwritten == [] and leader.out.swept == []


@pytest.mark.parametrize("next_transaction", ["none", "open", "committed"])
def test_t11_records_whose_abort_marker_was_lost_never_join_a_later_commit(leader, next_transaction):
    leader.end(commit=False)
    leader.complete()
    leader.apply_state(leader_epoch=2, leader=2)
    leader.log.truncate_to(1, below_high_watermark=True)  # a power cut loses the reported marker
    if next_transaction != "none":
        leader.reopen()
    later = [("commit", leader.end())] if next_transaction == "committed" else []
    leader.apply_state(leader_epoch=3, recovery_epoch=3, leader=1)
    leader.replicate()
    assert leader.stored() == ["data", ("abort", 0), *later]
    assert aborted_ranges(leader.log, 0, 1) == [(PRODUCER, 0, 1)] and not leader.log.open_transactions


@pytest.mark.parametrize("version_2", [False, True])
def test_t11_a_recovery_keeps_a_commit_that_only_lacks_its_marker(leader, version_2):
    leader.apply_state(leader_epoch=2, leader=2)
    index = leader.decide(EndTransaction(b"t", PRODUCER, 0, True, version_2=version_2))
    leader.decide(InitProducer(b"t", PRODUCER + 1, 60_000))
    leader.apply_state(leader_epoch=3, recovery_epoch=3, leader=1)
    leader.replicate()
    assert leader.stored() == ["data", ("commit", index)] and leader.out.swept == []


@pytest.mark.parametrize("new_id", [False, True])
def test_t11_a_commit_in_a_later_epoch_does_not_decide_records_whose_abort_marker_was_lost(leader, new_id):
    leader.decide(InitProducer(b"t", 8, 60_000, owner=b"ann" if new_id else b""))
    leader.complete()
    leader.apply_state(leader_epoch=2, leader=2)
    leader.log.truncate_to(1, below_high_watermark=True)
    producer = (8, 0) if new_id else (PRODUCER, 1)
    leader.decide(AddToTransaction(b"t", *producer, [TP]))
    index = leader.decide(EndTransaction(b"t", *producer, True, version_2=True))
    leader.apply_state(leader_epoch=3, recovery_epoch=3, leader=1)
    leader.replicate()
    assert leader.stored() == ["data", ("abort", 0), ("commit", index)]


def test_t11_a_new_producer_id_does_not_hide_the_aborts_of_the_old_one(leader):
    leader.end(commit=False)
    leader.complete()
    leader.apply_state(leader_epoch=2, leader=2)
    leader.log.truncate_to(1, below_high_watermark=True)
    leader.reopen()
    index = leader.end()
    leader.decide(InitProducer(b"t", 8, 60_000, owner=b"ann"))
    leader.apply_state(leader_epoch=3, recovery_epoch=3, leader=1)
    leader.replicate()
    assert leader.stored() == ["data", ("abort", 0), ("commit", index)]


def test_t11_a_transaction_that_began_after_the_recovery_is_kept():
    leader = Leading()
    leader.apply_state(leader_epoch=2, recovery_epoch=2)
    leader.run()
    leader.write("a", 0)
    leader.run()
    leader.apply_state(leader_epoch=3)
    leader.run()
    assert leader.stored() == ["data"]
