"""Classic groups and Kafka commits on the real metadata state machine (O6-O9)."""

from __future__ import annotations

from itertools import count
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flyq.groups.classic.coordinator import ClassicCoordinator
from flyq.groups.members import Moment, Propose
from flyq.metadata.commands import group_commands as g
from flyq.metadata.commands.commands import AddPartitions, DeleteTopic, encode_command
from flyq.metadata.controller import group_draft
from flyq.metadata.image import consumer_protocol
from flyq.metadata.image.delta import groups_delta
from flyq.metadata.image.group_image import KafkaMember, MemberState
from flyq.metadata.snapshot.snapshot import decode_image, encode_image
from flyq.model import errors as e
from flyq.model import limits
from flyq.model.feature_levels import HIGHEST_LEVEL, KAFKA_LEVEL
from flyq.model.ids import START_MEMBER
from flyq.model.messages import kafka_group as k
from flyq.model.messages.group import Generation, Subscription, kafka_member_epoch
from tests.support.metadata.cluster import MetadataCluster


class Rig(MetadataCluster):
    """Members are named by their tokens. `budget` is the number of proposals that will still be applied."""

    def __init__(self, level: int = HIGHEST_LEVEL) -> None:
        super().__init__(1, level=level)
        self.do(g.CreateOffsetsTopic(1))
        self.topic = self.create("t", 2).topic_id
        self.moment, self.budget, self.numbers = Moment(0.0, 1, True), 1_000, count()
        self.responses: dict[str, Any] = {}
        self.ids: dict[str, bytes] = {}
        self.fail_over()

    @property
    def group(self) -> Any:
        return self.image.groups.group(b"g")

    def fail_over(self) -> None:
        self.register(1)
        self.epoch = self.image.groups.partitions[0].leader_epoch
        restored = decode_image(encode_image(self.image))
        assert restored == self.image
        self.coordinator = ClassicCoordinator(1, restored, self.moment, lambda: b"%d" % next(self.numbers))

    def wait(self, seconds: float = 0.0) -> None:
        self.moment = self.moment._replace(now=self.moment.now + seconds)
        self.coordinator.tick(self.moment)
        while outputs := self.coordinator.take():
            for out in outputs:
                if not isinstance(out, Propose):
                    self.responses[out.token] = out.response
                    if isinstance(out.response, k.JoinGroupResponse):
                        self.ids[out.token] = out.response.member
                elif self.budget:
                    self.budget -= 1
                    try:
                        self.do(out.command)
                    except e.FlyqError as error:
                        self.coordinator.refused(out.command, error, self.moment)
                    self.coordinator.metadata(self.image, groups_delta(self.image, self.image, None), self.moment)

    def join(self, name: str, protocols: str = "range", data: bytes = b"", **options: Any) -> Any:
        offered = tuple((protocol.encode(), data) for protocol in protocols.split())
        request = k.JoinGroupRequest(b"g", self.ids.get(name, b""), b"consumer", offered, 30_000, 10_000, **options)
        return self._call(self.coordinator.join, name, request)

    def sync(self, name: str, size: int = 1) -> Any:
        assignments = [(member, key.encode() * size) for key, member in self.ids.items()]
        return self._call(
            self.coordinator.sync,
            name,
            k.SyncGroupRequest(b"g", self.ids[name], self.group.classic.number, None, assignments),
        )

    def _call(self, handle: Any, name: str, request: Any) -> Any:
        self.responses.pop(name, None)
        handle(name, request, self.moment)
        self.wait()
        return self.responses.get(name)

    def heartbeat(self, name: str, instance: bytes | None = None) -> None:
        self.coordinator.heartbeat(k.ClassicHeartbeatRequest(b"g", self.ids[name], 1, instance), self.moment)

    def form(self, names: str, *, static: str = "", sync: bool = True) -> None:
        for name in names:
            self.join(name, instance=name.encode() if name in static else None)
        self.wait(1)
        for name in names if sync else ():
            assert self.sync(name).assignment == name.encode()

    def commit(self, name: str = "", generation: int = -1, instance: bytes | None = None) -> int:
        offsets = [g.KafkaOffset(self.topic, 0, 5)]
        commit = g.KafkaCommit(
            self.epoch, next(self.numbers), b"g", self.ids.get(name, b""), instance, generation, 1, offsets
        )
        return self.do(g.CommitKafkaOffsets([commit]))["results"][0][0][0]


@pytest.fixture
def rig() -> Rig:
    return Rig()


def test_members_vote_among_common_protocols(rig: Rig) -> None:
    for name, protocols in zip("abc", ("x y z", "z y", "x z y"), strict=True):
        assert rig.join(name, protocols) is None
    rig.wait(1)
    assert [(r.generation.protocol, len(r.members)) for r in rig.responses.values()] == [
        (b"z", 3),
        (b"z", 0),
        (b"z", 0),
    ]
    with pytest.raises(e.InconsistentGroupProtocol):
        rig.join("d", "x")


def test_only_the_leader_or_new_metadata_starts_a_rebalance(rig: Rig) -> None:
    rig.form("ab")
    assert rig.join("b").generation.number == 1
    assert rig.join("a") is None
    assert rig.commit("b", 1) == 0
    assert rig.join("b").generation.number == 2
    assert [rig.commit("b", 1), rig.commit("b", 2)] == [e.IllegalGeneration.code, e.RebalanceInProgress.code]
    assert rig.join("b", data=b"owned") is None


def test_rebalance_timeout_removes_only_dynamic_members(rig: Rig) -> None:
    rig.form("ab", static="a")
    rig.join("c")
    rig.wait(9)
    with pytest.raises(e.RebalanceInProgress):
        rig.heartbeat("b")
    rig.wait(1)
    assert [member[0] for member in rig.responses["c"].members] == [rig.ids["a"], rig.ids["c"]]


def test_leader_that_never_syncs_is_removed(rig: Rig) -> None:
    rig.form("ab", sync=False)
    assert rig.sync("b") is None
    rig.wait(10)
    assert isinstance(rig.responses["b"], e.RebalanceInProgress)
    assert list(rig.group.members) == [rig.ids["b"]]


@pytest.mark.parametrize("can_skip", [False, True])
def test_static_leader_is_replaced_without_a_rebalance(rig: Rig, can_skip: bool) -> None:
    rig.form("ab", static="ab")
    joined = rig.join("c", instance=b"a", can_skip_assignment=can_skip)
    assert (joined.generation.leader == joined.member) == joined.skip_assignment == can_skip
    rig.fail_over()
    assert rig.sync("c").assignment == b"a"
    rig.heartbeat("b")
    with pytest.raises(e.FencedInstance):
        rig.heartbeat("a", b"a")
    assert [rig.commit("a", 1, b"a"), rig.commit("c", 1, b"a")] == [e.FencedInstance.code, 0]


def test_new_coordinator_waits_a_session(rig: Rig) -> None:
    rig.form("a")
    rig.wait(29)
    rig.fail_over()
    rig.wait(31)
    assert rig.group.classic.phase == "stable"
    rig.wait(1)
    assert rig.group.is_unused


@pytest.mark.parametrize("failover", [False, True])
def test_large_assignments_are_stored_in_parts(rig: Rig, failover: bool) -> None:
    rig.form("abc", sync=False)
    rig.budget = 1
    assert rig.sync("a", limits.MAX_CLASSIC_MEMBER_BYTES) is None
    rig.budget = 1
    if failover:
        rig.fail_over()
        with pytest.raises(e.RebalanceInProgress):
            rig.sync("c")
    else:
        rig.wait(1)
        assert len(rig.responses["a"].assignment) == len(rig.sync("c").assignment) == limits.MAX_CLASSIC_MEMBER_BYTES


def test_requests_fail_when_nothing_can_be_stored(rig: Rig) -> None:
    rig.budget = 0
    rig.join("a")
    rig.wait(6)
    assert isinstance(rig.responses["a"], e.NotAvailable)


def test_member_beyond_the_state_limit_does_not_disturb_the_group(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_draft, "MAX_OFFSETS_PARTITION_BYTES", 10_000)
    rig.form("a")
    assert isinstance(rig.join("b", data=bytes(10_000)), e.GroupFull)
    rig.heartbeat("a")
    assert rig.commit("a", 1) == 0


def test_kafka_commits_cause_no_start_offsets(rig: Rig) -> None:
    assert rig.commit() == 0
    rig.do(AddPartitions(rig.topic, 3, 2))
    assert list(rig.group.offsets) == [(rig.topic, 0)]
    rig.do(DeleteTopic(rig.topic, 2))
    assert rig.group.is_unused


def test_no_start_offset_is_written_beside_kafka_members(rig: Rig) -> None:
    rig.form("a")
    rig.do(g.CommitOffsets([g.Commit(b"g", START_MEMBER, 0, 1, 1, [g.CommittedOffset(rig.topic, 0, 9, previous=0)])]))
    assert not rig.group.offsets


def test_delayed_removal_spares_a_member_that_rejoined(rig: Rig) -> None:
    join = g.JoinGroup(rig.epoch, b"g", b"m", [], 1, 1, subscription=Subscription(("t",), b"a.*"))
    remove = g.RemoveMember(rig.epoch, b"g", b"m", 1, joined=rig.do(join)["epoch"])
    rig.do(remove)
    rig.do(join)
    with pytest.raises(e.UnknownMember):
        rig.do(remove)
    assert decode_image(encode_image(rig.image)) == rig.image


def test_commands_need_the_feature_level() -> None:
    rig = Rig(KAFKA_LEVEL - 1)
    for command in (
        g.JoinGroup(rig.epoch, b"g", b"m", [], 1, 1, subscription=Subscription()),
        g.SetClassicGroup(rig.epoch, b"g", 0, Generation(), [], [], 1),
        g.CommitKafkaOffsets([]),
        g.DeleteOffsets(b"g", [], 0, 1),
    ):
        with pytest.raises(e.InvalidRequest, match="feature level"):
            rig.do(command)


def test_largest_subscription_fits_a_command() -> None:
    topics = ["t" * limits.MAX_TOPIC_NAME] * limits.MAX_KAFKA_SUBSCRIBED_TOPICS
    subscription = Subscription(tuple(topics), bytes(limits.MAX_TOPIC_PATTERN))
    command = g.SetMember(1, b"g", b"m", 1, [(2**40, 9_999)] * limits.MAX_ASSIGNED_PARTITIONS, topics, subscription)
    assert len(encode_command(command)) <= limits.MAX_COMMAND_BYTES


def test_short_epochs_wrap_around() -> None:
    epochs = range(2**31 - 4, 2**31 + 2)
    member = MemberState(b"m", epochs[-2], {}, (), 1, 1, kafka=KafkaMember(epochs[1], Subscription()))
    assert all(0 < kafka_member_epoch(epoch) < 2**31 for epoch in epochs)
    assert [member.resolve_epoch(kafka_member_epoch(epoch)) for epoch in epochs] == [None, *epochs[1:-1], None]


@given(st.integers(0, 30), st.binary(max_size=12))
def test_embedded_formats_tolerate_any_bytes(length: int, tail: bytes) -> None:
    assignment = consumer_protocol.encode_assignment({"t": [1, 2]})
    subscription = consumer_protocol.encode_subscription(["t", "u"])
    assert consumer_protocol.decode_assignment(assignment[:length] + tail) == {"t": (1, 2)} or length < 21
    assert consumer_protocol.decode_subscription(subscription[:length] + tail) == ["t", "u"] or length < 12


def test_departures_have_their_causes(rig: Rig) -> None:
    rig.form("abcdef", static="d")
    rig.coordinator.leave("a", k.LeaveGroupRequest(b"g", [(rig.ids["a"], None)], "closed"), rig.moment)
    assert not rig.coordinator.departed  # it is not stored yet
    rig.coordinator.leave("b", k.EvictMembersRequest(b"g", [(rig.ids["b"], None)]), rig.moment)
    rig.coordinator.fence(b"g", rig.ids["c"], rig.moment)
    rig.join("successor", instance=b"d")
    rig.join("f")
    rig.wait(11)
    rig.wait(100)
    found = {it.member: (it.reason, it.client_reason) for _, it in rig.coordinator.departed}
    assert len(found) == len(rig.coordinator.departed)
    others = ["removed", "removed", "replaced", "rebalance timeout", "session timeout"]
    assert [found[rig.ids[name]] for name in "abcdef"] == [("left", "closed"), *((it, "") for it in others)]
