"""Which groups are expected to commit. Each harmless case stands beside the nearest one that is a failure."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from flyq.groups.usage import UsageTracker
from flyq.metadata.image.group_image import GroupState, MemberState, OffsetEntry
from flyq.metadata.image.persistent_map import PersistentMap
from flyq.model.ids import START_MEMBER

IMAGE = SimpleNamespace(topic_by_id=lambda topic_id: SimpleNamespace(name=f"t{topic_id}"))


class World:
    def __init__(self):
        self.now_ms, self.groups = 10**9, {}
        self.tracker = UsageTracker(self.now_ms, lambda key: 0)

    def change(self, group, **fields):
        old = self.groups.get(group)
        self.groups[group] = replace(old or GroupState(), **fields)
        self.tracker.changed(group, old, self.groups[group], self.now_ms)
        self.now_ms += 1

    def members(self, group=b"g", client="app", **topics):
        """Replace the members. The digits of each one's number are the ids of its topics."""
        states = [
            MemberState(m.encode(), 1, {(int(t), 0): 1 for t in ids}, tuple(f"t{t}" for t in ids), 1, 1, None, client)
            for m, ids in zip(topics, map(str, topics.values()), strict=True)
        ]
        emptied = {} if topics else {"emptied_ms": self.now_ms}
        self.change(group, members=PersistentMap((it.member_id, it) for it in states), **emptied)

    def commit(self, offset, group=b"g", topic=1, member=b"m"):
        offsets = dict(self.groups.get(group, GroupState()).offsets.items())
        offsets[topic, 0] = OffsetEntry(offset, 1, b"", self.now_ms, member, 1, 1, 0)
        self.change(group, offsets=PersistentMap(offsets.items()))

    def wait(self, minutes):
        self.now_ms += minutes * 60_000
        list(self.tracker.update(self.groups.get, self.now_ms))

    def usage(self, group=b"g"):
        assigned = [key for member in self.groups[group].members.values() for key in member.assigned]
        return self.tracker.usages(IMAGE, group, self.groups[group], assigned, self.now_ms)[1]


@pytest.fixture
def world():
    return World()


@pytest.mark.parametrize(
    ("client", "records", "minutes", "usage"),
    [
        ("app", 1, 0, "used-once"), ("flyq-cli", 50, 0, "used-once"), ("app", 2, 0, "stopped"),
        ("app", 0, 0, "stopped"), ("app", 1, 2, "stopped"), ("flyq-cli", 50, 2, "stopped"),
    ],
)  # fmt: skip
def test_one_look_at_records(world, client, records, minutes, usage):
    for expected in (usage, "stopped"):  # a second run shows a periodic job
        world.members(client=client, a=1)
        world.commit(70, member=START_MEMBER)
        world.commit(70 + records)
        world.wait(minutes)
        world.members()
        world.wait(60)
        assert world.usage() == expected
    assert not world.tracker.retired and not world.tracker._runs


@pytest.mark.parametrize(
    ("old", "new", "topic", "gap", "usage"),
    [
        (b"web-7d9f8-x2k4p", b"web-5c6b7-qwrtz", 1, -1, "replaced"), (b"web-1", b"web-2", 1, 4, "replaced"),
        (b"web-1", b"web-2", 1, 6, "stopped"), (b"web-1", b"web-2", 1, -6, "stopped"),
        (b"web-1", b"web-2", 2, 0, "stopped"), (b"prod-billing", b"prod-audit", 1, 0, "stopped"),
        (b"sink-s3", b"sink-neo4j", 1, 0, "stopped"), (b"billingV2", b"auditV2", 1, 0, "stopped"),
        (b"web9", b"web10", 1, 0, "replaced"), (b"web-3fa85f64-beef", b"web-u7Ko2i-4562", 1, 0, "replaced"),
    ],
)  # fmt: skip
def test_a_successor_starts_near_the_stop(world, old, new, topic, gap, usage):
    world.members(old, a=1)
    world.commit(9, old)
    world.wait(60)
    steps = [lambda: world.members(old), lambda: world.members(new, a=topic)]
    for step in steps if gap >= 0 else reversed(steps):
        step()
        world.wait(abs(gap))
    world.wait(1)
    world.wait(60)
    assert world.usage(old) == usage


def test_one_look_at_records_replaces_no_service(world):
    world.members(b"web-1", a=1)
    world.commit(9, b"web-1")
    world.wait(60)
    world.members(b"web-1")
    world.members(b"web-2", a=1)
    world.commit(1, b"web-2")
    world.wait(0)
    world.members(b"web-2")
    world.wait(2)
    assert (world.usage(b"web-1"), world.usage(b"web-2")) == ("stopped", "used-once")


def test_a_peer_is_no_successor_and_a_successor_replaces_one_group(world):
    groups = b"web-1", b"web-2", b"web-3"
    for group in groups:
        world.members(group, a=1)
        world.commit(9, group)
    world.wait(1)
    for group in groups[:2]:
        world.members(group)
    world.wait(1)
    assert list(map(world.usage, groups)) == ["stopped", "stopped", "running"]
    world.members(b"web-4", a=1)
    for _ in range(2):
        world.wait(1)
        assert list(map(world.usage, groups)) == ["replaced", "stopped", "running"]


@pytest.mark.parametrize(("overlap", "usage"), [(1, "unsubscribed"), (60, "running")])
def test_a_topic_is_dropped_only_in_a_deploy(world, overlap, usage):
    world.members(a=1)
    world.wait(2)
    world.members(a=1, b=2)
    world.wait(overlap)
    world.commit(9)
    world.members(b=2)
    assert world.usage() == usage


@pytest.mark.parametrize(
    ("steps", "usage"),
    [
        pytest.param(["ax", 60, "x"], "running", id="dies-while-its-topic-is-idle"),
        pytest.param(["ax", 60, "x", "bx", "x"], "running", id="dies-after-its-own-restart"),
        pytest.param(["ax", 60, "x", 6, "xy", "y"], "running", id="the-other-rolls"),
        pytest.param(["ax", 60, "x", 6, "", "y"], "running", id="the-other-restarts"),
        pytest.param(["ax", 60, "x", "xy", "y"], "running", id="dies-while-the-other-rolls"),
        pytest.param(["ax", 60, "", "y"], "running", id="does-not-survive-a-common-deploy"),
        pytest.param(["ax", 1, "x"], "running", id="dies-soon-after-both-have-started"),
        pytest.param([600, "ax", 61, "x", "xy"], "running", id="the-other-is-younger"),
        pytest.param([60, "ax", "x", 6, "bx", 60, "x"], "running", id="returns-and-dies"),
        pytest.param(["ax", 60, "x", 6, "bx", 60, "x", "xz"], "unsubscribed", id="returns-and-is-replaced"),
        pytest.param([60, "", 600, "x"], "unsubscribed", id="deploy-with-long-downtime"),
        pytest.param(["", "x", "", "a", "", "x"], "unsubscribed", id="deploy-after-a-rollback"),
        pytest.param(["c", 60, "cx", 600, "x", "xy"], "unsubscribed", id="deploy-after-a-long-canary"),
        pytest.param(["ab", 60, "b", 60, "bx", "x"], "unsubscribed", id="deploy-after-scaling-down"),
        pytest.param(["ab", 60, "b", "", 6, "x"], "unsubscribed", id="deploy-with-downtime"),
        pytest.param(["ab", 60, "b", "bx", 20, "x", "xy"], "unsubscribed", id="slow-deploy"),
    ],
)
def test_a_dead_application_in_a_shared_group_has_not_dropped_its_topic(world, steps, usage):
    """A step is a number of minutes, or the members. Only `a`, `b` and `c` subscribe to the topic."""
    subscriptions = {"a": 1, "b": 1, "c": 12, "x": 2, "y": 2, "z": 3}
    world.members(a=1)
    world.commit(9)
    for step in steps:
        if isinstance(step, int):
            world.wait(step)
        else:
            world.members(**{member: subscriptions[member] for member in step})
    assert world.usage() == usage


def test_a_topic_is_dropped_only_if_the_broker_has_seen_that(world):
    world.members(a=1)
    world.commit(9)
    world.members(a=2)
    found = world.tracker.dropped.found
    world.tracker = UsageTracker(world.now_ms, lambda key: 0)
    assert world.usage() == "running"
    world.tracker.dropped.found.update(found)
    world.wait(6)
    assert world.usage() == "unsubscribed"
    world.commit(10)  # by a member that came and went while the broker was down
    assert world.usage() == "running"
    world.groups.clear()
    world.wait(0)
    assert not world.tracker.dropped.found


@pytest.mark.parametrize(("topic", "member", "usage"), [(2, b"m", "unsubscribed"), (1, START_MEMBER, "uncommitted")])
def test_harmless_lag_outlasts_a_restart_but_not_a_stop_or_a_crash_loop(world, topic, member, usage):
    world.members(a=1)
    world.commit(9, member=member)
    world.members()
    for minutes, after_stop in ((60, usage), (1, "stopped")):
        world.members(a=topic)
        world.wait(minutes)
        assert world.usage() == usage
        world.members()
        assert world.usage() == after_stop
        world.wait(5)
        assert world.usage() == "stopped"


@pytest.mark.parametrize(("member", "usage"), [(b"m", "manual"), (b"", "stopped"), (START_MEMBER, "stopped")])
def test_a_reset_is_not_a_consumer(world, member, usage):
    world.commit(9, member=member)
    assert world.usage() == usage
