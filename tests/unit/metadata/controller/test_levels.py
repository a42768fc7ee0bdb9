"""The choice of the feature level, and the replay of journals from below it (M9)."""

import pytest
from msgspec.structs import replace

from flyq.metadata.commands.commands import CreateTopic, SetFeatureLevel
from flyq.metadata.commands.group_commands import JoinGroup, RemoveMember
from flyq.metadata.controller import levels
from flyq.model.feature_levels import BASE_LEVEL
from tests.support.metadata.cluster import MetadataCluster
from tests.support.metadata.groups import Cluster, G, register


@pytest.mark.parametrize(
    ("active", "supported", "expected"),
    [
        (1, [13, 13], 13),
        (12, [13, 14], 13),
        (13, [13, 14], None),
        (13, [14, 14], 14),
        (13, [15, 15], 14),
        (5, [12, 14], None),
    ],
)
def test_the_next_level(monkeypatch, active, supported, expected):
    monkeypatch.setattr(levels, "HIGHEST_LEVEL", 14)
    cluster = MetadataCluster(0, level=active)
    for broker, level in enumerate(supported, 1):
        cluster.register(broker, level=level)
    assert levels.next_level(cluster.image) == expected


def raise_level(cluster):
    for broker in cluster.image.brokers:
        cluster.ok(replace(register(broker, 2), level=BASE_LEVEL, tried=[(1, bytes([broker]) * 8)]))
    cluster.ok(SetFeatureLevel(BASE_LEVEL))


def test_a_topic_that_an_old_journal_refused_is_not_created():
    cluster, command = Cluster(), CreateTopic("__private", 1, 1)
    assert not cluster.do(command).ok
    raise_level(cluster)
    assert cluster.image.topic("__private") is None
    cluster.ok(command)


def test_a_group_that_an_old_journal_deleted_is_not_revived():
    def join_and_leave():
        epoch = cluster.groups.partition_of(G).leader_epoch
        cluster.ok(JoinGroup(epoch, G, b"m1", ["t"], 1000, 45_000))
        cluster.ok(RemoveMember(epoch, G, b"m1", 1000))

    cluster = Cluster()
    join_and_leave()
    raise_level(cluster)
    assert cluster.groups.group(G) is None
    join_and_leave()
    assert cluster.groups.group(G) is not None
