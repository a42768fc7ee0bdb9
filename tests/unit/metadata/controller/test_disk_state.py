"""Brokers with a full or stalled disk keep only the roles that no other broker can take (M12)."""

from __future__ import annotations

import pytest

from flyq.metadata.commands import commands as c
from flyq.metadata.commands.group_commands import CreateOffsetsTopic
from flyq.metadata.snapshot.snapshot import decode_image, encode_image
from flyq.model import cbor
from flyq.model.errors import InvalidRequest, MetadataConflict
from flyq.replica.liveness.preferred import can_elect_preferred
from tests.support.metadata.cluster import MetadataCluster


@pytest.fixture
def cluster():
    cluster = MetadataCluster.at_level(6)
    cluster.create(partitions=6)
    cluster.do(CreateOffsetsTopic(6))
    return cluster


def leaders(cluster, name="orders"):
    return {state.leader for state in cluster.image.topic(name).partitions}


def coordinators(cluster):
    return {partition.coordinator for partition in cluster.image.groups.partitions}


@pytest.mark.parametrize("state", [{"full": True}, {"stalled": True}])
def test_an_impaired_broker_loses_its_partitions_and_groups(cluster, state):
    before = cluster.state()
    cluster.set_disk_state(before.leader, **state)
    assert leaders(cluster) == coordinators(cluster) == {1, 2, 3} - {before.leader}
    assert cluster.state().leader_epoch == before.leader_epoch + 1
    assert not cluster.image.fenced


def test_an_impaired_broker_keeps_roles_that_no_other_can_take(cluster):
    cluster.do(c.CreateTopic("sole", 3, 1))
    for broker in (1, 2, 3):
        cluster.set_disk_state(broker, full=True)
    assert leaders(cluster) == coordinators(cluster) == {3}
    assert leaders(cluster, "sole") == {1, 2, 3}
    cluster.fence(3)
    assert None not in leaders(cluster) | coordinators(cluster)
    cluster.set_disk_state(2)
    assert leaders(cluster) == coordinators(cluster) == {2}


def test_an_impaired_leader_hands_over_when_another_replica_joins_the_isr(cluster):
    first, second, _ = cluster.state().replicas
    cluster.set_isr([first])
    cluster.set_disk_state(first, stalled=True)
    assert cluster.state().leader == first
    cluster.set_isr([first, second])
    assert cluster.state().leader == second


def test_an_impaired_broker_is_elected_last(cluster):
    first, second, third = cluster.state().replicas
    cluster.set_disk_state(second, full=True)
    cluster.fence(first)
    assert cluster.state().leader == third
    cluster.create("new", partitions=6)
    assert leaders(cluster, "new") == {third}


def test_preferred_elections_wait_for_its_recovery(cluster):
    first = cluster.state().leader
    cluster.set_disk_state(first, full=True)
    state = cluster.state()
    election = c.ElectPreferred([c.PartitionAtEpoch(state.topic_id, 0, state.leader_epoch)])
    assert not can_elect_preferred(cluster.image, state)
    assert cluster.do(election)["changed"] == [False]
    cluster.set_disk_state(first)
    assert can_elect_preferred(cluster.image, cluster.state())
    assert cluster.do(election)["changed"] == [True]


def test_a_report_belongs_to_one_incarnation(cluster):
    cluster.set_disk_state(1, full=True)
    assert cluster.do(c.SetDiskState(1, 1, True, False)) == {"changed": False}
    cluster.register(1, level=6)
    assert not cluster.image.impaired
    with pytest.raises(MetadataConflict):
        cluster.do(c.SetDiskState(1, 1, True, False))


def test_disk_state_needs_the_feature_level():
    cluster = MetadataCluster.at_level(5)
    with pytest.raises(InvalidRequest, match="level 6"):
        cluster.set_disk_state(1, full=True)
    assert cbor.decode(encode_image(cluster.image))[0] == 5


def test_snapshots_keep_the_disk_state(cluster):
    cluster.set_disk_state(1, full=True)
    cluster.set_disk_state(2, stalled=True)
    data = encode_image(cluster.image)
    assert cbor.decode(data)[0] == 6
    assert decode_image(data) == cluster.image
