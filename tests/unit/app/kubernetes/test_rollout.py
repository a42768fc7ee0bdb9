"""When a pod is ready, when it may stop, and which brokers a scale-down removes."""

from __future__ import annotations

import pytest

from flyq.app.kubernetes.api import Rollout
from flyq.app.kubernetes.pod import Pod, Release
from flyq.app.kubernetes.rollout import (
    DnsCache,
    all_behind,
    needs_successor,
    reason_not_ready,
    reason_to_stay,
    replicas_behind,
    surplus_brokers,
    target_voters,
    wrongly_draining,
)
from flyq.metadata.commands.commands import (
    AddBroker,
    BrokerEndpoint,
    CreateTopic,
    DemoteBroker,
    DrainBroker,
    RegisterBroker,
)
from flyq.model.feature_levels import HIGHEST_LEVEL
from tests.support.metadata.cluster import MetadataCluster

RELEASE = Release("q", "n", 3, "q-{ordinal}.test")
UPDATE = Rollout(3, "new")


def with_observers(hosts: dict[int, str]) -> MetadataCluster:
    cluster = MetadataCluster()
    for broker_id, host in hosts.items():
        cluster.do(AddBroker(broker_id))
        endpoints = {"client": BrokerEndpoint(host, 7171), "peer": BrokerEndpoint(host, 7172)}
        cluster.do(RegisterBroker(broker_id, 1, bytes(8), endpoints, level=HIGHEST_LEVEL))
    return cluster


def stays(cluster: MetadataCluster, broker_id: int, rollout: Rollout | None) -> str:
    return reason_to_stay(cluster.image, (1, 2, 3), Pod(RELEASE, broker_id - 1, revision="old"), broker_id, rollout)


def test_a_restarted_broker_is_behind_until_it_is_in_sync_whatever_the_others_do() -> None:
    cluster = MetadataCluster()
    cluster.create()
    cluster.register(3)
    assert [replicas_behind(cluster.image, broker) for broker in (1, 2, 3)] == [0, 0, 1]
    cluster.set_isr([1, 2, 3])
    cluster.fence(2)
    assert replicas_behind(cluster.image, 3) == 0


def test_a_partition_without_a_leader_does_not_keep_a_broker_unready() -> None:
    cluster = MetadataCluster()
    cluster.create(min_insync_replicas="1")
    for broker in (3, 2, 1):
        cluster.fence(broker)
    cluster.register(3)
    assert cluster.state().leader is None and replicas_behind(cluster.image, 3) == 0


def test_an_update_waits_for_the_other_voters_and_their_replicas() -> None:
    cluster = MetadataCluster()
    cluster.create()
    assert not stays(cluster, 3, UPDATE)
    cluster.fence(1)
    assert "broker 1, which is down" in stays(cluster, 3, UPDATE)
    cluster.register(1)
    assert "1 partition(s)" in stays(cluster, 3, UPDATE)
    assert not stays(cluster, 1, UPDATE)
    cluster.set_isr([1, 2, 3])
    assert not stays(cluster, 3, UPDATE)


@pytest.mark.parametrize("rollout", [Rollout(3, "old"), Rollout(3, "")])
def test_an_evicted_broker_stays_while_the_quorum_or_a_partition_needs_it(rollout: Rollout) -> None:
    cluster = MetadataCluster()
    cluster.create()
    assert not stays(cluster, 3, rollout)
    cluster.fence(1)
    assert "quorum" in stays(cluster, 3, rollout)
    cluster.register(1)
    assert "1 partition(s)" in stays(cluster, 3, rollout)
    assert not stays(cluster, 1, rollout)
    cluster.set_isr([1, 2, 3])
    assert not stays(cluster, 3, rollout)


def test_an_eviction_does_not_wait_if_writes_can_continue() -> None:
    cluster = MetadataCluster(5)
    cluster.create(min_insync_replicas="1")
    cluster.fence(1)
    pod = Pod(Release("q", "n", 5, "host"), 2, revision="old")
    assert not reason_to_stay(cluster.image, range(1, 6), pod, 3, Rollout(5, "old"))
    cluster.fence(5)
    assert "quorum" in reason_to_stay(cluster.image, range(1, 6), pod, 3, Rollout(5, "old"))


def test_every_broker_can_be_behind_at_once() -> None:
    cluster = MetadataCluster()
    cluster.create(partitions=2)
    for partition in (0, 1):
        assert not all_behind(cluster.image)
        cluster.set_isr([cluster.state(partition=partition).leader], partition=partition)
    assert all_behind(cluster.image)


def test_without_oauth_keys_only_the_controller_is_ready() -> None:
    image = MetadataCluster().image
    assert [broker for broker in (1, 2, 3) if not reason_not_ready(image, broker, 3, [], lacks_keys=True)] == [3]


def test_a_restarted_controller_is_ready_if_no_other_pod_is() -> None:
    cluster = MetadataCluster()
    cluster.create(partitions=3)
    cluster.register(3)
    assert "catching up" in reason_not_ready(cluster.image, 3, 3, [])
    for partition in range(3):
        cluster.set_isr([cluster.state(partition=partition).leader], partition=partition)
    assert [broker for broker in (1, 2, 3) if not reason_not_ready(cluster.image, broker, 3, [])] == [3]
    assert "old address" in reason_not_ready(cluster.image, 3, 3, [3])
    assert stays(cluster, 2, UPDATE)


def test_no_broker_stops_while_the_old_address_of_another_may_be_cached() -> None:
    cluster, cache = MetadataCluster(), DnsCache(Release("q", "n", 3, "host", dns_cache_seconds=30), 100)
    cluster.register(1)
    assert [cache.stale_brokers(cluster.image, now) for now in (110, 129, 130)] == [[1], [1], []]
    cluster.register(2)
    assert [cache.stale_brokers(cluster.image, now) for now in (200, 229, 230)] == [[2], [2], []]
    assert "old address of broker 2" in reason_to_stay(cluster.image, (1, 2, 3), Pod(RELEASE, 0), 1, UPDATE, [2])
    assert not reason_to_stay(cluster.image, (1, 2, 3), Pod(RELEASE, 1), 2, UPDATE, [2])


@pytest.mark.parametrize("rollout", [Rollout(0, "new"), None])
def test_stopping_the_cluster_does_not_wait(rollout: Rollout | None) -> None:
    cluster = MetadataCluster()
    cluster.fence(1)
    assert not stays(cluster, 3, rollout)


@pytest.mark.parametrize(("replicas", "surplus"), [(5, []), (4, [105]), (3, [4, 105]), (2, []), (0, [])])
def test_a_scale_down_removes_only_the_observers_of_unwanted_pods(replicas: int, surplus: list[int]) -> None:
    cluster = with_observers({4: "q-3.test", 105: "q-4.test", 9: "elsewhere.test"})
    assert surplus_brokers(cluster.image, RELEASE, Rollout(replicas, "old")) == surplus
    assert bool(stays(cluster, 4, Rollout(replicas, "old"))) == (4 in surplus)
    assert surplus_brokers(cluster.image, RELEASE, None) == []


def test_the_first_pods_get_the_votes_once_all_of_them_run() -> None:
    cluster = with_observers({101: "q-0.test", 102: "q-1.test", 203: "q-2.test", 4: "q-3.test", 5: "elsewhere"})
    for broker_id in (101, 102, 203):
        cluster.unfence(broker_id)

    def target(replicas: int, wanted: int, *voters: int) -> tuple[int, ...]:
        return target_voters(cluster.image, RELEASE, Rollout(replicas, "r", wanted), voters)

    assert target(4, 3, 101) == (101, 102, 203)
    assert target(5, 5, 101) == target(2, 3, 101) == target(1, 1, 101, 102, 203) == (101,)
    cluster.fence(102)
    assert target(3, 3, 101) == (101,) and target(3, 3, 4, 101, 102, 203) == (101, 102, 203)
    for broker_id in (4, 102, 203):
        cluster.do(DrainBroker(broker_id, True))
    assert wrongly_draining(cluster.image, RELEASE, Rollout(4, "r", 3)) == [203]


def test_a_surplus_broker_names_a_replication_factor_that_blocks_the_scale_down() -> None:
    cluster = with_observers({4: "q-3.test"})
    cluster.do(CreateTopic("t", 1, 4, {}))
    assert "down to 3 broker(s), but a partition of this broker has 4" in stays(cluster, 4, Rollout(3, "old"))


@pytest.mark.parametrize(
    ("zones", "replicas", "voters", "expected"),
    [
        ("aabc", 4, (1, 2, 3), (1, 3, 4)),
        ("aabc", 4, (1,), (1, 3, 4)),
        ("aabc", 4, (1, 2, 3, 4), (1, 3, 4)),  # an interrupted change
        ("aabc", 4, (2, 3, 4), (2, 3, 4)),  # an operator's choice
        ("aaab", 4, (1, 2, 3), (1, 2, 3)),  # no choice is safe
        ("aaabc", 5, (1, 2, 3), (1, 2, 3)),  # a restart with three pods would find no quorum
        ("aaabc", 5, (1, 4, 5), (1, 4, 5)),
        ("aaabc", 3, (1, 4, 5), (1, 2, 3)),
        ("aabbc", 5, (4,), (1, 3, 5)),  # after a recovery
        ("aabC", 4, (1, 2, 3), (1, 2, 3)),  # a capital letter is a broker that is down
        ("abCc", 4, (1, 2, 3), (1, 2, 3)),
        ("ab-c", 4, (1, 2, 3), (1, 2, 3)),  # a founder has not started yet
        ("aab ", 4, (1, 2, 3), (1, 2, 3)),
        ("aabcc", 4, (1, 3, 5), (1, 3, 4)),
        ("aabc", 3, (1, 3, 4), (1, 2, 3)),
    ],
)
def test_voters_are_in_distinct_zones_and_a_valid_choice_is_kept(zones, replicas, voters, expected) -> None:
    assert target_voters(in_zones(zones).image, RELEASE, Rollout(replicas, "r", 3), voters) == expected


@pytest.mark.parametrize(
    ("zones", "replicas", "count", "voters", "expected"),
    [
        ("aabc", 2, 3, (1, 3, 4), (1, 2, 3)),
        ("aabc", 2, 3, (1, 2, 3, 4), (1, 2, 3)),  # half-way
        ("aabc", 2, 3, (1, 2, 3), (1, 2, 3)),
        ("abac", 2, 3, (1, 2, 4), (1, 2, 4)),
        ("aaBc", 2, 3, (1, 3, 4), (1, 2, 4)),
        ("aAbc", 2, 3, (1, 3, 4), (1, 3, 4)),  # the remaining pods cannot form a majority
        ("aabc", 1, 3, (1, 3, 4), (1, 3, 4)),
        ("aabc", 0, 3, (1, 3, 4), (1, 3, 4)),
        ("aaab-c", 3, 5, (1, 2, 4, 5, 6), (1, 2, 3, 4, 5)),
        ("aaab-c", 4, 5, (1, 2, 4, 5, 6), (1, 2, 4, 5, 6)),
    ],
)
def test_fewer_pods_than_voters_get_a_majority_before_the_others_stop(zones, replicas, count, voters, expected) -> None:
    image, rollout, last = in_zones(zones).image, Rollout(replicas, "r", count), len(zones)
    assert target_voters(image, RELEASE, rollout, voters) == expected
    assert bool(reason_to_stay(image, voters, Pod(RELEASE, last - 1), last, rollout)) == (voters != expected)
    assert surplus_brokers(image, RELEASE, rollout) == []


def in_zones(zones: str) -> MetadataCluster:
    cluster = MetadataCluster(0)
    for ordinal, zone in enumerate(zones):
        if zone == "-":
            continue
        endpoints = {"peer": BrokerEndpoint(RELEASE.host_of(ordinal), 7172)}
        cluster.do(
            RegisterBroker(ordinal + 1, 1, bytes(8), endpoints, zone.strip().lower() or None, level=HIGHEST_LEVEL)
        )
        if zone.isupper():
            cluster.fence(ordinal + 1)
    return cluster


@pytest.mark.parametrize("rollout", [UPDATE, Rollout(3, "old")], ids=["update", "drain"])
def test_a_healthy_pod_stays_until_the_demoted_broker_is_in_sync_whose_own_pod_stops_freely(rollout: Rollout) -> None:
    cluster = MetadataCluster()
    cluster.create()
    first, second, third = cluster.state().replicas
    cluster.do(DemoteBroker(third, True))
    cluster.set_isr([first, second])
    assert f"until the demoted broker {third} is in sync" in stays(cluster, first, rollout)
    assert [needs_successor(cluster.image, RELEASE, it, rollout) for it in (first, third)] == [True, False]
    assert not stays(cluster, third, rollout)
    cluster.set_isr([first, second, third])
    assert not stays(cluster, first, rollout)


def test_a_surplus_broker_readmits_no_demoted_one() -> None:
    cluster = with_observers({4: "q-3.test"})
    cluster.do(CreateTopic("orders", 1, 3, replicas=[[4, 1, 2]]))
    cluster.set_isr([4, 1])
    assert [needs_successor(cluster.image, RELEASE, 4, Rollout(pods, "old")) for pods in (4, 3)] == [True, False]
