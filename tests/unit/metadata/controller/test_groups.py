"""Groups in the state machine: O1, O4 and O5 by example, and histories of any commands."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from typing import Any
from zlib import crc32

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.metadata.commands.commands import (
    Command,
    DeleteTopic,
    FenceBroker,
    UnfenceBroker,
    decode_command,
    encode_command,
)
from flyq.metadata.commands.group_commands import (
    Commit,
    CommitOffsets,
    CommittedOffset,
    CreateOffsetsTopic,
    DeleteGroup,
    ExpireOffsets,
    JoinGroup,
    OffsetReset,
    RemoveMember,
    ResetOffsets,
    SetGroup,
    SetMember,
)
from flyq.metadata.controller.group_draft import GroupDraft
from flyq.metadata.image.delta import groups_delta
from flyq.metadata.image.group_image import OffsetEntry, total_group_cost
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.records import GroupsChanged
from flyq.metadata.machine import MetadataMachine
from flyq.metadata.snapshot.snapshot import decode_image, encode_image
from flyq.model import cbor
from flyq.model.errors import (
    CorruptState,
    FlyqError,
    GroupFull,
    GroupHasMembers,
    InternalTopic,
    InvalidConfig,
    InvalidRequest,
    MetadataConflict,
    NotCoordinator,
    NotOwner,
    NotReady,
    OffsetConflict,
    StaleMemberEpoch,
    UnknownGroup,
    UnknownMember,
    UnknownPartition,
    UnknownTopicId,
    UnreleasedInstance,
)
from tests.support.brokers.heap_search import instances
from tests.support.metadata.groups import TOPIC, Cluster, G, register


def join(member: bytes = b"m1", le: int = 1, group: bytes = G, **more: Any) -> JoinGroup:
    return JoinGroup(le, group, member, ["t"], 1000, 45_000, **more)


def with_member(*partitions: int) -> Cluster:
    cluster = Cluster()
    epoch = cluster.ok(join())["epoch"]
    cluster.ok(SetMember(1, G, b"m1", epoch, [(TOPIC, p) for p in partitions]))
    return cluster


# -- coordinators (O5) ------------------------------------------------------------------------------------


def coordinators(cluster: Cluster) -> list[tuple[int | None, int]]:
    return [(p.coordinator, p.leader_epoch) for p in cluster.groups.partitions]


def test_o5_coordinators_go_round_the_ring_and_stay_until_fenced() -> None:
    cluster = Cluster()
    assert len(cluster.groups.partitions) == 16
    assert cluster.groups.topic_id == 5
    assert coordinators(cluster)[:4] == [(1, 1), (2, 1), (3, 1), (1, 1)]
    cluster.ok(FenceBroker(1, 1))
    assert coordinators(cluster)[:4] == [(2, 2), (2, 1), (3, 1), (2, 2)]
    cluster.ok(UnfenceBroker(1, 1))
    assert coordinators(cluster)[:4] == [(2, 2), (2, 1), (3, 1), (2, 2)]
    cluster.ok(FenceBroker(2, 1))
    assert coordinators(cluster)[:4] == [(1, 3), (3, 2), (3, 1), (1, 3)]


def test_o5_a_new_incarnation_of_the_coordinator_raises_the_epoch() -> None:
    cluster = Cluster()
    cluster.ok(register(2, 2))
    assert coordinators(cluster)[:4] == [(1, 1), (2, 2), (3, 1), (1, 1)]


def test_o5_without_a_live_broker_there_is_no_coordinator() -> None:
    cluster = Cluster()
    for broker in (1, 2, 3):
        cluster.ok(FenceBroker(broker, 1))
    assert coordinators(cluster)[0] == (None, 4)
    cluster.ok(UnfenceBroker(2, 1))
    assert coordinators(cluster)[0] == (2, 5)
    assert {c for c, _ in coordinators(cluster)} == {2}


def test_creation_is_idempotent_and_needed() -> None:
    cluster = Cluster(offsets=False)
    cluster.refused(join(), NotReady)
    before = encode_image(cluster.image)
    assert before[1] == 2  # an older FlyQ reads it
    first = cluster.ok(CreateOffsetsTopic(2))
    assert cluster.ok(CreateOffsetsTopic(7)) == first == {"topic_id": 6, "partitions": 2}
    cluster.refused(DeleteTopic(6), InternalTopic)
    assert cluster.groups.partition_of(G).number == crc32(G) % 2


# -- members (O4) -----------------------------------------------------------------------------------------


def test_o4_epochs_are_indexes_and_rise_with_each_assignment() -> None:
    cluster = Cluster()
    first = cluster.ok(join())["epoch"]
    assert (first, cluster.index, cluster.epoch()) == (6, 6, 6)
    second = cluster.ok(SetMember(1, G, b"m1", first, [(TOPIC, 0)]))["epoch"]
    third = cluster.ok(SetMember(1, G, b"m1", second, [(TOPIC, 0), (TOPIC, 1)]))["epoch"]
    assert cluster.group().members[b"m1"].assigned == {(TOPIC, 0): second, (TOPIC, 1): third}
    cluster.refused(SetMember(1, G, b"m1", second, []), MetadataConflict)
    cluster.refused(SetMember(1, G, b"m1", third, [(TOPIC, 0), (TOPIC, 0)]), InvalidRequest)


def test_o4_a_join_of_a_known_member_changes_nothing() -> None:
    cluster = with_member(0)
    before = cluster.image
    assert cluster.ok(join()) == {"epoch": cluster.epoch()}
    assert cluster.image is before


def test_o4_a_partition_has_one_owner() -> None:
    cluster = with_member(0, 1)
    epoch = cluster.ok(join(b"m2"))["epoch"]
    cluster.refused(SetMember(1, G, b"m2", epoch, [(TOPIC, 1)]), MetadataConflict)
    cluster.ok(SetMember(1, G, b"m1", cluster.epoch(), [(TOPIC, 0)]))
    cluster.ok(SetMember(1, G, b"m2", epoch, [(TOPIC, 1)]))
    assert dict(cluster.group().owners.items()) == {(TOPIC, 0): b"m1", (TOPIC, 1): b"m2"}


@pytest.mark.parametrize("le", [0, 2])
def test_o4_commands_of_another_leader_epoch_are_rejected(le: int) -> None:
    cluster = with_member(0)
    p = cluster.groups.partition_of(G).number
    for command in (
        join(b"m2", le), SetMember(le, G, b"m1", cluster.epoch(), []), RemoveMember(le, G, b"m1", 1),
        SetGroup(le, G, {"assignor": "range"}), DeleteGroup(le, G, 1),
        ResetOffsets(le, G, [OffsetReset(TOPIC, 0, 1)], 1),
        ExpireOffsets(le, p, 9),
    ):  # fmt: skip
        cluster.refused(command, NotCoordinator)


def test_o4_a_removed_member_is_unknown_and_its_partitions_are_free() -> None:
    cluster = with_member(0)
    epoch = cluster.epoch()
    cluster.ok(join(b"m2"))
    cluster.ok(RemoveMember(1, G, b"m1", 77))
    assert cluster.group().owners.get((TOPIC, 0)) is None
    assert cluster.commit(1, seq=1, epoch=epoch) is UnknownMember
    cluster.refused(RemoveMember(1, G, b"m1", 77), UnknownMember)
    cluster.refused(SetMember(1, G, b"m1", epoch, []), UnknownMember)


def test_o4_a_group_without_members_and_offsets_vanishes() -> None:
    cluster = with_member(0)
    cluster.ok(RemoveMember(1, G, b"m1", 77))
    assert cluster.groups.group(G) is None
    assert all(p.size == 0 for p in cluster.groups.partitions)
    cluster.refused(SetGroup(1, G, {"assignor": "range"}), UnknownGroup)
    cluster.refused(DeleteGroup(1, G, 1), UnknownGroup)


def test_o4_a_static_instance_is_taken_over_after_it_left() -> None:
    cluster = Cluster()
    epoch = cluster.ok(join(instance=b"i"))["epoch"]
    cluster.ok(SetMember(1, G, b"m1", epoch, [(TOPIC, 2)]))
    error_message = cluster.refused(join(b"m2", instance=b"i"), UnreleasedInstance)
    assert error_message.startswith("instance id i is in use by member ")
    epoch = cluster.epoch()
    cluster.ok(RemoveMember(1, G, b"m1", 5, left_temporarily=True))
    assert cluster.commit(1, seq=1, epoch=epoch, p=2) is UnknownMember
    cluster.refused(SetMember(1, G, b"m1", epoch, []), UnknownMember)
    taken = cluster.ok(join(b"m2", instance=b"i"))["epoch"]
    member = cluster.group().members[b"m2"]
    assert (member.epoch, member.assigned) == (taken, {(TOPIC, 2): taken})
    assert b"m1" not in cluster.group().members
    assert cluster.group().owners[(TOPIC, 2)] == b"m2"
    assert cluster.group().instances[b"i"] == b"m2"
    cluster.ok(join(b"m3"))
    cluster.refused(RemoveMember(1, G, b"m3", 5, left_temporarily=True), InvalidRequest)


def test_configurations_are_checked_and_compared() -> None:
    cluster = Cluster()
    cluster.ok(join(assignor="range"))
    assert cluster.group().configs == {"assignor": "range"}
    cluster.ok(join(b"m2", assignor="uniform"))
    assert cluster.group().configs == {"assignor": "range"}
    cluster.ok(SetGroup(1, G, {"session.timeout.ms": "06000"}, [], {"session.timeout.ms": None}))
    assert cluster.group().configs == {"assignor": "range", "session.timeout.ms": "6000"}
    cluster.refused(SetGroup(1, G, {}, ["assignor"], {"assignor": "sticky"}), MetadataConflict)
    cluster.ok(SetGroup(1, G, {}, ["assignor"]))
    assert cluster.group().configs == {"session.timeout.ms": "6000"}
    for bad in ({"session.timeout.ms": "1"}, {"session.timeout.ms": "x"}, {"assignor": "a b"}, {"asignor": "range"}):
        cluster.refused(SetGroup(1, G, bad), InvalidConfig)


def test_a_group_has_a_bound_of_members() -> None:
    cluster = Cluster()
    for number in range(1000):
        cluster.ok(join(b"%d" % number))
    cluster.refused(join(b"more"), GroupFull)
    cluster.ok(RemoveMember(1, G, b"7", 5))
    cluster.ok(join(b"more"))


# -- commits (O1) -----------------------------------------------------------------------------------------


def test_o1_a_member_commits_what_it_is_assigned() -> None:
    cluster = with_member(0)
    assert cluster.commit(10, seq=1) is None
    entry = cluster.entry()
    assert entry is not None
    assert (entry.offset, entry.leader_epoch, entry.metadata, entry.member, entry.seq) == (10, 3, b"note", b"m1", 1)
    assert (entry.index, entry.log_offset) == (cluster.index, 0)
    assert cluster.commit(10, seq=2, p=1) is NotOwner
    assert cluster.commit(10, seq=3, p=9) is UnknownPartition
    assert cluster.commit(10, seq=3, topic=99) is UnknownTopicId
    assert cluster.commit(10, seq=4, member=b"m2", epoch=1) is UnknownMember


def test_o1_epochs_fence() -> None:
    cluster = with_member(0)
    old = cluster.epoch()
    assert cluster.commit(10, seq=1, epoch=old + 1) is StaleMemberEpoch
    cluster.ok(SetMember(1, G, b"m1", old, []))
    cluster.ok(SetMember(1, G, b"m1", cluster.epoch(), [(TOPIC, 0)]))
    assert cluster.commit(10, seq=2, epoch=old) is StaleMemberEpoch
    since = cluster.epoch()
    cluster.ok(SetMember(1, G, b"m1", since, [(TOPIC, 0), (TOPIC, 1)]))
    assert cluster.commit(10, seq=3, epoch=since) is None
    assert cluster.commit(10, seq=4, epoch=since, p=1) is StaleMemberEpoch


def test_o1_a_retry_or_an_overtaken_commit_changes_nothing() -> None:
    cluster = with_member(0)
    assert cluster.commit(10, seq=5) is None
    before = cluster.image
    assert cluster.commit(10, seq=5) is None
    assert cluster.commit(7, seq=4) is None
    assert cluster.image is before


def test_o1_consumers_without_membership_compare() -> None:
    cluster = Cluster()
    assert cluster.commit(5, seq=1, member=b"s", epoch=0, previous=0) is None
    first = cluster.index
    assert cluster.commit(6, seq=1, member=b"other", epoch=0, previous=0) is OffsetConflict
    assert cluster.commit(6, seq=2, member=b"s", epoch=0, previous=first) is None
    assert cluster.commit(6, seq=2, member=b"s", epoch=0, previous=first) is None  # its retry
    cluster.ok(join())
    assert cluster.commit(7, seq=3, member=b"s", epoch=0, previous=cluster.index) is GroupHasMembers


def test_o1_many_groups_share_a_command_and_each_is_validated_alone() -> None:
    cluster = Cluster()
    groups = [b"g%d" % n for n in range(50)]
    made = [Commit(g, b"s", 0, 1, 9, [CommittedOffset(TOPIC, n % 5, n, previous=0)]) for n, g in enumerate(groups)]
    results = cluster.ok(CommitOffsets(made))["results"]
    assert [code for [(code, _)] in results] == [UnknownPartition.code if n % 5 == 4 else 0 for n in range(50)]
    assert cluster.last is not None
    assert sum(len(r.written) for r in cluster.last.records if isinstance(r, GroupsChanged)) == 40
    assert sum(p.next_offset for p in cluster.groups.partitions) == 40
    assert sum(len(p.groups) for p in cluster.groups.partitions) == 40
    two = [CommittedOffset(TOPIC, 0, 1, previous=0)] * 2501
    cluster.refused(CommitOffsets([Commit(b"a", b"s", 0, 1, 1, two), Commit(b"b", b"s", 0, 1, 1, two)]), InvalidRequest)


def test_the_total_size_of_groups_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flyq.metadata.controller.group_draft.MAX_OFFSETS_PARTITION_BYTES", 5_000)
    cluster = with_member(0, 1, 2)
    assert cluster.commit(1, seq=1) is None
    assert cluster.commit(1, seq=1, p=1) is None
    codes = {
        cluster.commit(1, seq=9 + n, member=b"s", epoch=0, previous=0, group=g) for n, g in enumerate(same_place())
    }
    assert codes == {None, GroupFull}
    assert cluster.commit(2, seq=2) is None  # what is there can go on
    cluster.refused(join(b"x" * 64, client_id="c" * 255), GroupFull)


def same_place() -> Iterator[bytes]:
    """Groups of the same partition as `G`."""
    found = (b"g%d" % n for n in range(10_000))
    return (g for _, g in zip(range(20), (g for g in found if crc32(g) % 16 == crc32(G) % 16), strict=False))


# -- reset, delete, expire --------------------------------------------------------------------------------


def left(cluster: Cluster, time_ms: int = 5000) -> Cluster:
    cluster.ok(RemoveMember(1, G, b"m1", time_ms))
    return cluster


def test_resets_are_for_groups_without_members_and_all_or_nothing() -> None:
    cluster = with_member(0)
    assert cluster.commit(10, seq=1) is None
    index = cluster.index
    reset = ResetOffsets(1, G, [OffsetReset(TOPIC, 0, 3, expected=index), OffsetReset(TOPIC, 1, 8)], 50)
    cluster.refused(reset, GroupHasMembers)
    left(cluster)
    cluster.refused(
        ResetOffsets(1, G, [OffsetReset(TOPIC, 1, 3), OffsetReset(TOPIC, 0, 3, expected=0)], 50), OffsetConflict
    )
    cluster.refused(ResetOffsets(1, G, [OffsetReset(TOPIC, 1, 3), OffsetReset(TOPIC, 9, 3)], 50), UnknownPartition)
    cluster.ok(reset)
    assert [cluster.entry(p).offset for p in (0, 1)] == [3, 8]  # type: ignore[union-attr]
    cluster.ok(ResetOffsets(1, G, [OffsetReset(TOPIC, 0, None), OffsetReset(TOPIC, 1, None)], 60))
    assert cluster.groups.group(G) is None
    assert [t.partition for t in cluster.groups.partition_of(G).tombstones] == [0, 1]
    cluster.ok(ResetOffsets(1, b"new", [OffsetReset(TOPIC, 0, 3)], 50))
    assert cluster.groups.group(b"new") is not None


def test_deleting_a_group_leaves_tombstones() -> None:
    cluster = with_member(0, 1)
    cluster.commit(10, seq=1)
    cluster.commit(10, seq=2, p=1)
    error_message = cluster.refused(DeleteGroup(1, G, 9), GroupHasMembers)
    assert error_message == "group \x00any \\xff bytes has 1 members; stop them first"
    left(cluster)
    assert cluster.ok(DeleteGroup(1, G, 9000)) == {"offsets": 2}
    partition = cluster.groups.partition_of(G)
    assert (len(partition.groups), partition.size, partition.next_offset) == (0, 0, 4)
    assert [(t.group, t.partition, t.log_offset, t.time_ms) for t in partition.tombstones] == [
        (G, 0, 2, 9000), (G, 1, 3, 9000),
    ]  # fmt: skip
    cluster.ok(ExpireOffsets(1, partition.number, 1, tombstones_below=3))
    assert [t.log_offset for t in cluster.groups.partition_of(G).tombstones] == [3]


def test_expiry_counts_from_the_later_of_commit_and_emptying() -> None:
    cluster = with_member(0)
    cluster.commit(10, seq=1)  # at 1000
    number = cluster.groups.partition_of(G).number
    expire = ExpireOffsets(1, number, 9999, 5001, [(G, TOPIC, 0), (G, TOPIC, 1), (b"none", TOPIC, 0)])
    assert cluster.ok(expire) == {"expired": 0}  # it has a member
    left(cluster, 5001)
    assert cluster.ok(expire) == {"expired": 0}
    assert cluster.ok(ExpireOffsets(1, number, 9999, 5002, expire.entries)) == {"expired": 1}
    assert cluster.groups.group(G) is None
    cluster.refused(ExpireOffsets(1, 16, 9999), InvalidRequest)


def test_m7_offsets_of_a_deleted_topic_go_with_it() -> None:
    cluster = with_member(0)
    cluster.commit(10, seq=1)
    cluster.commit(5, seq=1, member=b"s", epoch=0, previous=0, group=b"other")
    cluster.ok(DeleteTopic(TOPIC, 7000))
    assert len(cluster.group().offsets) == 0
    assert cluster.groups.group(b"other") is None
    assert sum(len(p.tombstones) for p in cluster.groups.partitions) == 2
    assert cluster.commit(11, seq=2) is UnknownTopicId


# -- any bytes and any history ----------------------------------------------------------------------------

GROUPS = st.sampled_from([G, b"a", b"b"])
MEMBERS = st.sampled_from([b"m1", b"m2", b"m3"])
EPOCHS = st.sampled_from([1, 1, 1, 2, 3])
KEYS = st.tuples(st.sampled_from([TOPIC, TOPIC, TOPIC, 9]), st.integers(0, 5))
TIMES = st.integers(0, 100)
INDEXES = st.integers(0, 40)
OFFSETS = st.builds(
    lambda key, offset, previous: CommittedOffset(*key, offset, previous=previous),
    KEYS, st.integers(0, 50), st.one_of(st.none(), st.just(0), INDEXES),
)  # fmt: skip
SOME_OFFSETS = st.lists(OFFSETS, min_size=1, max_size=3)
RESETS = st.builds(lambda k, o: OffsetReset(*k, o), KEYS, st.one_of(st.none(), INDEXES))
HISTORY = st.lists(
    st.one_of(
        st.builds(JoinGroup, EPOCHS, GROUPS, MEMBERS, st.just(["t"]), TIMES, TIMES, st.sampled_from([None, b"i"])),
        st.builds(SetMember, EPOCHS, GROUPS, MEMBERS, INDEXES, st.lists(KEYS, max_size=3)),
        st.builds(RemoveMember, EPOCHS, GROUPS, MEMBERS, TIMES, st.booleans()),
        st.builds(
            CommitOffsets,
            st.lists(
                st.builds(Commit, GROUPS, MEMBERS, INDEXES, st.integers(1, 9), TIMES, SOME_OFFSETS),
                min_size=1, max_size=3,
            ),
        ),
        st.builds(
            ResetOffsets, EPOCHS, GROUPS,
            st.lists(RESETS, min_size=1, max_size=3), TIMES,
        ),
        st.builds(DeleteGroup, EPOCHS, GROUPS, TIMES),
        st.builds(SetGroup, EPOCHS, GROUPS, st.sampled_from([{"assignor": "range"}, {"max.members": "2"}, {}])),
        st.builds(
            ExpireOffsets, EPOCHS, st.sampled_from([0, 1]), TIMES, TIMES,
            st.lists(st.builds(lambda g, k: (g, *k), GROUPS, KEYS), max_size=3), st.integers(0, 20),
        ),
        st.sampled_from([FenceBroker(1, 1), UnfenceBroker(1, 1), register(2, 2), FenceBroker(2, 2)]),
        st.just(DeleteTopic(TOPIC)),
    ),
    max_size=40,
)  # fmt: skip


class Folded:
    """The log of an offsets partition as a reader folds it: the latest record of each key."""

    def __init__(self) -> None:
        self.end = 0
        self.latest: dict[tuple[bytes, int, int], tuple[int, OffsetEntry | None]] = {}

    def append(self, record: GroupsChanged) -> None:
        assert record.base_offset == self.end
        for written in record.written:
            self.latest[written.group, written.topic_id, written.partition] = (self.end, written.entry)
            self.end += 1


def check_groups(image: MetadataImage, folded: dict[int, Folded]) -> None:
    assert image.groups is not None
    for partition in image.groups.partitions:
        fold = folded.setdefault(partition.number, Folded())
        assert partition.next_offset == fold.end
        live = {key: found for key, found in fold.latest.items() if found[1] is not None}
        there = {
            (group_id, *key): (entry.log_offset, entry)
            for group_id, group in partition.groups.items()
            for key, entry in group.offsets.items()
        }
        assert there == live
        assert partition.size == sum(total_group_cost(group_id, group) for group_id, group in partition.groups.items())
        for group in partition.groups.values():
            assert group.members or len(group.offsets)
            owned = [(key, m.member_id) for m in group.members.values() for key in m.assigned]
            assert len(owned) == len(dict(owned)) == len(group.owners)
            assert dict(owned) == dict(group.owners.items())
            names = {m.instance: m.member_id for m in group.members.values() if m.instance is not None}
            assert names == dict(group.instances.items())


@pytest.mark.slow
@settings(deadline=None, max_examples=80)
@given(HISTORY)
def test_histories(history: list[Command]) -> None:
    """Deterministic, across snapshots too; state = fold of the log; every image is whole."""
    cluster = Cluster(offsets=False)
    cluster.ok(CreateOffsetsTopic(2))
    other = MetadataMachine("c")
    other.restore(cluster.machine.snapshot(), cluster.index)
    folded: dict[int, Folded] = {}
    for command in history:
        assert decode_command(encode_command(command)) == command
        reply = cluster.do(command)
        assert reply.code != FlyqError.code, reply
        outcome = cluster.last
        assert outcome is not None
        for record in groups_delta(outcome.before, outcome.after, outcome.records).appended:
            folded.setdefault(record.partition, Folded()).append(record)
        check_groups(outcome.after, folded)
        assert other.apply(cluster.index, encode_command(command)).reply == reply
        data = other.snapshot()
        assert data == cluster.machine.snapshot()
        if cluster.index % 5 == 0:
            other = MetadataMachine("c")
            other.restore(data, cluster.index)
        assert other.image == cluster.image


JUNK = st.recursive(
    st.none() | st.booleans() | st.integers(-1, 2**63) | st.text(max_size=3) | st.binary(max_size=300)
    | st.sampled_from([1, TOPIC, G, b"m1"]),
    lambda inner: st.lists(inner, max_size=4), max_leaves=8,
)  # fmt: skip
TAGS = [
    "create-offsets-topic", "join-group", "set-member", "remove-member", "set-group", "delete-group", "commit-offsets",
    "reset-offsets", "expire-offsets",
]  # fmt: skip
FIELDS = [
    "leader_epoch", "group", "member", "topics", "rebalance_timeout_ms", "instance", "previous", "assigned", "time_ms",
    "away", "set", "remove", "commits", "offsets", "partition", "before_ms", "entries", "tombstones_below",
    "partitions",
]  # fmt: skip


@pytest.mark.slow
@settings(deadline=None, max_examples=150)
@given(st.sampled_from(TAGS), st.dictionaries(st.sampled_from(FIELDS), JUNK, max_size=7))
def test_any_fields_raise_nothing(tag: str, fields: dict[str, Any]) -> None:
    cluster = CLUSTER
    outcome = MetadataMachine.apply(cluster.machine, 99, cbor.encode({"type": tag} | fields))
    assert outcome.reply.code != FlyqError.code, outcome.reply.message
    assert len(outcome.reply.message) < 2000
    cluster.machine.image = outcome.before


CLUSTER = with_member(0)


# -- snapshots and deltas ---------------------------------------------------------------------------------


def test_wrong_snapshots_are_refused() -> None:
    cluster = with_member(0)
    cluster.commit(1, seq=1)
    cluster.ok(join(b"m2"))
    number = cluster.groups.partition_of(G).number
    assert decode_image(encode_image(cluster.image)) == cluster.image

    def broken(change: Any) -> bytes:
        value = cbor.decode(encode_image(cluster.image))
        change(value[8][1][number])
        return cbor.encode(value)

    def other_place(p: Any) -> None:
        p[4][0][0] = next(b"g%d" % n for n in range(99) if crc32(b"g%d" % n) % 16 != number)

    changes: list[Any] = [
        lambda p: p.__setitem__(2, 0), lambda p: p[4].append(p[4][0]), lambda p: p[4][0][4].append(p[4][0][4][0]),
        lambda p: p[4][0][3].append(p[4][0][3][0]), lambda p: p.__setitem__(3, [[5, 0]]),
        lambda p: p.__setitem__(3, []),
        lambda p: p[4][0][3][1][2].append([TOPIC, 0, 6]), other_place, lambda p: p[5].append([G, TOPIC, 0, 0, 1]),
        lambda p: p[4].append([b"empty", 0, {}, [], []]), lambda p: p.pop(),
    ]  # fmt: skip
    for change in changes:
        with pytest.raises(CorruptState):
            decode_image(broken(change))
    value = cbor.decode(encode_image(cluster.image))
    for bad in ([2, *value[1:]], value[:8], [*value[:8], None], [*value[:8], [5, []]]):
        with pytest.raises(CorruptState):
            decode_image(cbor.encode(bad))


def test_deltas_name_what_changed() -> None:
    cluster = with_member(0)
    number = cluster.groups.partition_of(G).number
    outcome = cluster.last
    assert groups_delta(outcome.before, outcome.after, outcome.records).groups == ((number, G),)
    cluster.commit(1, seq=1)
    outcome = cluster.last
    delta = groups_delta(outcome.before, outcome.after, outcome.records)
    assert (delta.coordinators, delta.groups, delta.restored) == ((), (), False)
    assert [(r.partition, r.base_offset, len(r.written)) for r in delta.appended] == [(number, 0, 1)]
    cluster.ok(FenceBroker(1, 1))
    outcome = cluster.last
    delta = groups_delta(outcome.before, outcome.after, outcome.records)
    assert delta.coordinators == (0, 3, 6, 9, 12, 15)
    assert groups_delta(MetadataImage("c"), outcome.after, None).restored


def test_a_commit_leaves_nothing_for_the_garbage_collector() -> None:
    cluster = with_member(0)
    gc.collect()
    gc.disable()
    try:
        cluster.commit(1, seq=1)
        assert not instances(GroupDraft, generation=0)
    finally:
        gc.enable()
