"""Offsets move with the decision of their transaction (T6)."""

from __future__ import annotations

from typing import Any

import pytest

from flyq.metadata.commands import group_commands as g
from flyq.metadata.commands.commands import DeleteTopic
from flyq.metadata.commands.transaction_commands import AddOffsets, EndTransaction, TimeOutTransaction
from flyq.metadata.controller import group_draft, transaction_offsets
from flyq.model import errors as e
from flyq.model.messages.group import Generation, Subscription, kafka_member_epoch
from tests.support.transactions.metadata import Producer, TransactionCluster

G = b"g"


class Cluster(TransactionCluster):
    def offsets(self, producer: Producer, *offsets: int, **fields: Any) -> AddOffsets:
        requested = [g.KafkaOffset(*key, offset) for key, offset in zip(self.keys, offsets, strict=False)]
        return AddOffsets(*producer, G, requested, **fields)

    def commit(self, epoch: int, seq: int, *offsets: int) -> g.Commit:
        requested = [g.CommittedOffset(*key, offset) for key, offset in zip(self.keys, offsets, strict=False)]
        return g.Commit(G, b"m", epoch, seq, 9, requested)

    def commit_plainly(self, offset: int, number: int = 1, partition: int = 0) -> int:
        commit = g.KafkaCommit(1, number, G, b"", None, -1, 9, [g.KafkaOffset(*self.keys[partition], offset)])
        return self.do(g.CommitKafkaOffsets([commit]))["results"][0][0][0]

    def join(self, partitions: int, **fields: Any) -> int:
        epoch = self.do(g.JoinGroup(1, G, b"m", ["orders"], 9, 9, **fields))["epoch"]
        return self.do(g.SetMember(1, G, b"m", epoch, self.keys[:partitions]))["epoch"]

    def committed(self) -> dict[int, int]:
        group = self.image.groups.group(G)
        return {key[1]: entry.offset for key, entry in group.offsets.items()} if group else {}

    def reserved(self) -> int:
        return self.image.groups.partition_of(G).reserved


@pytest.fixture
def cluster() -> Cluster:
    return Cluster()


@pytest.mark.parametrize("outcome", ["commit", "abort", "timeout"])
def test_pending_offsets_are_stored_only_by_a_commit(cluster: Cluster, outcome: str) -> None:
    producer = cluster.begin()
    assert cluster.ok(cluster.offsets(producer, 5, 6)).codes == (0, 0)
    assert cluster.committed() == {} and cluster.reserved() and cluster.transaction().groups == [G]
    assert [key in cluster.image.transactions.pending_partitions(G) for key in cluster.keys] == [True, True, False]
    if outcome == "timeout":
        cluster.ok(TimeOutTransaction(b"t", cluster.transaction().opened))
    else:
        cluster.end(producer, outcome == "commit")
    assert cluster.committed() == ({0: 5, 1: 6} if outcome == "commit" else {})
    assert not cluster.image.transactions.pending_partitions(G) and not cluster.reserved()


def test_only_version_2_opens_a_transaction_with_offsets(cluster: Cluster) -> None:
    producer = cluster.init()
    cluster.refused(cluster.offsets(producer, 5), e.InvalidTransactionState)
    cluster.ok(cluster.offsets(producer, 5, version_2=True))
    assert cluster.transaction().state == "open"


def test_offsets_of_an_aborted_transaction_do_not_join_the_next(cluster: Cluster) -> None:
    producer = cluster.begin()
    delayed = cluster.offsets(producer, 5, seen=cluster.index)
    cluster.end(producer, False, version_2=False)
    cluster.ok(cluster.offsets(producer, version_2=True))
    cluster.refused(delayed, e.TransactionNotReady)


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_the_offset_that_was_sent_last_wins(cluster: Cluster, order: tuple[int, int]) -> None:
    producers = [cluster.begin(b"a"), cluster.begin(b"b")]
    cluster.ok(cluster.offsets(producers[0], 1, 1))
    cluster.ok(cluster.offsets(producers[1], 2, 2))
    cluster.commit_plainly(3, partition=1)
    cluster.end(producers[order[0]])
    assert cluster.keys[0] in cluster.image.transactions.pending_partitions(G)
    cluster.end(producers[order[1]])
    assert cluster.committed() == {0: 2, 1: 3}


def test_a_delayed_plain_commit_stays_superseded(cluster: Cluster) -> None:
    producer = cluster.begin()
    cluster.commit_plainly(2, number=2)
    cluster.ok(cluster.offsets(producer, 5))
    cluster.end(producer)
    cluster.commit_plainly(1, number=1)
    assert cluster.committed() == {0: 5}
    cluster.commit_plainly(6, number=3)
    assert cluster.committed() == {0: 6}


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({}, None),
        ({"member": b"m", "generation": 3}, None),
        ({"member": b"m", "generation": 2}, e.IllegalGeneration),
        ({"member": b"x", "generation": 3}, e.UnknownMember),
        ({"member": b"x", "generation": 3, "instance": b"i"}, e.FencedInstance),
    ],
)
def test_a_named_classic_member_is_checked(cluster: Cluster, fields: dict[str, Any], error: Any) -> None:
    member = g.StoredMember(b"m", b"i", "", "", 9, 9, ((b"range", b""),))
    cluster.do(g.SetClassicGroup(1, G, 0, Generation(3, "syncing", b"consumer", b"range", b"m"), [], [member], 9))
    assert cluster.ok(cluster.offsets(cluster.begin(), 5, **fields)).codes == (error.code if error else 0,)
    assert bool(cluster.transaction().offsets) == (error is None)


def test_a_stale_member_epoch_or_a_missing_group_is_an_illegal_generation(cluster: Cluster) -> None:
    producer = cluster.begin()
    assert cluster.ok(cluster.offsets(producer, 5, member=b"m", generation=1)).codes == (e.IllegalGeneration.code,)
    epoch = cluster.join(1, subscription=Subscription(("orders",), b""))
    results = cluster.run(
        *(cluster.offsets(producer, 5, member=b"m", generation=n) for n in (1, kafka_member_epoch(epoch)))
    )
    assert [result.codes for result in results] == [(e.IllegalGeneration.code,), (0,)]


def test_a_kafka_producer_cannot_commit_a_native_members_partition(cluster: Cluster) -> None:
    cluster.join(1)
    assert cluster.ok(cluster.offsets(cluster.begin(), 5, 6)).codes == (e.UnknownMember.code, 0)


def test_native_offsets_commit_together_or_not_at_all(cluster: Cluster) -> None:
    epoch, producer = cluster.join(2), cluster.begin()
    result = cluster.refused(EndTransaction(*producer, True, offsets=[cluster.commit(epoch, 1, 5, 6, 7)]), e.NotOwner)
    assert "orders-2" in result.message
    cluster.refused(EndTransaction(*producer, True, offsets=[cluster.commit(epoch - 1, 1, 5)]), e.StaleMemberEpoch)
    following = cluster.end(producer, offsets=[cluster.commit(epoch, 1, 5, 6)])
    cluster.end(following, offsets=[cluster.commit(epoch, 2, 8)])
    assert cluster.committed() == {0: 8, 1: 6}


def test_an_abort_or_a_repeated_end_stores_no_offsets(cluster: Cluster) -> None:
    epoch = cluster.join(1)
    producer = cluster.end(cluster.begin(), False, offsets=[cluster.commit(epoch, 1, 4)])
    assert cluster.committed() == {}
    end = EndTransaction(*producer, True, offsets=[cluster.commit(epoch, 2, 5)])
    cluster.ok(end)
    cluster.do(g.CommitOffsets([cluster.commit(epoch, 3, 9)]))
    cluster.do(g.RemoveMember(1, G, b"m", 9))
    assert not cluster.ok(end).changed
    assert cluster.committed() == {0: 9}


def test_native_offsets_are_never_taken_for_a_retry(cluster: Cluster) -> None:
    epoch, producer = cluster.join(1), cluster.begin()
    cluster.do(g.CommitOffsets([cluster.commit(epoch, 7, 3)]))
    producer = cluster.end(producer, offsets=[cluster.commit(epoch, 1, 5)])
    cluster.do(g.CommitOffsets([cluster.commit(epoch, 7, 3)]))
    assert cluster.committed() == {0: 5}
    cluster.do(g.RemoveMember(1, G, b"m", 9))
    cluster.refused(EndTransaction(*producer, True, offsets=[cluster.commit(epoch, 1, 6)]), e.UnknownMember)


def test_room_is_reserved_for_pending_offsets(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster.commit_plainly(1)
    monkeypatch.setattr(group_draft, "MAX_OFFSETS_PARTITION_BYTES", cluster.image.groups.partition_of(G).size + 400)
    producer = cluster.begin()
    for _ in range(2):
        assert cluster.ok(cluster.offsets(producer, 5, 6, 7)).codes == (0, 0, e.GroupFull.code)
    assert cluster.commit_plainly(1, partition=2) == e.GroupFull.code
    cluster.end(producer)
    assert cluster.committed() == {0: 5, 1: 6}


def test_native_offsets_that_do_not_all_fit_are_refused(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    epoch = cluster.join(2)
    monkeypatch.setattr(group_draft, "MAX_OFFSETS_PARTITION_BYTES", cluster.image.groups.partition_of(G).size + 400)
    cluster.refused(EndTransaction(*cluster.begin(), True, offsets=[cluster.commit(epoch, 1, 5, 6)]), e.GroupFull)


def test_the_offsets_of_a_transaction_and_of_a_command_are_limited(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transaction_offsets, "MAX_TRANSACTION_OFFSET_BYTES", 1_000)
    producers = [cluster.begin(b"a"), cluster.begin(b"b")]
    cluster.refused(cluster.offsets(producers[0], 1, 2, 3), e.TransactionLimitReached)
    cluster.run(*(cluster.offsets(producer, 1, 2) for producer in producers))
    results = cluster.run(*(EndTransaction(*producer, True) for producer in producers))
    assert [result.code for result in results] == [0, e.TransactionNotReady.code]
    cluster.end(producers[1])


def test_a_group_with_pending_offsets_is_not_reset_deleted_or_expired(cluster: Cluster) -> None:
    cluster.commit_plainly(1, partition=1)
    producer = cluster.begin()
    cluster.ok(cluster.offsets(producer, 5))
    for command in (g.DeleteGroup(1, G, 9), g.ResetOffsets(1, G, [g.OffsetReset(*cluster.keys[0], 0)], 9)):
        with pytest.raises(e.GroupHasMembers, match="open transaction"):
            cluster.do(command)
    expire = g.ExpireOffsets(1, cluster.image.groups.partition_of(G).number, 99, 99, [(G, *cluster.keys[1])])
    assert cluster.do(expire) == {"expired": 0}
    cluster.end(producer, False)
    assert cluster.do(expire) == {"expired": 1}


def test_deleting_an_offset_leaves_the_pending_one(cluster: Cluster) -> None:
    cluster.commit_plainly(1)
    producer = cluster.begin()
    cluster.ok(cluster.offsets(producer, 5))
    cluster.do(g.DeleteOffsets(G, cluster.keys, cluster.index, 9))
    cluster.end(producer)
    assert cluster.committed() == {0: 5}


def test_deleting_a_topic_drops_its_pending_offsets(cluster: Cluster) -> None:
    cluster.commit_plainly(1)
    producer = cluster.begin()
    cluster.ok(cluster.offsets(producer, 5, 6))
    cluster.do(DeleteTopic(cluster.topic_id))
    assert not cluster.reserved() and not cluster.image.transactions.pending_partitions(G)
    assert cluster.ok(cluster.offsets(producer, 5)).codes == (e.UnknownTopicId.code,)
    cluster.end(producer)
    assert cluster.committed() == {}


def test_a_recovery_aborts_a_transaction_that_would_undo_the_rewind() -> None:
    cluster = Cluster(1)
    cluster.ok(cluster.offsets(cluster.begin(b"t", cluster.keys[2]), 5))
    cluster.register(1, lossy=cluster.keys[:1])
    assert cluster.transaction().state == "aborting" and not cluster.reserved()
