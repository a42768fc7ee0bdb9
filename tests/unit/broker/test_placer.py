"""New partitions avoid fenced and impaired brokers (M7)."""

from collections import Counter
from contextlib import ExitStack

import pytest
from msgspec import UNSET

from flyq.broker.services.admin.placer import Placer
from flyq.metadata.commands import commands as c
from flyq.metadata.controller.controller import handle
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.replay import replay_all

DOWN, FULL = c.FenceBroker(2, 1), c.SetDiskState(2, 1, True, False)


def apply(image, *commands):
    for command in commands:
        records, reply = handle(image, image.index + 1, command)
        reply.unwrap()
        image = replay_all(image, image.index + 1, records)
    return image


def cluster(*commands):
    brokers = [c.RegisterBroker(n, 1, b"n" * 8, {}, level=13) for n in (1, 2, 3)]
    return apply(MetadataImage("c"), *brokers, c.SetFeatureLevel(13), *commands)


def replicas(image, *commands):
    placer = Placer(lambda: image)
    with ExitStack() as stack:
        return [stack.enter_context(placer.placed(command)).replicas for command in commands]


@pytest.mark.parametrize("fault", [DOWN, FULL])
def test_an_unusable_broker_is_only_a_required_follower(fault):
    image = cluster(c.CreateTopic("old", 1, 2), fault)
    two, three = replicas(image, c.CreateTopic("a", 6, 2), c.CreateTopic("b", 6, 3))
    assert Counter(map(tuple, two)) == {(1, 3): 3, (3, 1): 3}
    assert Counter(map(tuple, three)) == {(1, 3, 2): 3, (3, 1, 2): 3}
    assert replicas(image, c.AddPartitions(image.topic("old").topic_id, 3, 1)) == [[[3, 1], [1, 3]]]


def test_concurrent_topics_start_on_different_brokers():
    assert replicas(cluster(DOWN), *(c.CreateTopic(name, 1, 1) for name in "abc")) == [[[1]], [[3]], [[1]]]


def test_healthy_brokers_get_the_default_placement():
    assert replicas(cluster(), c.CreateTopic("t", 3, 1)) == [UNSET]


@pytest.mark.parametrize(
    ("fault", "min_insync", "used"), [(DOWN, "1", True), (DOWN, "2", True), (DOWN, "3", False), (FULL, "2", False)]
)
def test_a_stopped_broker_keeps_its_rack_in_use_if_writes_are_possible(fault, min_insync, used):
    brokers = [c.RegisterBroker(n, 1, b"n" * 8, {}, rack, level=13) for n, rack in enumerate("abca", 1)]
    configs = {"min.insync.replicas": min_insync}
    image = apply(MetadataImage("c"), *brokers, c.SetFeatureLevel(13), c.CreateTopic("old", 1, 3, configs), fault)
    for placed in replicas(
        image, c.CreateTopic("t", 6, 3, configs), c.AddPartitions(image.topic("old").topic_id, 7, 1)
    ):
        assert all((2 in ids) == used and 3 in ids and ids[0] != 2 for ids in placed)


def test_an_invalid_setting_is_left_to_the_controller():
    assert replicas(cluster(DOWN), c.CreateTopic("t", 1, 2, {"min.insync.replicas": "x"})) == [UNSET]


def in_racks(racks, *commands):
    brokers = [c.RegisterBroker(n, 1, b"n" * 8, {}, rack, level=13) for n, rack in enumerate(racks, 1)]
    added = [command for broker in brokers[3:] for command in (c.AddBroker(broker.broker_id), broker)]
    return apply(MetadataImage("c"), *brokers[:3], c.SetFeatureLevel(13), *added, *commands)


@pytest.mark.parametrize("faults", [(), (DOWN,)])
@pytest.mark.parametrize(("racks", "factor"), [("ababa", 4), ("aaabbb", 4), ("aaaabb", 4), ("abcabcaa", 6)])
def test_every_rack_gets_two_replicas(racks, factor, faults):
    image = in_racks(racks, *faults)
    with Placer(lambda: image).placed(c.CreateTopic("t", 30, factor)) as command:
        image = apply(image, command)
    with Placer(lambda: image).placed(c.AddPartitions(image.topic("t").topic_id, 60, 30)) as command:
        image = apply(image, command)
    for partition in image.topic("t").partitions:
        assert Counter(racks[broker - 1] for broker in partition.replicas) == dict.fromkeys(racks, 2)


def test_stored_commands_and_even_defaults_keep_their_placement():
    stored = in_racks("ababa", c.CreateTopic("t", 3, 4)).topic("t")
    assert [partition.replicas for partition in stored.partitions] == [(1, 2, 3, 4), (2, 3, 4, 5), (3, 4, 5, 1)]
    for racks, factor in ("ababa", 3), ("aaaab", 4), ("aaaaa", 4):
        assert replicas(in_racks(racks), c.CreateTopic("t", 20, factor)) == [UNSET]
