"""The metrics that `flyq exporter` derives from the cluster's state."""

from __future__ import annotations

import pytest

from flyq.cli.exporter.metrics import ALL, SECTIONS, snapshots
from flyq.cli.state.sample import Sample
from flyq.cli.state.snapshot import ClusterSnapshot, compile_name_filter
from flyq.model.errors import UsageError
from flyq.model.messages.cluster import (
    BrokerDescription,
    DescribeClusterResponse,
    PartitionDescription,
    Problem,
)
from flyq.model.messages.core import LogInfo
from flyq.model.messages.offset import GroupListing
from flyq.model.reports.lag_rows import PartitionLag
from flyq.version import __version__


def state(partition: int, leader: int | None, isr: list[int]) -> PartitionDescription:
    problems = [] if len(isr) == 3 else [Problem("under-replicated", "broker 2"), Problem("under-replicated", "3")]
    return PartitionDescription("t", 1, partition, leader, 1, 1, [1, 2, 3], isr, problems=problems)


def make_snapshot(*positions: PartitionLag) -> ClusterSnapshot:
    """Broker 2 is fenced, 3 does not respond, 4 never registered. Partition 1 has no leader."""
    brokers = [BrokerDescription(n, "h", 7171, fenced=n == 2) for n in (1, 2, 3)] + [BrokerDescription(4, "", 0)]
    cluster = DescribeClusterResponse("c", 1, 1, brokers, 1, 1, 2, leaderless=1, under_min_isr=1, under_replicated=2)
    states = [state(0, 2, [1, 2, 3]), state(1, None, [])]
    logs = {(1, 0): LogInfo(1, 0, log_start_offset=5, high_watermark=50, log_end_offset=51)}
    listings = [GroupListing(b"g\xff", "stable", 2, 2)]
    sample = Sample(0.0, 1_000, cluster, states, logs, {1: []}, {3: "it is silent"}, listings, {}, [])
    return ClusterSnapshot(sample, states, list(positions), {"partitions": 0})


def series(seen: ClusterSnapshot | None) -> dict[str, dict[tuple[str, ...], float]]:
    reported = snapshots(seen, 0.5)
    assert len({one.name for one in reported}) == len(reported), "a name may stand on a page once"
    assert all((one.kind, one.labels) == (ALL[one.name].kind, ALL[one.name].labels) for one in reported)
    return {one.name: dict(one.samples) for one in reported}


def test_brokers() -> None:
    found = series(make_snapshot())
    assert found["flyq_broker_up"] == {("1",): 1, ("2",): 0, ("3",): 0, ("4",): 0}
    assert found["flyq_cluster_brokers"] == found["kafka_brokers"] == {(): 2}
    assert found["flyq_cluster_brokers_configured"] == {(): 4}
    assert found["kafka_broker_info"] == {("1", "h:7171"): 1, ("3", "h:7171"): 1}
    assert found["flyq_exporter_complete"] == {(): 0}


def test_partitions() -> None:
    found = series(make_snapshot())
    assert found["flyq_partition_log_end_offset"] == {("t", "0"): 51}
    assert found["kafka_topic_partition_current_offset"] == {("t", "0"): 50}
    assert found["kafka_topic_partition_oldest_offset"] == {("t", "0"): 5}
    assert found["kafka_topic_partition_leader"] == {("t", "0"): 2}
    assert found["kafka_topic_partition_leader_is_preferred"] == {("t", "0"): 0, ("t", "1"): 0}
    assert found["kafka_topic_partition_under_replicated_partition"] == {("t", "0"): 0, ("t", "1"): 1}
    assert found["flyq_partition_problem"] == {("t", "1", "under-replicated"): 1}
    assert found["flyq_partitions_leaderless"] == {(): 1}


def test_groups() -> None:
    group = b"g\xff"
    known, unknown = PartitionLag(group, "t", 0, 40, 10, 2.5), PartitionLag(group, "t", 1, 7, None, None)
    found = series(make_snapshot(known, unknown))
    assert found["flyq_consumer_group_lag"] == {(r"g\xff", "t", "0"): 10}
    assert found["flyq_consumer_group_lag_seconds"] == {(r"g\xff", "t", "0"): 2.5}
    assert found["flyq_consumer_group_members"] == found["kafka_consumergroup_members"] == {(r"g\xff",): 2}
    assert found["kafka_consumergroup_current_offset_sum"] == {(r"g\xff", "t"): 47}
    assert found["kafka_consumergroup_lag_sum"] == {}, "a sum with a part that is not known is not known"
    assert series(make_snapshot(known))["kafka_consumergroup_lag_sum"] == {(r"g\xff", "t"): 10}


def test_every_metric_is_described() -> None:
    own = {metric.name for metrics in SECTIONS.values() for metric in metrics}
    assert own <= set(series(make_snapshot()))


def test_no_broker_responds() -> None:
    assert series(None) == {
        "flyq_up": {(): 0}, "flyq_exporter_look_duration_seconds": {(): 0.5}, "flyq_build_info": {(__version__,): 1},
    }  # fmt: skip


def test_name_filters() -> None:
    some = compile_name_filter("orders.*", "orders-old", ".*", r"g\\xff")
    assert some.select_topics(("orders", "orders-old", "my-orders")) == {"orders"}
    assert some.select_groups((b"g", b"g\xff")) == {b"g"}
    assert compile_name_filter("(a+)+b", "", "", "").select_topics(("a" * 200, "ab")) == {"ab"}
    with pytest.raises(UsageError, match="not a regular expression"):
        compile_name_filter("(", "", "", "")
