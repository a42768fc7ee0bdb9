"""Adding, draining and removing brokers (M10)."""

from __future__ import annotations

import pytest

from flyq.metadata.commands import commands as c
from flyq.metadata.commands.group_commands import CreateOffsetsTopic
from flyq.metadata.snapshot.snapshot import decode_image, encode_image
from flyq.model.errors import InvalidReplicationFactor, InvalidRequest, MetadataConflict, UnknownBroker
from flyq.model.limits import MAX_BROKERS
from tests.support.metadata.cluster import MetadataCluster


def cluster_of(size: int) -> MetadataCluster:
    cluster = MetadataCluster(0)
    for broker in range(1, size + 1):
        if broker > 3:
            cluster.do(c.AddBroker(broker))
        cluster.register(broker)
    return cluster


def test_adding_needs_the_level_a_free_id_and_room() -> None:
    with pytest.raises(InvalidRequest, match="upgrade all brokers"):
        MetadataCluster(level=1).do(c.AddBroker(4))
    cluster = cluster_of(MAX_BROKERS - 1)
    assert [cluster.do(c.AddBroker(99))["changed"] for _ in range(2)] == [True, False]
    for broker, reason in ((4, "already exists"), (100, f"at most {MAX_BROKERS}")):
        with pytest.raises(InvalidRequest, match=reason):
            cluster.do(c.AddBroker(broker))


def test_a_draining_broker_gets_no_replicas_even_after_a_restart() -> None:
    cluster = cluster_of(4)
    cluster.do(c.DrainBroker(4, True))
    cluster.register(4)
    cluster.do(c.AddPartitions(cluster.create(partitions=4).topic_id, 8, 4))
    assert all(4 not in cluster.state(partition=number).replicas for number in range(8))
    cluster.do(c.DrainBroker(4, False))
    cluster.do(c.CreateTopic("wide", 1, 4))
    with pytest.raises(InvalidReplicationFactor, match="'wide' has replication factor 4"):
        cluster.do(c.DrainBroker(4, True))


def test_only_a_drained_observer_is_removed_and_it_cannot_return() -> None:
    cluster = cluster_of(5)
    cluster.do(CreateOffsetsTopic(10))
    topic = cluster.create(partitions=5)
    with pytest.raises(UnknownBroker):
        cluster.do(c.DrainBroker(9, True))
    with pytest.raises(InvalidRequest, match="not draining"):
        cluster.do(c.RemoveBroker(4))
    cluster.do(c.DrainBroker(4, True))
    with pytest.raises(MetadataConflict, match="still has replicas"):
        cluster.do(c.RemoveBroker(4))
    cluster.do(c.AddPartitions(topic.topic_id, 6, 5))
    cluster.do(c.DeleteTopic(topic.topic_id))
    assert [cluster.do(c.RemoveBroker(4))["changed"] for _ in range(2)] == [True, False]
    assert {each.coordinator for each in cluster.image.groups.partitions} == {*cluster.image.brokers} == {1, 2, 3, 5}
    for attempt in (lambda: cluster.do(c.AddBroker(4)), lambda: cluster.register(4)):
        with pytest.raises(InvalidRequest, match="decommissioned") as caught:
            attempt()
        assert caught.value.details == {"decommissioned": True}
    cluster.do(c.DrainBroker(5, True))
    assert decode_image(encode_image(cluster.image)) == cluster.image
