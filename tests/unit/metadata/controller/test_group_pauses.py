"""Pauses and the resets of running groups in the state machine (O12, O13)."""

from random import Random

import pytest
from msgspec.structs import replace

from flyq.groups.classic.coordinator import ClassicCoordinator
from flyq.groups.expiry import expired
from flyq.groups.members import Moment
from flyq.metadata.commands.commands import AddPartitions, CreateTopic, DeleteTopic, SetFeatureLevel
from flyq.metadata.commands.group_commands import (
    Commit,
    CommitKafkaOffsets,
    CommitOffsets,
    CommittedOffset,
    DeleteGroup,
    DeleteOffsets,
    EndPause,
    ExpireOffsets,
    JoinGroup,
    KafkaCommit,
    KafkaOffset,
    OffsetReset,
    PauseGroup,
    RemoveMember,
    ResetOffsets,
    ResumeGroup,
    SetClassicGroup,
    SetMember,
    StoredMember,
    StoreEnds,
    StoreStarts,
)
from flyq.metadata.controller.kafka_groups import check_transaction_after_reset
from flyq.metadata.image.consumer_protocol import decode_assignment, encode_assignment, without_partitions
from flyq.metadata.image.group_image import total_group_cost
from flyq.metadata.image.paused_partitions import holders
from flyq.metadata.snapshot.snapshot import decode_image, encode_image
from flyq.model.errors import (
    OK_CODE,
    GroupFull,
    GroupHasMembers,
    IllegalGeneration,
    InvalidRequest,
    MetadataConflict,
    RebalanceInProgress,
    UnknownGroup,
    UnknownPartition,
    UnknownTopic,
    WrongGroupType,
)
from flyq.model.feature_levels import OPERATOR_ACTIONS_LEVEL
from flyq.model.ids import START_MEMBER
from flyq.model.limits import MAX_GROUP_PAUSES
from flyq.model.messages.group import Generation
from flyq.model.messages.pause import is_paused
from tests.support.groups.subscriptions import subscription
from tests.support.metadata.groups import TOPIC, Cluster, G, register
from tests.support.seed import SEED

DAY = 24 * 3_600_000


class Upgraded(Cluster):
    """The group `G` is stopped, and has offset 5 in the first partition of `t`."""

    def __init__(self):
        super().__init__()
        for broker in (1, 2, 3):
            self.ok(replace(register(broker, 2), level=OPERATOR_ACTIONS_LEVEL))
        self.ok(SetFeatureLevel(OPERATOR_ACTIONS_LEVEL))
        self.le = self.groups.partition_of(G).leader_epoch
        self.ok(ResetOffsets(self.le, G, [OffsetReset(TOPIC, 0, 5)], 1))

    def pause(self, topics=None, **options):
        return self.ok(PauseGroup(G, 10, topics=topics or {}, **options))["index"]

    def join(self, member, *partitions, **options):
        epoch = self.ok(JoinGroup(self.le, G, member, ["t"], 1000, 45_000, **options))["epoch"]
        if partitions:
            self.ok(SetMember(self.le, G, member, epoch, [(TOPIC, p) for p in partitions]))

    def classic(self, number, assigned, owned=(), phase="stable", protocol=b"range", protocol_type=b"consumer"):
        protocols = ((protocol, subscription(["t"], {"t": list(owned)})),)
        member = StoredMember(b"k", None, "", "", 1, 1, protocols, encode_assignment({"t": list(assigned)}))
        generation, group = Generation(number, phase, protocol_type, protocol, b"k"), self.group()
        applied = group.unapplied_pauses if phase == "stable" else 0
        self.ok(SetClassicGroup(self.le, G, group.classic_index, generation, [], [member], 1, applied))

    def waiting_for(self):
        return holders(self.image, self.group(), self.group().pauses[-1])

    def reset(self, pause):
        return ResetOffsets(self.le, G, [OffsetReset(TOPIC, 0, 2)], 20, pause=pause)

    def kafka_commit(self, generation):
        commit = KafkaCommit(self.le, self.index, G, b"k", None, generation, 1, [KafkaOffset(TOPIC, 0, 9)])
        return self.ok(CommitKafkaOffsets([commit]))["results"][0][0][0]


@pytest.fixture
def cluster():
    return Upgraded()


@pytest.mark.parametrize("seed", range(SEED, SEED + 8))
def test_a_partition_is_paused_from_a_pause_until_a_resume(cluster, seed):
    rng, paused = Random(seed), set()
    cluster.ok(CreateTopic("u", 2, 1))
    sizes = {"t": 4, "u": 2}
    everything = {(topic, number) for topic, size in sizes.items() for number in range(size)}
    for _ in range(40):
        names = rng.sample(sorted(sizes), rng.randrange(3))
        scope = {name: tuple(rng.sample(range(sizes[name]), rng.randrange(3))) for name in names}
        named = {(t, n) for t, n in everything if not scope or (t in scope and (not scope[t] or n in scope[t]))}
        if rng.random() < 0.4:
            cluster.pause(scope)
            paused |= named
        else:
            changed = cluster.ok(ResumeGroup(G, 10, scope))["changed"]
            assert changed or paused.isdisjoint(named)
            paused -= named
        assert {key for key in everything if is_paused(cluster.group().pauses, *key)} == paused
        assert cluster.groups.size == total_group_cost(G, cluster.group())
    assert decode_image(encode_image(cluster.image)) == cluster.image


def test_a_topics_pause_covers_later_partitions_and_a_recreated_topic(cluster):
    cluster.pause({"t": ()})
    cluster.ok(AddPartitions(TOPIC, 5, 4))
    assert is_paused(cluster.group().pauses, "t", 4)
    cluster.ok(DeleteTopic(TOPIC, 50))
    assert is_paused(cluster.group().pauses, "t", 0)
    assert cluster.ok(ResumeGroup(G, 60, {"t": ()}))["changed"]
    assert not cluster.group().pauses


def test_a_repeated_pause_replaces_the_first_but_a_reset_leaves_it(cluster):
    cluster.pause({"t": (0,)}, reason="first")
    cluster.pause({"t": (0,)}, reason="second")
    own = cluster.pause({"t": (0,)}, for_reset=True)
    assert [pause.reason for pause in cluster.group().pauses] == ["second", ""]
    cluster.ok(cluster.reset(own))
    assert [pause.reason for pause in cluster.group().pauses] == ["second"]


def test_a_resume_leaves_the_pause_of_a_reset(cluster):
    own = cluster.pause({"t": (0,)}, for_reset=True)
    assert not cluster.ok(ResumeGroup(G, 10))["changed"]
    cluster.ok(EndPause(G, own, 10))
    assert "has ended" in cluster.refused(cluster.reset(own), GroupHasMembers)


def test_a_mistyped_name_pauses_nothing(cluster):
    cluster.refused(PauseGroup(b"other", 1), UnknownGroup)
    for command in (PauseGroup, ResumeGroup):
        cluster.refused(command(G, 1, topics={"other": ()}), UnknownTopic)
        cluster.refused(command(G, 1, topics={"t": (4,)}), UnknownPartition)


def test_the_number_of_pauses_is_limited(cluster):
    for _ in range(MAX_GROUP_PAUSES):
        cluster.pause(for_reset=True)
    cluster.refused(PauseGroup(G, 1), GroupFull)


def test_an_older_broker_is_named():
    cluster = Cluster()
    cluster.ok(replace(register(2, 2), level=OPERATOR_ACTIONS_LEVEL))
    message = cluster.refused(PauseGroup(G, 1), InvalidRequest)
    assert message == "pausing a group needs feature level 14; upgrade every broker first (not upgraded: 1, 3)"


@pytest.mark.parametrize("program", [{"protocol": b"stream"}, {"protocol_type": b"connect"}])
def test_streams_and_connect_are_refused(cluster, program):
    cluster.classic(1, [0], **program)
    assert "Kafka Streams, Kafka Connect" in cluster.refused(PauseGroup(G, 1), WrongGroupType)


def test_a_reset_waits_for_the_owner_and_nobody_gets_the_partition_meanwhile(cluster):
    cluster.join(b"m1", 0, 1)
    own = cluster.pause({"t": (0,)}, for_reset=True)
    assert cluster.waiting_for() == [b"m1"]
    cluster.refused(cluster.reset(own), GroupHasMembers)
    cluster.ok(SetMember(cluster.le, G, b"m1", cluster.epoch(), [(TOPIC, 1)]))
    cluster.refused(SetMember(cluster.le, G, b"m1", cluster.epoch(), [(TOPIC, 0), (TOPIC, 1)]), MetadataConflict)
    cluster.refused(replace(cluster.reset(own), offsets=[OffsetReset(TOPIC, 1, 0)]), GroupHasMembers)
    cluster.ok(cluster.reset(own))
    assert (cluster.entry().offset, cluster.group().pauses) == (2, ())


def test_a_restarted_static_member_does_not_inherit_a_paused_partition(cluster):
    cluster.join(b"m1", 0, 1, instance=b"i")
    cluster.ok(RemoveMember(cluster.le, G, b"m1", 1, left_temporarily=True))
    cluster.pause({"t": (0,)})
    assert cluster.waiting_for() == []
    cluster.join(b"m2", instance=b"i")
    assert list(cluster.group().members[b"m2"].assigned) == [(TOPIC, 1)]


def test_a_cooperative_member_releases_in_its_second_rebalance(cluster):
    cluster.classic(1, [0, 1])
    cluster.pause({"t": (0,)})
    cluster.classic(2, [1], owned=[0, 1])
    assert cluster.waiting_for() == [b"k"]
    cluster.classic(2, [1], owned=[1], phase="joining")
    assert cluster.waiting_for() == []


def test_assignments_on_their_way_may_predate_the_pause(cluster):
    cluster.classic(1, [], phase="syncing")
    cluster.pause()
    assert cluster.waiting_for() == [b"k"]


@pytest.mark.parametrize("has_rebalanced", [False, True])
def test_a_new_coordinator_rebalances_for_a_resume_that_the_last_one_missed(cluster, has_rebalanced):
    cluster.pause()
    cluster.classic(1, [])
    cluster.ok(ResumeGroup(G, 20))
    if has_rebalanced:
        cluster.classic(2, [0, 1])
    moment = Moment(0.0, 30, True)
    coordinator = ClassicCoordinator(cluster.groups.partition_of(G).coordinator, cluster.image, moment, bytes)
    coordinator.tick(moment)
    assert [out.command.generation.phase for out in coordinator.take()] == ([] if has_rebalanced else ["joining"])


def test_only_the_owner_may_replace_a_running_groups_reset(cluster):
    cluster.classic(1, [1])
    assert cluster.kafka_commit(1) == OK_CODE  # as in Kafka
    cluster.ok(cluster.reset(cluster.pause({"t": (0,)}, for_reset=True)))
    assert (cluster.kafka_commit(1), cluster.entry().offset) == (RebalanceInProgress.code, 2)
    for named in (b"k", b""):
        assert (
            check_transaction_after_reset(cluster.image, cluster.group(), named, (TOPIC, 0)) == IllegalGeneration.code
        )
    cluster.classic(2, [0, 1])
    assert check_transaction_after_reset(cluster.image, cluster.group(), b"", (TOPIC, 0)) == OK_CODE
    assert (cluster.kafka_commit(2), cluster.entry().offset) == (OK_CODE, 9)


def test_offsets_do_not_expire_during_a_pause_or_because_of_it(cluster):
    def expiries(wall_ms):
        return [command for command in expired(cluster.groups.partition_of(G), wall_ms) if command.entries]

    [delayed] = expiries(30 * DAY)
    cluster.pause()
    assert expiries(30 * DAY) == []
    assert cluster.ok(delayed) == {"expired": 0}
    cluster.ok(ResumeGroup(G, 30 * DAY))
    assert expiries(31 * DAY) == []
    assert [type(command) for command in expiries(60 * DAY)] == [ExpireOffsets]


def test_deleting_a_group_deletes_its_pauses(cluster):
    cluster.pause()
    cluster.ok(DeleteGroup(cluster.le, G, 20))
    assert (cluster.groups.group(G), cluster.groups.size) == (None, 0)


def test_a_start_never_replaces_an_offset_or_revives_a_stopped_group(cluster):
    starts = StoreStarts(G, [(TOPIC, 0, 1), (TOPIC, 1, 3), (TOPIC, 9, 3)], 10)
    cluster.ok(starts)
    assert cluster.entry(1) is None
    cluster.classic(1, [0, 1])
    cluster.ok(starts)
    assert {key[1]: entry.offset for key, entry in cluster.group().offsets.items()} == {0: 5, 1: 3}


def test_a_filtered_assignment_keeps_its_version_and_user_data():
    user_data = b"\0\0\0\2ab"
    assignment = b"\0\3" + encode_assignment({"t": [0, 1], "u": [0]})[2:-4] + user_data
    filtered = without_partitions(assignment, lambda topic, number: number == 0)
    assert (filtered[:2], decode_assignment(filtered), filtered[-6:]) == (b"\0\3", {"t": (1,)}, user_data)
    assert without_partitions(b"junk", lambda topic, number: True) == b"junk"


@pytest.mark.parametrize("paused", [True, False])
def test_a_paused_kafka_group_starts_at_zero_in_new_partitions(cluster, paused):
    """At `latest`, it would otherwise skip all that they receive until the resume."""
    cluster.classic(1, [0])
    assert cluster.kafka_commit(1) == OK_CODE
    if paused:
        cluster.pause()

    def offsets():
        return {key[1]: entry.offset for key, entry in cluster.group().offsets.items()}

    cluster.ok(AddPartitions(TOPIC, 5, 4))
    assert offsets() == ({0: 9, 4: 0} if paused else {0: 9})
    cluster.ok(DeleteTopic(TOPIC, 50))
    cluster.ok(CreateTopic("t", 2, 1))
    assert offsets() == ({0: 0, 1: 0} if paused else {})


@pytest.mark.parametrize("paused", [True, False])
def test_a_paused_subscriber_that_has_never_committed_starts_at_zero_in_new_partitions(paused):
    cluster = Upgraded()
    cluster.classic(1, [])
    cluster.ok(DeleteOffsets(G, [(TOPIC, 0)], cluster.index, 10))
    assert not cluster.group().offsets
    if paused:
        cluster.pause()
    cluster.ok(AddPartitions(TOPIC, 5, 4))
    assert {key[1]: entry.offset for key, entry in cluster.group().offsets.items()} == ({4: 0} if paused else {})


def test_a_partition_keeps_its_lowest_reported_end_until_its_offset_is_set_or_deleted():
    random, cluster, expected = Random(SEED), Upgraded(), {}
    numbers = range(1, len(cluster.image.topic("t").partitions))
    for _ in range(300):
        key = TOPIC, random.choice(numbers)
        scope = random.choice([{}, {"t": ()}, {"t": (key[1],)}])
        action = random.choice(["pause", "resume", "report", "report", "report", "reset", "delete"])
        if action == "pause":
            cluster.pause(scope)
        elif action == "resume":
            cluster.ok(ResumeGroup(G, 10, scope))
        elif action == "report":
            cluster.ok(StoreEnds(G, [(*key, end := random.randrange(100))]))
            if key not in cluster.group().offsets:
                expected[key] = min(end, expected.get(key, end))
        else:
            reset = ResetOffsets(cluster.le, G, [OffsetReset(*key, random.choice([None, 7]))], 10)
            cluster.ok(reset if action == "reset" else DeleteOffsets(G, [key], cluster.index, 10))
            expected.pop(key, None)
        assert dict(cluster.group().ends.items()) == expected
        assert decode_image(encode_image(cluster.image)) == cluster.image


def test_stored_ends_count_towards_the_limit_on_group_state(cluster, monkeypatch):
    cluster.pause()
    monkeypatch.setattr("flyq.metadata.controller.group_draft.MAX_OFFSETS_PARTITION_BYTES", 0)
    assert "has reached the limit" in cluster.refused(StoreEnds(G, [(TOPIC, 1, 3)]), GroupFull)


@pytest.mark.parametrize("removal", ["topic", "group", "expiry"])
def test_an_end_is_removed_as_an_offset_would_be(cluster, removal):
    cluster.pause()
    cluster.ok(StoreEnds(G, [(TOPIC, 1, 3), (TOPIC, 99, 3)]))
    cluster.ok(ResetOffsets(cluster.le, G, [OffsetReset(TOPIC, 0, None)], 10))
    cluster.ok(ResumeGroup(G, 10))

    def expire(now_ms):
        for command in list(expired(cluster.groups.partition_of(G), now_ms, retention_ms=7 * DAY)):
            cluster.ok(command)

    expire(6 * DAY)
    assert dict(cluster.group().ends.items()) == {(TOPIC, 1): 3}
    if removal == "expiry":
        expire(8 * DAY)
    else:
        cluster.ok(DeleteTopic(TOPIC) if removal == "topic" else DeleteGroup(cluster.le, G, 20))
    group = cluster.groups.group(G)
    assert group is None or (removal == "topic" and group.is_unused)
    assert cluster.groups.size == (total_group_cost(G, group) if group else 0)


def test_a_group_that_becomes_a_queue_has_no_ends(cluster):
    cluster.ok(StoreEnds(G, [(TOPIC, 1, 3)]))
    cluster.ok(ResetOffsets(cluster.le, G, [OffsetReset(TOPIC, 0, 5)], 10, share=[None]))
    assert cluster.group().share and not cluster.group().ends


@pytest.mark.parametrize(("member", "offset", "stored"), [(START_MEMBER, 9, 3), (START_MEMBER, 2, 2), (b"m", 9, 9)])
def test_only_a_start_offset_is_lowered_to_the_stored_end(cluster, member, offset, stored):
    cluster.ok(StoreEnds(G, [(TOPIC, 1, 3)]))
    cluster.ok(CommitOffsets([Commit(G, member, 0, 1, 10, [CommittedOffset(TOPIC, 1, offset, previous=0)])]))
    assert cluster.group().offsets[TOPIC, 1].offset == stored
    assert not cluster.group().ends
