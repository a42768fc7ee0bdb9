"""Transactional ids in the state machine: decisions (T1), fencing (T2), markers (T4, T5), recovery (T11) and limits."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from flyq.metadata.commands.commands import (
    AllocateProducerIds,
    BumpProducerEpoch,
    CreateTopic,
    DeleteTopic,
    UncleanRecover,
)
from flyq.metadata.commands.transaction_commands import (
    LAST_EPOCH,
    AbortTransaction,
    AddToTransaction,
    ChangeTransactions,
    EndTransaction,
    ExpireTransactionalId,
    InitProducer,
    ReportMarker,
    ReportMarkerAt,
    TimeOutTransaction,
)
from flyq.metadata.controller import transaction_draft, transactions
from flyq.metadata.image.transaction_image import TransactionDecision
from flyq.model import errors as e
from flyq.model.limits import PRODUCER_NUMBER_BITS
from tests.support.metadata.cluster import MetadataCluster
from tests.support.transactions.metadata import Producer, TransactionCluster


@pytest.fixture
def cluster() -> TransactionCluster:
    return TransactionCluster()


def resume(cluster: TransactionCluster, producer: Producer) -> InitProducer:
    return InitProducer(producer[0], cluster.new_id(), 60_000, *producer[1:])


def at_last_epoch(cluster: TransactionCluster) -> Producer:
    name, producer_id, _ = cluster.begin()
    state = replace(cluster.transaction(), producer_epoch=LAST_EPOCH)
    cluster.machine.image = cluster.image.with_transactions(
        cluster.index, cluster.image.transactions.changed({name: state})
    )
    return name, producer_id, LAST_EPOCH


def test_transactions_need_their_feature_level() -> None:
    with pytest.raises(e.InvalidRequest, match="feature level 7"):
        MetadataCluster.at_level(6).do(ChangeTransactions([InitProducer(b"t", 1, 1)]))


def test_the_states_of_a_committed_transaction(cluster: TransactionCluster) -> None:
    producer = cluster.init()
    assert (producer[2], cluster.transaction().state) == (0, "empty")
    cluster.now_ms = 5_000
    cluster.ok(AddToTransaction(*producer, cluster.keys[:2]))
    assert (cluster.transaction().state, cluster.transaction().started_ms) == ("open", 5_000)
    assert [cluster.image.transactions.admits(key, *producer[1:]) for key in cluster.keys] == [True, True, False]
    assert cluster.end(producer) == (*producer[:2], 1)
    decision = TransactionDecision(cluster.index, True, *producer[1:])
    assert cluster.transaction().state == "committing"
    assert [cluster.image.transactions.unmarked_in(key) for key in cluster.keys] == [{b"t": decision}] * 2 + [{}]
    cluster.report()
    assert (cluster.transaction().state, cluster.image.transactions.size) == ("committed", 0)


def test_a_failed_operation_does_not_affect_its_batch(cluster: TransactionCluster) -> None:
    results = cluster.run(
        InitProducer(b"a", 1, 9),
        InitProducer(b"b", 2, 0),
        AddToTransaction(b"a", 1, 0, [cluster.keys[0], (cluster.topic_id, 3)]),
        AddToTransaction(b"a", 1, 0, [(999, 0)]),
        AddToTransaction(b"a", 1, 0, [(cluster.image.groups.topic_id, 0)]),
        AddToTransaction(b"a", 1, 0, [cluster.keys[1]]),
        AddToTransaction(b"b", 2, 0),
        AddToTransaction(b"a", 2, 0),
    )
    assert [result.error() and type(result.error()) for result in results] == [
        None, e.InvalidTransactionTimeout, e.UnknownPartition, e.UnknownTopicId, e.InternalTopic, None,
        e.UnknownTransactionalId, e.UnknownTransactionalId,
    ]  # fmt: skip
    assert cluster.transaction(b"a").partitions == {cluster.keys[1]}


@pytest.mark.parametrize("version_2", [False, True])
@pytest.mark.parametrize("commit", [False, True])
def test_a_repeated_end_succeeds_and_the_opposite_fails(
    cluster: TransactionCluster, commit: bool, version_2: bool
) -> None:
    producer = cluster.begin()
    following = cluster.end(producer, commit, version_2=version_2)
    assert following[2] == version_2
    unmarked = cluster.transaction().unmarked
    assert cluster.end(producer, commit, version_2=version_2) == following
    assert cluster.end(producer, commit, version_2=False) == following, "as Flink does, from another process"
    assert cluster.transaction().unmarked == unmarked
    cluster.refused(EndTransaction(*producer, not commit, version_2), e.InvalidTransactionState)


def test_a_delayed_end_of_version_2_leaves_the_next_transaction_open(cluster: TransactionCluster) -> None:
    first = cluster.begin()
    second = cluster.end(first)
    cluster.ok(AddToTransaction(*second, cluster.keys[1:]))
    assert not cluster.ok(EndTransaction(*first, True)).changed
    cluster.refused(AddToTransaction(*first, cluster.keys), e.FencedProducer)
    assert cluster.transaction().state == "open"


def test_only_an_abort_of_version_2_needs_no_open_transaction(cluster: TransactionCluster) -> None:
    producer = cluster.init()
    for commit, version_2 in [(True, True), (True, False), (False, False)]:
        cluster.refused(EndTransaction(*producer, commit, version_2), e.InvalidTransactionState)
    assert cluster.end(producer, False)[2] == 1


def test_a_delayed_request_of_the_original_protocol_cannot_act_on_the_next_transaction(
    cluster: TransactionCluster,
) -> None:
    producer = cluster.init()
    old = cluster.ok(AddToTransaction(*producer, cluster.keys[:1], seen=cluster.index)).index
    seen = cluster.ok(EndTransaction(*producer, True, False, seen=old)).index
    cluster.refused(AddToTransaction(*producer, cluster.keys[:1], seen=old), e.TransactionNotReady)
    cluster.ok(AddToTransaction(*producer, cluster.keys[1:2], seen=seen))
    result = cluster.refused(EndTransaction(*producer, True, False, seen=seen), e.TransactionNotReady)
    assert cluster.ok(EndTransaction(*producer, False, False, seen=result.index)).changed


def test_a_delayed_init_cannot_fence_its_successor(cluster: TransactionCluster) -> None:
    seen = cluster.index
    cluster.init(seen=seen)
    cluster.refused(InitProducer(b"t", 5, 9, seen=seen), e.TransactionNotReady)


@pytest.mark.parametrize("cause", ["init", "operator", "timeout"])
def test_fencing_aborts_and_names_its_cause(cluster: TransactionCluster, cause: str) -> None:
    producer = cluster.begin()
    timeout = TimeOutTransaction(b"t", cluster.index)
    cluster.ok({"init": InitProducer(b"t", 5, 9), "operator": AbortTransaction(b"t"), "timeout": timeout}[cause])
    assert cluster.transaction().unmarked == {cluster.keys[0]: TransactionDecision(cluster.index, False, *producer[1:])}
    assert not cluster.image.transactions.admits(cluster.keys[0], *producer[1:])
    for operation in (
        AddToTransaction(*producer),
        EndTransaction(*producer, True),
        EndTransaction(*producer, False, version_2=False),
    ):
        assert cluster.refused(operation, e.FencedProducer).details == {"cause": cause}
    for recovery in (resume(cluster, producer), EndTransaction(*producer, False)):
        if cause == "timeout":
            assert cluster.ok(recovery).producer_epoch == 1
        else:
            cluster.refused(recovery, e.FencedProducer)


def test_a_producer_that_timed_out_cannot_fence_its_successor(cluster: TransactionCluster) -> None:
    producer = cluster.begin()
    cluster.ok(TimeOutTransaction(b"t", cluster.index))
    cluster.init()
    cluster.refused(resume(cluster, producer), e.FencedProducer)
    cluster.refused(resume(cluster, (b"t", 7, 2)), e.FencedProducer)


def test_a_repeated_epoch_bump_gets_the_same_answer(cluster: TransactionCluster) -> None:
    producer = cluster.begin()
    assert [cluster.ok(resume(cluster, producer)).producer_epoch for _ in range(2)] == [1, 1]
    assert cluster.transaction().state == "aborting"


def test_a_late_timeout_or_abort_leaves_the_next_transaction_open(cluster: TransactionCluster) -> None:
    first = cluster.begin()
    timeout = TimeOutTransaction(b"t", cluster.index)
    second = cluster.end(first)
    cluster.refused(AbortTransaction(b"t"), e.InvalidTransactionState)
    assert not cluster.ok(TimeOutTransaction(b"t", 0)).changed
    cluster.ok(AddToTransaction(*second))
    assert not cluster.ok(timeout).changed
    cluster.refused(AbortTransaction(*first), e.FencedProducer)
    cluster.refused(AbortTransaction(b"other"), e.UnknownTransactionalId)
    assert cluster.transaction().state == "open"


def test_an_end_in_the_last_epoch_moves_to_a_new_producer_id(cluster: TransactionCluster) -> None:
    producer = at_last_epoch(cluster)
    cluster.refused(EndTransaction(*producer, True), e.TransactionNotReady)
    cluster.refused(EndTransaction(*producer, True, new_producer_id=producer[1]), e.TransactionNotReady)
    assert cluster.end(producer, new_producer_id=7) == cluster.end(producer, new_producer_id=8) == (b"t", 7, 0)
    assert cluster.transaction().unmarked[cluster.keys[0]].producer_id == producer[1]
    cluster.end((b"t", 7, 0), False)
    assert cluster.image.transactions.of_producer(producer[1]) is cluster.transaction(), "its marker is missing"
    cluster.report()
    assert cluster.image.transactions.of_producer(producer[1]) is None


@pytest.mark.parametrize("how", ["init", "resume", "abort"])
def test_a_timeout_in_the_last_epoch_fences_without_a_new_id(cluster: TransactionCluster, how: str) -> None:
    producer = at_last_epoch(cluster)
    cluster.ok(TimeOutTransaction(b"t", cluster.transaction().opened))
    cluster.refused(AddToTransaction(*producer[:2], LAST_EPOCH + 1), e.FencedProducer)
    operation = {
        "init": InitProducer(b"t", 7, 9),
        "resume": InitProducer(b"t", 7, 9, *producer[1:]),
        "abort": EndTransaction(*producer, False, new_producer_id=7),
    }[how]
    result = cluster.ok(operation)
    assert (result.producer_id, result.producer_epoch) == (7, 0)


def test_another_owner_gets_a_new_producer_id(cluster: TransactionCluster) -> None:
    producer = cluster.begin()
    successor = cluster.init(owner=b"bob")
    assert successor[1] != producer[1] and successor[2] == 0
    cluster.refused(EndTransaction(*producer, True), e.FencedProducer)
    assert cluster.init(owner=b"bob") == (*successor[:2], 1)
    assert cluster.transaction().unmarked[cluster.keys[0]].producer_id == producer[1]


def test_two_ids_never_share_a_producer_number(cluster: TransactionCluster) -> None:
    tagged = 5 << PRODUCER_NUMBER_BITS | 1
    results = cluster.run(InitProducer(b"a", 1, 9), InitProducer(b"b", tagged, 9))
    assert [result.code for result in results] == [e.OK_CODE, e.TransactionNotReady.code]
    cluster.refused(InitProducer(b"b", tagged, 9), e.TransactionNotReady)
    assert cluster.image.transactions.of_producer(tagged) is None


def test_an_idempotent_epoch_bump_does_not_touch_a_transactional_producer(cluster: TransactionCluster) -> None:
    cluster.do(AllocateProducerIds(1, 10))
    cluster.ok(InitProducer(b"t", 5 << PRODUCER_NUMBER_BITS | 3, 9))
    assert cluster.do(BumpProducerEpoch(3, 0)) == {"producer_id": 10, "epoch": 0}


@pytest.mark.parametrize("level", [7, 13])
def test_an_unmarked_partition_takes_no_writes_and_keeps_its_decision(level: int) -> None:
    def report(index: int) -> ReportMarker:
        return ReportMarker(b"t", *key, index) if level == 7 else ReportMarkerAt(b"t", *key, index, (1, 1))

    cluster = TransactionCluster(level=level)
    key, producer = cluster.keys[0], cluster.end(cluster.begin(), False)
    aborted = cluster.index
    cluster.ok(AddToTransaction(*producer, [key]))
    assert not cluster.image.transactions.admits(key, *producer[1:])
    producer = cluster.end(producer)
    assert not cluster.ok(report(cluster.index)).changed
    assert not cluster.transaction().unmarked[key].commit
    cluster.ok(AddToTransaction(*producer, [key]))
    before = cluster.image.transactions
    assert cluster.ok(report(aborted)).changed
    after = cluster.image.transactions
    assert after.admits(key, *producer[1:])
    assert (after.changed_ids(before), after.affected_partitions(before)) == ({b"t"}, {key})
    cluster.end(producer)
    assert not cluster.ok(report(aborted)).changed


def test_an_unclean_recovery_aborts_the_transactions_of_that_partition(cluster: TransactionCluster) -> None:
    affected = cluster.begin(b"a", *cluster.keys[:2])
    cluster.begin(b"b", cluster.keys[1])
    for broker in (1, 2, 3):
        cluster.register(broker, lossy=cluster.keys[:1])
    assert cluster.transaction(b"a").state == "open"
    state = cluster.state()
    cluster.do(UncleanRecover(*cluster.keys[0], state.leader_epoch, state.partition_epoch, 1, 2, "", ""))
    assert [cluster.transaction(name).state for name in (b"a", b"b")] == ["aborting", "open"]
    assert cluster.transaction(b"a").unmarked.keys() == set(cluster.keys[:2])
    assert cluster.refused(EndTransaction(*affected, True), e.FencedProducer).details == {"cause": "recovery"}
    assert cluster.end(affected, False)[2] == 1


def test_a_sole_replica_that_lost_records_aborts_its_transactions() -> None:
    cluster = TransactionCluster(1)
    cluster.begin()
    cluster.register(1)
    assert cluster.transaction().state == "open"
    cluster.register(1, lossy=cluster.keys[:1])
    assert cluster.transaction().state == "aborting"


def test_a_deleted_topic_leaves_every_transaction(cluster: TransactionCluster) -> None:
    other = (cluster.do(CreateTopic("other", 1, 1))["topic_id"], 0)
    cluster.end(cluster.begin(b"a"))
    producer = cluster.begin(b"b", other, *cluster.keys)
    cluster.do(DeleteTopic(cluster.topic_id))
    assert cluster.transaction(b"a").state == "committed"
    assert not cluster.image.transactions.unmarked_in(cluster.keys[0])
    cluster.end(producer)
    assert list(cluster.transaction(b"b").unmarked) == [other]


def test_only_ids_that_are_idle_and_unused_expire(cluster: TransactionCluster) -> None:
    idle = cluster.init(b"idle")
    cluster.begin(b"open")
    cluster.end(cluster.begin(b"unmarked"))
    cluster.now_ms = 2_000
    cluster.init(b"recent")
    assert cluster.image.transactions.expired(2_000) == [b"idle"]
    names = [b"idle", b"open", b"unmarked", b"recent", b"unknown"]
    results = cluster.run(*(ExpireTransactionalId(name, 2_000) for name in names))
    assert [result.changed for result in results] == [True, False, False, False, False]
    cluster.refused(AddToTransaction(*idle), e.UnknownTransactionalId)
    assert cluster.ok(resume(cluster, idle)).producer_id != idle[1]


def test_a_new_id_evicts_the_oldest_idle_one(cluster: TransactionCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transaction_draft, "MAX_TRANSACTIONAL_IDS", 4)
    cluster.begin(b"a")
    for name in (b"b", b"c", b"d", b"e"):
        cluster.init(name)
    assert sorted(cluster.image.transactions.ids) == [b"a", b"c", b"d", b"e"]
    cluster.init(b"c")
    cluster.begin(b"f")
    assert sorted(cluster.image.transactions.ids) == [b"a", b"c", b"e", b"f"]
    cluster.begin(b"g")
    cluster.begin(b"h")
    cluster.refused(InitProducer(b"i", 1, 9), e.TransactionLimitReached)


def test_a_stale_eviction_cache_is_refilled_with_ids_that_the_command_has_not_changed(
    cluster: TransactionCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transaction_draft, "MAX_TRANSACTIONAL_IDS", 3)
    for name in (b"a", b"b", b"c", b"d"):
        cluster.init(name)
    assert all(result.ok for result in cluster.run(*(InitProducer(n, n[0] - 90, 9) for n in (b"b", b"c", b"e"))))
    assert sorted(cluster.image.transactions.ids) == [b"b", b"c", b"e"]


def test_transactions_can_end_but_not_grow_at_the_limits(
    cluster: TransactionCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    producer, other = cluster.begin(), cluster.init(b"other")
    monkeypatch.setattr(transactions, "MAX_PARTITIONS_PER_TRANSACTION", 2)
    cluster.refused(AddToTransaction(*producer, cluster.keys), e.TransactionLimitReached)
    monkeypatch.setattr(transaction_draft, "MAX_TRANSACTION_STATE_BYTES", cluster.image.transactions.size)
    cluster.refused(AddToTransaction(*producer, cluster.keys[:2]), e.TransactionLimitReached)
    cluster.refused(AddToTransaction(*other), e.TransactionLimitReached)
    cluster.end(producer)
    cluster.report()
    cluster.ok(AddToTransaction(*other, cluster.keys[:1]))
