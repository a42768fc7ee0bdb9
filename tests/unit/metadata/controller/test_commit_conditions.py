"""The conditions under which offsets are committed or expire (O1, O4, O5), and transactions end (T1, T2)."""

import pytest

from flyq.metadata.commands import group_commands as g
from flyq.metadata.commands.commands import encode_command
from flyq.metadata.commands.transaction_commands import (
    AbortAfterOffsets,
    AddOffsets,
    EndTransaction,
    TimeOutTransaction,
)
from flyq.model import errors as e
from flyq.model.ids import START_MEMBER
from flyq.model.messages.group import Subscription
from tests.support.groups.share_leader import GROUP, World
from tests.support.transactions.metadata import TransactionCluster

G, OK = b"g", 0


class Cluster(TransactionCluster):
    def __init__(self):
        super().__init__(level=13)

    def commit(self, previous=0, *, member=b"tool", key=None, time_ms=100):
        """Commit as a non-member, and return the error code."""
        offset = g.CommittedOffset(*key or self.keys[0], 5, previous=previous)
        return self.do(g.CommitOffsets([g.Commit(G, member, 0, self.index, time_ms, [offset])]))["results"][0][0][0]

    def join_with_kafka_client(self):
        self.do(g.JoinGroup(1, G, b"m", ["orders"], 9, 9, subscription=Subscription(("orders",), b"")))

    def expire(self, before_ms, **fields):
        self.do(g.ExpireOffsets(1, self.offsets_partition.number, 10_000, before_ms, **fields))

    @property
    def offsets_partition(self):
        return self.image.groups.partition_of(G)


@pytest.fixture
def cluster():
    return Cluster()


def test_a_share_group_takes_no_commit():
    world = World()
    commit = g.Commit(GROUP, b"tool", 0, 1, 9, [g.CommittedOffset(3, 0, 5, previous=0)])
    reply = world.machine.apply(101, encode_command(g.CommitOffsets([commit]))).reply.unwrap()
    assert reply["results"][0][0][0] == e.WrongGroupType.code


def test_a_commit_that_expects_no_offset_replaces_only_a_start_offset(cluster):
    assert cluster.commit(member=START_MEMBER) == OK
    assert cluster.commit(previous=1) == e.OffsetConflict.code
    assert cluster.commit() == OK
    stored_at = cluster.index
    assert cluster.commit() == e.OffsetConflict.code
    assert cluster.commit(previous=stored_at) == OK


def test_a_commit_may_name_the_start_offset_that_it_replaces(cluster):
    cluster.commit(member=START_MEMBER)
    assert cluster.commit(previous=cluster.index) == OK


def test_a_start_offset_is_refused_while_kafka_clients_would_take_it_for_a_commit(cluster):
    closed = cluster.create("closed", restore_backup_id="a" * 16, restore_incomplete="failover").partitions[0].id
    assert cluster.commit() == OK
    cluster.join_with_kafka_client()
    codes = [cluster.commit(member=START_MEMBER, key=key) for key in (*cluster.keys[:2], closed)]
    assert codes == [e.OffsetConflict.code, e.GroupHasMembers.code, OK]


def test_an_offset_that_was_committed_after_it_was_listed_does_not_expire(cluster):
    cluster.commit(time_ms=500)
    cluster.expire(500, entries=[(G, *cluster.keys[0])])
    assert len(cluster.image.groups.group(G).offsets) == 1


def test_an_unused_group_is_removed_only_if_no_transaction_has_offsets_for_it(cluster):
    cluster.do(g.SetGroup(1, G, {"offsets.retention.ms": "60000"}, time_ms=1))
    producer = cluster.begin()
    cluster.ok(AddOffsets(*producer, G, [g.KafkaOffset(*cluster.keys[0], 5)]))
    cluster.expire(5000, groups=[G, b"unknown"])
    assert cluster.image.groups.group(G) is not None
    cluster.end(producer, commit=False)
    cluster.expire(5000, groups=[G])
    assert cluster.image.groups.group(G) is None


def test_only_tombstones_that_existed_below_the_limit_are_dropped(cluster):
    for key in cluster.keys[:2]:
        cluster.commit(key=key)
    cluster.expire(5000, entries=[(G, *cluster.keys[0])])
    before = cluster.image
    cluster.expire(5000, tombstones_below=2)
    assert cluster.image is before
    cluster.expire(5000, entries=[(G, *cluster.keys[1])], tombstones_below=10**6)
    assert [tombstone.log_offset for tombstone in cluster.offsets_partition.tombstones] == [3]


@pytest.mark.parametrize(("commit", "verb"), [(True, "commit"), (False, "abort")])
def test_the_end_of_a_transaction_that_is_not_open_is_refused(cluster, commit, verb):
    with pytest.raises(e.InvalidTransactionState, match=f"no open transaction to {verb}"):
        cluster.ok(EndTransaction(*cluster.init(), commit, version_2=False))


@pytest.mark.parametrize("is_in_flight", [False, True])
def test_an_abort_refuses_later_offsets_only_if_some_may_be_in_flight(cluster, is_in_flight):
    producer = cluster.begin()
    cluster.ok(AddOffsets(*producer, G, [g.KafkaOffset(*cluster.keys[0], 5)], seen=cluster.index))
    added_at = cluster.index
    cluster.ok(AbortAfterOffsets(*producer, False, version_2=False, announced=added_at + is_in_flight))
    assert cluster.transaction().offsets_stamp == (cluster.index if is_in_flight else added_at)


def test_the_timeout_of_an_id_that_has_expired_changes_nothing(cluster):
    before = cluster.image
    cluster.ok(TimeOutTransaction(b"unknown", 5))
    assert cluster.image is before
