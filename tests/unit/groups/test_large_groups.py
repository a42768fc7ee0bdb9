"""The work for one member does not grow with its group. Work is counted in executed lines."""

from __future__ import annotations

from contextlib import contextmanager
from itertools import count

import pytest

from flyq.groups.classic.coordinator import ClassicCoordinator
from flyq.groups.coordinator import GroupCoordinator
from flyq.groups.members import KafkaHeartbeat, Moment, Propose
from flyq.metadata.commands.group_commands import CreateOffsetsTopic
from flyq.metadata.controller.controller import handle
from flyq.metadata.image.delta import groups_delta
from flyq.metadata.image.replay import replay_all
from flyq.model.messages import kafka_group as k
from flyq.model.messages.group import JOIN, LEAVE, GroupHeartbeatRequest, kafka_member_epoch
from tests.support.metadata.cluster import MetadataCluster
from tests.support.tracing import traced

pytestmark = [pytest.mark.slow, pytest.mark.interpreted]


class Rig:
    """Every proposal is applied before the next request, which is the worst case."""

    def __init__(self, size):
        cluster, ids = MetadataCluster(1), count()
        cluster.do(CreateOffsetsTopic(1))
        cluster.create("t", size)
        self.image, self.moment, self.size = cluster.image, Moment(0.0, 1, True), size
        self.classic = ClassicCoordinator(1, self.image, self.moment, lambda: b"%d" % next(ids))
        self.coordinator = GroupCoordinator(1, self.image, self.moment)
        self.lines_per_member = {}

    @property
    def group(self):
        return self.image.groups.group(b"g")

    def call(self, handler, request):
        handler(object(), request, self.moment)
        self.apply()

    def wait(self, seconds):
        self.moment = self.moment._replace(now=self.moment.now + seconds)
        self.classic.tick(self.moment)
        self.coordinator.tick(self.moment)
        self.apply()

    def apply(self):
        while proposals := [out for out in self.classic.take() + self.coordinator.take() if isinstance(out, Propose)]:
            for proposal in proposals:
                before = self.image
                records, reply = handle(before, before.index + 1, proposal.command)
                reply.unwrap()
                self.image = replay_all(before, before.index + 1, records)
                delta = groups_delta(before, self.image, records)
                self.classic.metadata(self.image, delta, self.moment)
                self.coordinator.metadata(self.image, delta, (), self.moment)

    @contextmanager
    def counting(self, phase):
        with traced() as lines:
            yield
        self.lines_per_member[phase] = len(lines) / self.size


def classic_group(rig):
    def join(instance, member=b""):
        request = k.JoinGroupRequest(b"g", member, b"consumer", ((b"range", b""),), 30_000, 10_000, instance)
        rig.call(rig.classic.join, request)

    def sync():
        for member in list(rig.group.members):
            rig.call(rig.classic.sync, k.SyncGroupRequest(b"g", member, rig.group.classic.number, None, []))

    instances = [b"%d" % number for number in range(rig.size)]
    with rig.counting("join"):
        for instance in instances:
            join(instance)
        rig.wait(1)
        sync()
    with rig.counting("rejoin"):
        for instance in instances:
            join(instance, rig.group.instances[instance])
        sync()
    with rig.counting("restart"):
        for instance in instances:
            join(instance)
    assert (len(rig.group.members), rig.group.classic.number, rig.group.classic.phase) == (rig.size, 2, "stable")
    with rig.counting("leave"):
        for instance in instances[::2]:
            rig.call(rig.classic.leave, k.LeaveGroupRequest(b"g", [(b"", instance)]))


def heartbeat_group(rig, kind):
    def send_heartbeat(member, epoch, owned=()):
        request = kind(b"g", member, epoch, 1, owned=list(owned), topics=["t"])
        if kind is KafkaHeartbeat:
            request.epoch, request.reports_owned = kafka_member_epoch(epoch) if epoch > 0 else epoch, True
        rig.call(rig.coordinator.heartbeat, request)

    members = [b"%d" % number for number in range(rig.size)]
    with rig.counting("join"):
        for member in members:
            send_heartbeat(member, JOIN)
        rig.wait(0.1)
    with rig.counting("heartbeat"):
        for member in members:
            send_heartbeat(member, rig.group.members[member].epoch, rig.group.members[member].assigned)
    assert len(rig.group.members) == len(rig.group.owners) == rig.size
    with rig.counting("leave"):
        for member in members[::2]:
            send_heartbeat(member, LEAVE)


@pytest.mark.parametrize("kind", [None, GroupHeartbeatRequest, KafkaHeartbeat], ids=["classic", "native", "KIP-848"])
def test_work_per_member_is_independent_of_the_group_size(kind):
    small, large = Rig(50), Rig(400)
    for rig in (small, large):
        classic_group(rig) if kind is None else heartbeat_group(rig, kind)
        assert len(rig.group.members) == rig.size // 2
        with rig.counting("expire"):
            rig.wait(60)
        assert rig.group.is_unused
    growth = {phase: large.lines_per_member[phase] / lines for phase, lines in small.lines_per_member.items()}
    assert max(growth.values()) < 2, growth
