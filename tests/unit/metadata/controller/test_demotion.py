"""A demoted broker keeps only the roles that no healthy broker can take (M21)."""

from __future__ import annotations

import pytest

from flyq.app.kubernetes.rollout import _update_blocker, reason_not_ready
from flyq.metadata.commands import commands as c
from flyq.metadata.commands.group_commands import CreateOffsetsTopic
from flyq.metadata.snapshot.snapshot import decode_image, encode_image
from flyq.model.errors import InvalidRequest, MetadataConflict, UnknownBroker
from flyq.replica.liveness.preferred import can_elect_preferred
from tests.support.metadata.cluster import MetadataCluster


@pytest.fixture
def cluster():
    cluster = MetadataCluster.at_level(13)
    cluster.create(partitions=6)
    cluster.do(CreateOffsetsTopic(6))
    return cluster


def with_roles(cluster):
    leaders = {state.leader for topic in cluster.image.topics_by_id.values() for state in topic.partitions}
    return leaders | {partition.coordinator for partition in cluster.image.groups.partitions}


def mark(cluster, broker, cause="disk"):
    return cluster.do(c.MarkSlow(broker, cluster.image.brokers[broker].incarnation, cause))


def demote(cluster, broker, demoted=True):
    return cluster.do(c.DemoteBroker(broker, demoted))


@pytest.mark.parametrize("act", [mark, demote])
def test_roles_move_and_replicas_stay(cluster, act):
    before = cluster.state()
    act(cluster, before.leader)
    cluster.create("new", partitions=3)
    state = cluster.state()
    cluster.do(c.ElectPreferred([c.PartitionAtEpoch(*state.id, state.leader_epoch)]))
    assert with_roles(cluster) == {1, 2, 3} - {before.leader}
    assert (state.replicas, state.isr) == (before.replicas, before.isr)
    assert not can_elect_preferred(cluster.image, state)
    assert decode_image(encode_image(cluster.image)) == cluster.image
    demote(cluster, before.leader, False)
    assert can_elect_preferred(cluster.image, state)


def test_a_demoted_broker_is_preferred_to_an_impaired_one(cluster):
    demote(cluster, 1)
    cluster.fence(2)
    cluster.set_disk_state(3, stalled=True)
    assert with_roles(cluster) == {1}
    cluster.set_disk_state(3)
    assert with_roles(cluster) == {3}


def test_only_an_operator_ends_an_operators_demotion(cluster):
    mark(cluster, 1)
    cluster.register(1, level=13)
    assert not cluster.image.demoted
    mark(cluster, 1)
    assert demote(cluster, 1)["changed"] and not demote(cluster, 1)["changed"]
    mark(cluster, 1, "")
    cluster.register(1, level=13)
    assert cluster.image.brokers[1].demoted_by == "operator"


@pytest.mark.parametrize("fault", [mark, demote, MetadataCluster.fence, lambda it, b: it.set_disk_state(b, full=True)])
def test_a_mark_needs_all_other_brokers_to_be_healthy(cluster, fault):
    fault(cluster, 2)
    with pytest.raises(MetadataConflict):
        mark(cluster, 1)


def test_refusals(cluster):
    with pytest.raises(UnknownBroker, match="known brokers: 1, 2, 3"):
        demote(cluster, 4)
    with pytest.raises(MetadataConflict, match="incarnation"):
        cluster.do(c.MarkSlow(1, 99, "cpu"))
    demote(cluster, 1)
    demote(cluster, 2)
    with pytest.raises(InvalidRequest, match="at least one broker"):
        demote(cluster, 3)
    for act in (mark, demote):
        with pytest.raises(InvalidRequest, match="level 13"):
            act(MetadataCluster.at_level(12), 1)


def test_a_demoted_pod_is_ready_and_an_update_waits_for_it_only_where_writes_need_it(cluster):
    first, second, third = cluster.state().replicas
    cluster.set_isr([first, second])
    assert reason_not_ready(cluster.image, third, first, ()) and _update_blocker(cluster.image, (), first)
    demote(cluster, third)
    assert not reason_not_ready(cluster.image, third, first, ()) and not _update_blocker(cluster.image, (), first)
    cluster.fence(third)
    assert _update_blocker(cluster.image, (), first)


@pytest.mark.parametrize(("factor", "min_insync"), [(2, 1), (3, 3)])
def test_a_kubernetes_update_waits_for_a_demoted_broker_that_a_partition_needs(cluster, factor, min_insync):
    cluster.do(c.CreateTopic("needs", 1, factor, {"min.insync.replicas": str(min_insync)}))
    *others, last = cluster.state("needs").replicas
    demote(cluster, last)
    cluster.set_isr(others, "needs")
    assert reason_not_ready(cluster.image, last, others[0], ()) == "1 replica(s) are catching up"
    assert "1 partition(s)" in _update_blocker(cluster.image, (), others[0])
