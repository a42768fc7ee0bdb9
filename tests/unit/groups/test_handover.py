"""A consumer waits until the members that use the other protocol have left (O11), on the real metadata."""

from __future__ import annotations

from itertools import count
from typing import Any

import pytest

from flyq.groups import handover as handover_module
from flyq.groups.classic.coordinator import ClassicCoordinator
from flyq.groups.coordinator import JOIN_BURST, GroupCoordinator
from flyq.groups.handover import DELAY_SECONDS, WARNING_SECONDS, Handover
from flyq.groups.members import KafkaHeartbeat, KafkaShareHeartbeat, Moment, Propose, Wait
from flyq.groups.other_protocol import WAITING_SECONDS
from flyq.metadata.commands import group_commands as g
from flyq.metadata.image.delta import groups_delta
from flyq.metadata.snapshot.snapshot import decode_image, encode_image
from flyq.model import errors as e
from flyq.model.messages import kafka_group as k
from flyq.model.messages.group import (
    JOIN,
    LEAVE,
    LEAVE_STATIC,
    STATIC_LEASE_SECONDS,
    STATIC_PREFIX,
    GroupHeartbeatRequest,
    GroupHeartbeatResponse,
    is_waiting,
)
from tests.support.metadata.cluster import MetadataCluster

NEW_PROTOCOLS = pytest.mark.parametrize("kind", [GroupHeartbeatRequest, KafkaHeartbeat])


class Rig(MetadataCluster):
    """Both coordinators of a broker. A request's token is its client's name."""

    def __init__(self) -> None:
        super().__init__(1)
        self.do(g.CreateOffsetsTopic(1))
        self.create("t", 2)
        self.moment, self.numbers = Moment(0.0, 1, True), count()
        self.responses: dict[str, Any] = {}
        self.proposals = 0
        self.warnings: list[Wait] = []
        self.fail_over()

    def fail_over(self) -> None:
        self.register(1)
        image = decode_image(encode_image(self.image))
        self.coordinator = GroupCoordinator(1, image, self.moment)
        self.classic = ClassicCoordinator(1, image, self.moment, lambda: b"%d" % next(self.numbers))
        self.handover = Handover(self.coordinator, self.classic)

    @property
    def members(self) -> list[str]:
        group = self.image.groups.group(b"g")
        return sorted(member.client_id for member in group.members.values()) if group else []

    @property
    def waiting(self) -> dict[bytes, int]:
        return {group: clients.count for group, clients in self.handover.waiting(self.image.groups).items()}

    def wait(self, seconds: float = 0.0) -> None:
        self.moment = self.moment._replace(now=self.moment.now + seconds)
        self.coordinator.tick(self.moment)
        self.classic.tick(self.moment)
        while outputs := [*self.coordinator.take(), *self.classic.take(), *self.handover.take(self.moment.now)]:
            for out in outputs:
                if isinstance(out, Wait):
                    self.warnings += [out] * self.handover.add(out, self.moment)
                elif isinstance(out, Propose):
                    self.apply(out)
                else:
                    self.responses[out.token] = out.response

    def apply(self, proposal: Propose) -> None:
        self.proposals += 1
        before = self.image
        try:
            self.do(proposal.command)
        except e.FlyqError as error:
            if isinstance(proposal.command, g.SetClassicGroup):
                self.classic.refused(proposal.command, error, self.moment)
            else:
                self.coordinator.refused(proposal.key, error, self.moment)
        delta = groups_delta(before, self.image, None)
        self.coordinator.metadata(self.image, delta, [], self.moment)
        self.classic.metadata(self.image, delta, self.moment)

    def send_heartbeat(self, kind: type[GroupHeartbeatRequest], name: str, epoch: int = JOIN, **options: Any) -> None:
        member = name.encode() if kind is not GroupHeartbeatRequest else STATIC_PREFIX + name.encode()
        self.responses.pop(name, None)
        request = kind(b"g", member, epoch, next(self.numbers), topics=["t"], **options)
        self.coordinator.heartbeat(name, request, self.moment, client_id=name, host=f"{name}:1")

    def send_join(
        self, name: str, member: bytes = b"", kind: bytes = b"consumer", protocol: bytes = b"custom", **options: Any
    ) -> None:
        self.responses.pop(name, None)
        request = k.JoinGroupRequest(b"g", member, kind, ((protocol, b"opaque"),), 600_000, 600_000, **options)
        self.classic.join(name, request, self.moment, name, f"{name}:1")

    def outcome(self, name: str) -> Any:
        """Return the client's response or error, after the delay."""
        self.wait()
        self.wait(DELAY_SECONDS)
        response = self.responses[name]
        if isinstance(response, GroupHeartbeatResponse) and response.error:
            return e.error_from_code(response.error, response.message, response.details)
        return response

    def heartbeat(self, kind: type[GroupHeartbeatRequest], name: str, epoch: int = JOIN, **options: Any) -> Any:
        self.send_heartbeat(kind, name, epoch, **options)
        return self.outcome(name)

    def join(self, name: str, *arguments: Any, **options: Any) -> Any:
        self.send_join(name, *arguments, **options)
        return self.outcome(name)

    def leave(self, member: bytes) -> None:
        self.classic.leave("leave", k.LeaveGroupRequest(b"g", [(member, None)]), self.moment)
        self.wait()


@pytest.fixture
def rig() -> Rig:
    return Rig()


@NEW_PROTOCOLS
def test_a_consumer_waits_for_classic_members_with_any_assignor(rig: Rig, kind: Any) -> None:
    old = rig.join("old").member
    assert is_waiting(rig.heartbeat(kind, "new"))
    assert rig.waiting == {b"g": 1}
    rig.leave(old)
    assert rig.waiting == {}
    assert rig.heartbeat(kind, "new").epoch > 0
    assert (rig.members, rig.waiting) == (["new"], {})


@NEW_PROTOCOLS
def test_a_classic_consumer_waits_for_other_members(rig: Rig, kind: Any) -> None:
    rig.heartbeat(kind, "old")
    assert is_waiting(rig.join("new"))
    assert rig.waiting == {b"g": 1}
    rig.heartbeat(kind, "old", LEAVE)
    assert rig.join("new").generation.number == 1
    assert (rig.members, rig.waiting) == (["new"], {})


@pytest.mark.parametrize("options", [{"kind": b"connect"}, {"protocol": b"stream"}], ids=["Connect", "Streams"])
def test_other_applications_and_consumers_refuse_each_other(rig: Rig, options: dict[str, bytes]) -> None:
    old = rig.join("old", **options).member
    assert type(rig.heartbeat(GroupHeartbeatRequest, "new")) is e.InvalidRequest
    assert type(rig.heartbeat(KafkaHeartbeat, "new")) is e.InconsistentGroupProtocol
    rig.leave(old)
    rig.heartbeat(KafkaHeartbeat, "new")
    with pytest.raises(e.InconsistentGroupProtocol):
        rig.join("old", **options)
    assert not rig.warnings


def test_workers_and_classic_consumers_refuse_each_other(rig: Rig) -> None:
    old = rig.join("old").member
    assert type(rig.heartbeat(KafkaShareHeartbeat, "worker")) is e.WrongGroupType
    rig.leave(old)
    assert rig.heartbeat(KafkaShareHeartbeat, "worker").epoch > 0
    with pytest.raises(e.InconsistentGroupProtocol):
        rig.join("old")


def test_an_invalid_join_fails_and_replaces_nobody(rig: Rig) -> None:
    rig.join("old", instance=b"i")
    assert type(rig.heartbeat(KafkaHeartbeat, "new", instance=b"i", assignor="missing")) is e.InvalidConfig
    assert (rig.members, rig.waiting) == (["old"], {})


@pytest.mark.parametrize("old_is_classic", [True, False])
def test_waiting_is_delayed_stores_nothing_and_leaves_the_join_rate_alone(rig: Rig, old_is_classic: bool) -> None:
    send_old, send_new = rig.send_join, lambda name: rig.send_heartbeat(KafkaHeartbeat, name)
    if not old_is_classic:
        send_old, send_new = send_new, send_old
    send_old("old")
    rig.outcome("old")
    names, proposals = [f"new{number}" for number in range(int(JOIN_BURST) + 1)], rig.proposals
    for name in names:
        send_new(name)
    rig.wait()
    assert rig.proposals == proposals
    send_old("second")
    rig.wait()
    assert rig.members == ["old", "second"]
    rig.wait(DELAY_SECONDS / 2)
    assert rig.responses.keys().isdisjoint(names)
    rig.wait(DELAY_SECONDS / 2)
    assert rig.responses.keys() >= set(names)


@NEW_PROTOCOLS
@pytest.mark.parametrize("winner", ["classic", "other"])
def test_the_loser_of_a_race_waits(rig: Rig, kind: Any, winner: str) -> None:
    rig.send_join("classic")
    rig.send_heartbeat(kind, "other")
    proposals = [*rig.classic.take(), *rig.coordinator.take()]
    for proposal in proposals if winner == "classic" else reversed(proposals):
        rig.apply(proposal)
    assert is_waiting(rig.outcome("other" if winner == "classic" else "classic"))
    assert rig.members == [winner]


@NEW_PROTOCOLS
def test_a_static_classic_member_is_replaced_and_fenced(rig: Rig, kind: Any) -> None:
    rig.send_join("other")
    old = rig.join("old", instance=b"i").member
    assert is_waiting(rig.heartbeat(kind, "new", instance=b"i"))
    assert rig.members == ["other"]
    with pytest.raises(e.FencedInstance):
        rig.classic.heartbeat(k.ClassicHeartbeatRequest(b"g", old, 1, b"i"), rig.moment)
    with pytest.raises(e.FencedInstance):
        rig.join("old", old, instance=b"i")
    proposals = rig.proposals
    assert is_waiting(rig.join("old", instance=b"i"))  # as after a refused commit
    assert is_waiting(rig.heartbeat(kind, "new", instance=b"i"))
    assert (rig.proposals, rig.waiting) == (proposals, {b"g": 1})


def test_the_last_classic_member_stays_fenced(rig: Rig) -> None:
    request = k.ClassicHeartbeatRequest(b"g", rig.join("old", instance=b"i").member, 1, b"i")
    for members in ([], ["new"]):
        rig.heartbeat(KafkaHeartbeat, "new", instance=b"i")
        assert rig.members == members
        with pytest.raises(e.FencedInstance):
            rig.classic.heartbeat(request, rig.moment)
    rig.fail_over()
    with pytest.raises(e.FencedInstance):
        rig.classic.heartbeat(request, rig.moment)


def test_an_abandoned_deploy_frees_the_instance_id(rig: Rig) -> None:
    rig.join("old", instance=b"i")
    rig.heartbeat(KafkaHeartbeat, "new", instance=b"i")
    rig.wait(WAITING_SECONDS)
    rig.join("old", instance=b"i")
    assert (rig.members, rig.waiting) == (["old"], {})


@NEW_PROTOCOLS
def test_a_classic_client_replaces_only_a_member_that_has_left(rig: Rig, kind: Any) -> None:
    rig.heartbeat(kind, "old", instance=b"i")
    assert is_waiting(rig.join("new", instance=b"i"))
    rig.heartbeat(kind, "old", LEAVE_STATIC, instance=b"i")
    assert rig.members == ["old"]
    assert is_waiting(rig.join("new", instance=b"i"))
    assert rig.members == []


@pytest.mark.parametrize(("kind", "members"), [(GroupHeartbeatRequest, []), (KafkaHeartbeat, ["old"])])
def test_a_classic_client_replaces_a_silent_member_only_if_it_has_a_lease(rig: Rig, kind: Any, members: Any) -> None:
    rig.heartbeat(kind, "old", instance=b"i")
    rig.wait(STATIC_LEASE_SECONDS)
    rig.join("new", instance=b"i")
    assert rig.members == members


def test_a_new_coordinator_needs_no_state(rig: Rig) -> None:
    old = rig.join("old").member
    rig.heartbeat(KafkaHeartbeat, "new")
    rig.fail_over()
    assert is_waiting(rig.heartbeat(KafkaHeartbeat, "new"))
    assert rig.waiting == {b"g": 1}
    rig.leave(old)
    rig.heartbeat(KafkaHeartbeat, "new")
    rig.fail_over()
    assert rig.members == ["new"]


def test_a_group_has_one_warning_a_minute(rig: Rig) -> None:
    rig.join("old")
    for _ in range(int(WARNING_SECONDS / DELAY_SECONDS)):
        rig.send_heartbeat(KafkaHeartbeat, "first")
        rig.heartbeat(KafkaHeartbeat, "second")
    assert [wait.client_id for wait in rig.warnings] == ["first"]
    rig.heartbeat(KafkaHeartbeat, "second")
    assert [wait.client_id for wait in rig.warnings] == ["first", "second"]


def test_a_client_that_stops_asking_is_forgotten(rig: Rig) -> None:
    rig.join("old")
    rig.heartbeat(KafkaHeartbeat, "gone")
    for _ in range(int(WAITING_SECONDS / DELAY_SECONDS)):
        rig.heartbeat(KafkaHeartbeat, "new")
    assert rig.handover.waiting(rig.image.groups)[b"g"].clients == [("new", "new:1")]


def test_memory_is_limited(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handover_module, "MAX_WAITING_CLIENTS", 8)
    rig.fail_over()
    rig.join("old")
    rig.responses.clear()
    for number in range(20):
        rig.send_heartbeat(KafkaHeartbeat, f"new{number}")
    rig.wait()
    assert [response.error for response in rig.responses.values()] == [e.BrokerBusy.code] * 12
    [listed] = rig.handover.waiting(rig.image.groups).values()
    assert (listed.count, len(listed.clients)) == (8, 5)
