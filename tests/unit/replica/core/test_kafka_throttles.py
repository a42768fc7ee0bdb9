"""Kafka's replication throttles, from the metadata command to the rate of a leader's pushes (A8)."""

import pytest

from flyq.metadata.commands import commands as c
from flyq.metadata.image.image import Reassignment
from flyq.metadata.image.throttles import Rates, throttled_replicas
from flyq.metadata.snapshot.snapshot import decode_image, encode_image
from flyq.model.errors import InvalidConfig, InvalidRequest, UnknownBroker
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.model.ids import PartitionId
from flyq.model.settings.broker_config import (
    ALL_BROKERS,
    FOLLOWER_RATE,
    FOLLOWER_REPLICAS,
    LEADER_RATE,
    LEADER_REPLICAS,
)
from tests.support.metadata.cluster import MetadataCluster
from tests.support.replica.copying import add_replica, copied_bytes, leader
from tests.support.replica.replicas import TP


def moving(replicas, configs, targets, brokers=3):
    """A cluster with one topic that is being reassigned, and its partitions."""
    cluster = MetadataCluster.at_level(HIGHEST_LEVEL, brokers)
    topic_id = cluster.do(c.CreateTopic("t", len(replicas), 1, configs, replicas=replicas))["topic_id"]
    cluster.do(c.ReassignPartitions([c.PartitionTarget(topic_id, *target) for target in enumerate(targets)]))
    return cluster, [PartitionId(topic_id, number) for number in range(len(replicas))]


def test_rates_apply_to_listed_replicas_and_leaders_share_that_of_a_follower():
    lists = {LEADER_REPLICAS: "0:1, 2:2", FOLLOWER_REPLICAS: "0:3,1:3"}
    cluster, ids = moving([[1], [2], [1]], lists, [[3], [3], [3]])
    assert throttled_replicas(cluster.image, 1) == {}
    cluster.do(c.AlterBrokerConfigs(ALL_BROKERS, {LEADER_RATE: "700", FOLLOWER_RATE: "1"}))
    cluster.do(c.AlterBrokerConfigs(3, {FOLLOWER_RATE: "1000"}))
    assert throttled_replicas(cluster.image, 1) == {(ids[0], 3): Rates(700, 500)}
    assert throttled_replicas(cluster.image, 2) == {(ids[1], 3): Rates(None, 500)}
    cluster.do(c.ReassignPartitions([c.PartitionTarget(*ids[1], None)]))
    cluster.register(3)
    assert throttled_replicas(cluster.image, 1) == {(ids[0], 3): Rates(700, 1000)}
    assert decode_image(encode_image(cluster.image)) == cluster.image
    cluster.do(c.AlterBrokerConfigs(3, remove=[FOLLOWER_RATE]))
    assert list(cluster.image.broker_configs) == [ALL_BROKERS]


def test_invalid_settings_are_refused():
    with pytest.raises(InvalidRequest, match="feature level 6"):
        MetadataCluster.at_level(5).do(c.AlterBrokerConfigs(1, {LEADER_RATE: "1"}))
    cluster = MetadataCluster()
    with pytest.raises(UnknownBroker):
        cluster.do(c.AlterBrokerConfigs(9, {LEADER_RATE: "1"}))
    texts = "", "-1", "1M", "١", "5\x1c", str(2**63)
    for configs in ({"retention.ms": "1"}, *({LEADER_RATE: text} for text in texts)):
        with pytest.raises(InvalidConfig):
            cluster.do(c.AlterBrokerConfigs(1, configs))


@pytest.mark.parametrize(
    ("leader_rate", "follower_rate", "own_rate"), [(10_000, 50_000, 0), (50_000, 10_000, 0), (1, 1, 10_000)]
)
def test_the_lowest_rate_limits_pushes_unless_the_reassignment_has_its_own(leader_rate, follower_rate, own_rate):
    bench = leader()
    cluster, ids = moving([[1]], {LEADER_REPLICAS: "*", FOLLOWER_REPLICAS: "*"}, [[1, 2]], brokers=2)
    assert ids == [TP]

    def set_rates(leader, follower):
        cluster.do(c.AlterBrokerConfigs(ALL_BROKERS, {LEADER_RATE: str(leader), FOLLOWER_RATE: str(follower)}))
        assert bench.shared.new_replica_tracker.update(cluster.image, 1)

    set_rates(0, 0)
    progress = add_replica(bench)
    assert copied_bytes(bench, progress, 1) == 0
    set_rates(leader_rate, follower_rate)
    bench.apply_state(reassignment=Reassignment((1,), (1, 2), own_rate))
    assert copied_bytes(bench, progress, 5) == pytest.approx(50_000, abs=5_000)
