"""A new leader whose log has lost markers that the metadata knows the positions of (T11)."""

from __future__ import annotations

import pytest

from flyq.metadata.commands.transaction_commands import (
    AbortTransaction,
    AddToTransaction,
    EndTransaction,
    ExpireTransactionalId,
)
from flyq.metadata.image import marker_history
from flyq.metadata.image.transaction_image import TransactionHistory
from flyq.model.errors import PartitionOffline
from tests.support.replica.replicas import TP
from tests.support.transactions.leader import PRODUCER, Leading


def forget_markers(leader):
    """Leave the metadata as the upgrade of a cluster that recorded no markers does."""
    image = leader.machine.image
    transactions = image.transactions.changed({}, history=TransactionHistory(first_topic_id=TP.topic_id + 1))
    leader.machine.image = image.with_transactions(leader.index, transactions)
    leader.deliver()


@pytest.fixture
def leader():
    """The open transaction has one record."""
    leader = Leading()
    leader.write("first", 0)
    leader.replicate()
    return leader


def finish(leader, commit):
    index = leader.end(commit)
    leader.complete()
    return index


def recover(leader, end, recovery_epoch=3):
    """Lose the log from `end` on, and lead again."""
    leader.apply_state(leader_epoch=2, leader=2)
    leader.log.truncate_to(end, below_high_watermark=True)
    leader.replica.store.flush.truncated(end)
    leader.apply_state(leader_epoch=3, recovery_epoch=recovery_epoch, leader=1)
    leader.run()


def test_a_commit_after_an_abort_in_the_same_epoch_survives_a_recovery(leader):
    aborted = finish(leader, False)
    leader.reopen()
    leader.write("second", 1)
    leader.replicate()
    committed = leader.end()
    recover(leader, 3)
    assert leader.stored() == ["data", ("abort", aborted), "data", ("commit", committed)]


@pytest.mark.parametrize("afterwards", ["nothing", "expiry", "other abort", "open", "open and fenced"])
def test_a_reported_commit_marker_is_written_again(leader, afterwards):
    index = finish(leader, True)
    if afterwards == "expiry":
        leader.decide(ExpireTransactionalId(b"t", 2**50))
    elif afterwards == "other abort":
        leader.begin(b"other", 8)
        index = leader.decide(EndTransaction(b"other", 8, 0, False))
        leader.complete()
    elif afterwards != "nothing":
        leader.reopen()
    later = []
    if afterwards == "open and fenced":  # as a recovery does with a transaction that has added the partition
        later = [("abort", leader.decide(AbortTransaction(b"t")))]
    recover(leader, 1)
    assert leader.stored() == ["data", ("commit", index), *later]
    assert [swept.commit for swept in leader.out.swept] == [True]


def test_records_after_a_commit_marker_that_survived_follow_their_own_decision(leader):
    committed = finish(leader, True)
    leader.reopen()
    leader.write("second", 1)
    leader.begin(b"other", 8)
    leader.decide(EndTransaction(b"other", 8, 0, True))
    leader.complete()
    aborted = leader.end(commit=False)
    recover(leader, 3)
    assert leader.stored() == ["data", ("commit", committed), "data", ("abort", aborted)]


def test_an_abort_in_a_later_epoch_does_not_hide_a_commit(leader):
    leader.decide(EndTransaction(b"t", PRODUCER, 0, True))
    leader.complete()
    index = leader.decide(AddToTransaction(b"t", PRODUCER, 1, [TP]), EndTransaction(b"t", PRODUCER, 1, False))
    leader.complete()
    recover(leader, 1)
    assert leader.stored() == ["data", ("commit", index)]


@pytest.mark.parametrize("later_aborts", [0, 3])
@pytest.mark.parametrize("next_transaction", ["none", "open", "committed", "reported"])
def test_records_whose_abort_marker_was_lost_stay_hidden(leader, monkeypatch, next_transaction, later_aborts):
    monkeypatch.setattr(marker_history, "MAX_MARKERS_PER_PARTITION", 2)
    finish(leader, False)
    for number in range(8, 8 + later_aborts):
        leader.begin(b"%d" % number, number)
        leader.decide(EndTransaction(b"%d" % number, number, 0, False))
        leader.complete()
    if next_transaction != "none":
        leader.reopen()
    if next_transaction in ("committed", "reported"):
        leader.end()
    if next_transaction == "reported":
        leader.complete()
    recover(leader, 1)
    assert leader.stored()[:2] == ["data", ("abort", 0)]


def test_an_abort_before_the_feature_level_is_not_mistaken_for_a_commit():
    leader = Leading()
    leader.write("first", 0)
    leader.replicate()
    finish(leader, False)
    forget_markers(leader)
    leader.reopen()
    finish(leader, True)
    recover(leader, 1)
    assert leader.stored() == ["data", ("abort", 0)]


def test_a_log_that_lacks_a_marker_without_a_recovery_is_damaged(leader):
    finish(leader, False)
    leader.reopen()
    recover(leader, 1, recovery_epoch=-1)
    with pytest.raises(PartitionOffline, match="lacks the transaction marker that was committed at offset 1"):
        leader.produce("refused")
    assert leader.stored() == ["data"] and leader.out.replicas_to_drop
