"""Delivery of metadata changes to the broker's components."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec.structs import replace

from flyq.broker.cluster.metadata_watch import MetadataWatch
from flyq.metadata.commands.commands import (
    BrokerEndpoint,
    Command,
    CreateTopic,
    DeleteTopic,
    RegisterBroker,
    encode_command,
)
from flyq.metadata.image.delta import Delta
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.records import BackupRecorded, TopicCreated
from flyq.metadata.machine import MetadataMachine
from flyq.model.errors import FlyqError
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.raft.interfaces import Consensus, NodeMustEnd
from flyq.storage.datadir.incarnation import IncarnationTracker


class World:
    def __init__(self) -> None:
        self.machine = MetadataMachine("c")
        self.index = 0
        self.notifications: list[tuple[MetadataImage, Delta]] = []
        self.fatal: list[FlyqError] = []
        self.incarnations: list[tuple[int, int]] = []
        self.subscribers: list[Any] = []
        self.watch = MetadataWatch(
            cast(Consensus, self),
            self.machine,
            1,
            self.fatal.append,
            lambda broker, number: self.incarnations.append((broker, number)),
        )

    def subscribe(self, applied: Any, restored: Any = None) -> None:
        self.subscribers.append((applied, restored))

    def apply(self, image: MetadataImage, delta: Delta) -> None:
        """As a follower."""
        self.notifications.append((image, delta))

    def commit(self, command: Command) -> None:
        self.index += 1
        outcome = self.machine.apply(self.index, encode_command(command))
        for applied, _ in self.subscribers:
            applied(self.index, outcome)

    def install(self, other: World) -> None:
        """A snapshot takes the place of everything."""
        self.index = other.index
        self.machine.restore(other.machine.snapshot(), other.index)
        for _, restored in self.subscribers:
            restored(other.index)


def register(broker: int, incarnation: int) -> RegisterBroker:
    nonce = bytes([incarnation]) * 16
    return RegisterBroker(broker, incarnation, nonce, {"client": BrokerEndpoint("h", 1)}, tried=[(incarnation, nonce)])


def make_tracker(incarnation: int) -> IncarnationTracker:
    return cast(IncarnationTracker, SimpleNamespace(incarnation=incarnation))


def test_a_subscriber_receives_every_later_change() -> None:
    world = World()
    world.commit(register(1, 1))
    world.watch.started()
    world.commit(CreateTopic("a", 1, 1))
    world.watch.follow(world)
    world.commit(CreateTopic("b", 2, 1))
    world.commit(CreateTopic("b", 2, 1))  # refused: nothing changed
    world.commit(DeleteTopic(2))
    assert [[p.topic.name for p in d.created] for _, d in world.notifications] == [["b", "b"], []]
    assert [p.topic.name for p in world.notifications[1][1].deleted] == ["a"]
    assert world.notifications[1][0] is world.machine.image


def test_after_a_snapshot_a_subscriber_receives_all_differences() -> None:
    world, other = World(), World()
    for one in (world, other):
        one.commit(register(1, 1))
        one.commit(CreateTopic("a", 1, 1))
    world.watch.started()
    world.watch.follow(world)
    other.commit(DeleteTopic(2))
    other.commit(CreateTopic("b", 1, 1))
    other.commit(register(2, 3))
    world.install(other)
    ((image, delta),) = world.notifications
    assert ([p.topic.name for p in delta.created], [p.topic.name for p in delta.deleted]) == (["b"], ["a"])
    assert delta.brokers == (2,)
    assert image == other.machine.image
    assert world.incarnations == [(1, 1), (2, 3)]
    world.commit(DeleteTopic(4))
    assert [p.topic.name for p in world.notifications[1][1].deleted] == ["b"]


def test_incarnations_are_reported_once_they_rise() -> None:
    world = World()
    world.commit(register(1, 1))
    world.commit(register(2, 4))
    assert world.incarnations == []
    world.watch.started()
    assert world.incarnations == [(1, 1), (2, 4)]
    world.commit(register(2, 5))
    assert world.incarnations[2:] == [(2, 5)]


def test_a_duplicate_registration_stops_the_broker() -> None:
    world = World()
    world.watch.started()
    world.commit(register(1, 1))
    world.watch.registered(make_tracker(1))
    world.commit(register(2, 9))
    assert world.fatal == []
    world.commit(register(1, 2))
    assert len(world.fatal) == 1
    assert "another process has registered as broker 1 (incarnation 2, this one is 1)" in world.fatal[0].message


def test_an_unknown_level_stops_the_node_before_subscribers_run() -> None:
    """M9."""
    world, other = World(), World()
    for one in (world, other):
        one.commit(register(1, 1))
    world.watch.started()
    world.watch.follow(world)
    other.machine.image = other.machine.image.with_feature_level(2, HIGHEST_LEVEL + 1)
    other.index = 2
    with pytest.raises(
        NodeMustEnd,
        match=rf"feature level {HIGHEST_LEVEL + 1}, but FlyQ .* supports levels up to {HIGHEST_LEVEL}: upgrade",
    ):
        world.install(other)
    assert world.notifications == []
    late = World()
    late.machine.image = other.machine.image
    with pytest.raises(NodeMustEnd):
        late.watch.started()


def test_a_listener_misses_only_the_changes_that_have_nothing_but_ignored_records() -> None:
    world, other, calls = World(), World(), []
    world.watch.started()
    world.watch.add_listener(lambda *_: calls.append(world.index), ignores=frozenset({TopicCreated}))
    world.commit(register(1, 1))
    world.commit(CreateTopic("a", 1, 1))
    assert calls == [1]
    created = world.machine.apply(3, encode_command(CreateTopic("b", 1, 1)))
    world.index = 3
    world.subscribers[0][0](3, replace(created, records=(*created.records, BackupRecorded(1))))
    for incarnation in range(1, 6):
        other.commit(register(1, incarnation))
    world.install(other)
    assert calls == [1, 3, 5]
