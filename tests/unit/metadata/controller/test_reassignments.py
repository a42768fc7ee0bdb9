"""Reassignment commands (A1 to A7)."""

import pytest

from flyq.metadata.commands.commands import PartitionTarget, ReassignPartitions
from flyq.metadata.snapshot.snapshot import decode_image, encode_image
from flyq.model.errors import FlyqError, InvalidRequest, MetadataConflict
from tests.support.metadata.cluster import MetadataCluster


@pytest.fixture
def cluster():
    made = MetadataCluster(5)
    made.create(partitions=2)
    return made


def reassign(cluster, *targets):
    entries = [PartitionTarget(cluster.state().topic_id, *entry) for entry in enumerate(targets)]
    return cluster.do(ReassignPartitions(entries, 4096, 77))["changed"]


def test_old_replicas_leave_only_when_all_new_ones_are_in_sync(cluster):
    assert reassign(cluster, [4, 5, 2]) == [True] and reassign(cluster, [4, 5, 2]) == [False]
    cluster.set_isr([1, 2, 3, 4])
    assert cluster.state().replicas == (1, 2, 3, 4, 5) and cluster.state().leader_epoch == 1
    assert decode_image(encode_image(cluster.image)) == cluster.image
    cluster.set_isr([1, 2, 3, 4, 5])
    state = cluster.state()
    assert (state.replicas, state.isr, state.leader, state.removed) == ((4, 5, 2), (4, 5, 2), 4, ((1, 2), (3, 2)))
    assert decode_image(encode_image(cluster.image)) == cluster.image


def test_min_insync_follows_each_partition_when_it_completes(cluster):
    reassign(cluster, [1])
    cluster.set_isr([1, 2, 3])
    reassign(cluster, [1, 2, 3])
    assert [cluster.image.min_insync(cluster.state(partition=p)) for p in (0, 1)] == [1, 2]
    cluster.set_isr([1, 2, 3])
    assert cluster.image.min_insync(cluster.state()) == 2 and cluster.state().removed == ()


def test_cancelling_waits_for_enough_original_replicas(cluster):
    reassign(cluster, [4, 5, 1])
    cluster.set_isr([1, 4])
    with pytest.raises(MetadataConflict, match=r"orders-0: .* brokers \[2, 3\] have caught up"):
        reassign(cluster, None)
    cluster.set_isr([1, 2, 4])
    reassign(cluster, None)
    assert (cluster.state().replicas, cluster.state().isr) == ((1, 2, 3), (1, 2))


@pytest.mark.parametrize(("bad", "text"), [([], "at least one"), ([1, 1], "twice"), ([6], "not registered")])
def test_one_invalid_target_rejects_the_command(cluster, bad, text):
    before = cluster.image
    with pytest.raises(FlyqError, match=f"orders-1: .*{text}"):
        reassign(cluster, [4], bad)
    assert cluster.image is before


def test_the_feature_level_is_required():
    old = MetadataCluster(level=1)
    old.create()
    with pytest.raises(InvalidRequest, match="upgrade all brokers"):
        reassign(old, [1])
