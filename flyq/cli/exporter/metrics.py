"""Define the exporter's metrics and compute them from one poll of the cluster, without I/O.

The `kafka_*` metrics use the names of kafka_exporter, a widely used Prometheus exporter for Kafka.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from flyq.cli.state.snapshot import ClusterSnapshot
from flyq.model.messages.cluster import PartitionDescription
from flyq.model.names import group_text
from flyq.model.reports.group_lag import JOB_STATES
from flyq.model.reports.lag_rows import LagTotal, PartitionLag
from flyq.telemetry.catalogue import GAUGE, METRICS, Metric
from flyq.telemetry.metrics import Snapshot, gauge_snapshot
from flyq.version import __version__

_PARTITION = ("topic", "partition")
_GROUP = ("consumergroup",)
_GROUP_TOPIC = (*_GROUP, "topic")
_GROUP_PARTITION = (*_GROUP, *_PARTITION)

# The arguments of `Metric` are the name, type, description, labels and the value to alert on.
SECTIONS: dict[str, tuple[Metric, ...]] = {
    "Exporter metrics": (
        Metric(
            "flyq_up",
            GAUGE,
            "1 if a broker responded to the last poll; if 0, all other cluster metrics are absent",
            (),
            "0",
        ),
        Metric("flyq_broker_up", GAUGE, "1 if the broker responds to the exporter and is not fenced", ("broker",), "0"),
        Metric(
            "flyq_partition_problem",
            GAUGE,
            "1 for each partition problem; `kind` is its entry in `runbook.md`",
            (*_PARTITION, "kind"),
            "any",
        ),
        Metric(
            "flyq_consumer_group_committed_offset",
            GAUGE,
            "Committed offset: the next record that the group will consume",
            ("group", *_PARTITION),
            "constant while there is lag",
        ),
        Metric("flyq_exporter_complete", GAUGE, "0 if the last poll is missing a broker or the groups"),
        Metric(
            "flyq_exporter_left_out",
            GAUGE,
            "Partitions, groups and committed offsets omitted because of the limits (20,000, 1,000 and 20,000)",
            ("what",),
            "above 0: filter with `--topics` and `--groups`",
        ),
        Metric("flyq_exporter_look_duration_seconds", GAUGE, "Duration of the last poll", (), "near `--interval`"),
    ),
    "kafka_exporter metrics": (
        Metric("kafka_brokers", GAUGE, "Live brokers"),
        Metric("kafka_broker_info", GAUGE, "1 for each live broker", ("id", "address")),
        Metric("kafka_topic_partitions", GAUGE, "Partitions of a topic", ("topic",)),
        Metric("kafka_topic_partition_current_offset", GAUGE, "High watermark", _PARTITION),
        Metric("kafka_topic_partition_oldest_offset", GAUGE, "Log start offset", _PARTITION),
        Metric("kafka_topic_partition_leader", GAUGE, "Broker ID of the leader; absent if there is none", _PARTITION),
        Metric(
            "kafka_topic_partition_leader_is_preferred", GAUGE, "1 if the preferred replica is the leader", _PARTITION
        ),
        Metric("kafka_topic_partition_replicas", GAUGE, "Replicas", _PARTITION),
        Metric("kafka_topic_partition_in_sync_replica", GAUGE, "In-sync replicas", _PARTITION),
        Metric("kafka_topic_partition_under_replicated_partition", GAUGE, "1 if a replica is not in sync", _PARTITION),
        Metric("kafka_consumergroup_members", GAUGE, "Members of a group", _GROUP),
        Metric(
            "kafka_consumergroup_current_offset",
            GAUGE,
            "Committed offset; -1 before the first commit",
            _GROUP_PARTITION,
        ),
        Metric("kafka_consumergroup_current_offset_sum", GAUGE, "Sum of committed offsets for a topic", _GROUP_TOPIC),
        Metric("kafka_consumergroup_lag", GAUGE, "Consumer lag in records", _GROUP_PARTITION),
        Metric(
            "kafka_consumergroup_lag_sum",
            GAUGE,
            "Total consumer lag for a topic; absent if a committed offset's lag is unknown",
            _GROUP_TOPIC,
        ),
    ),
}

ALL: dict[str, Metric] = METRICS | {metric.name: metric for metrics in SECTIONS.values() for metric in metrics}
"""Exporter and broker metrics by name."""

Samples = Iterable[tuple[tuple[str, ...], float]]
NamedSamples = Iterator[tuple[str, Samples]]


def snapshots(snapshot: ClusterSnapshot | None, seconds: float) -> list[Snapshot]:
    """Return a `Snapshot` of each metric for a poll that took `seconds`. `snapshot` is None if the poll failed."""
    named_samples: list[tuple[str, Samples]] = [
        ("flyq_up", [((), int(snapshot is not None))]),
        ("flyq_exporter_look_duration_seconds", [((), seconds)]),
        ("flyq_build_info", [((__version__,), 1)]),
    ]
    if snapshot is not None:
        for section in (_cluster, _partitions, _groups, _kafka_topics, _kafka_groups):
            named_samples += section(snapshot)
    return [gauge_snapshot(name, ALL[name].meaning, samples, ALL[name].labels) for name, samples in named_samples]


def _cluster(snapshot: ClusterSnapshot) -> NamedSamples:
    cluster, unresponsive = snapshot.sample.cluster, snapshot.sample.unresponsive
    complete = not snapshot.sample.errors and not unresponsive
    yield "flyq_exporter_complete", [((), int(complete))]
    yield "flyq_exporter_left_out", [((kind,), count) for kind, count in snapshot.left_out.items()]
    live = [broker.broker_id for broker in cluster.brokers if broker.port and not broker.fenced]
    for name, number in (
        ("flyq_cluster_brokers", len(live)),
        ("flyq_cluster_brokers_configured", len(cluster.brokers)),
        ("flyq_cluster_topics", cluster.topics),
        ("flyq_cluster_partitions", cluster.partitions),
        ("flyq_partitions_leaderless", cluster.leaderless),
        ("flyq_partitions_under_replicated", cluster.under_replicated),
        ("flyq_partitions_under_min_isr", cluster.under_min_isr),
        ("kafka_brokers", len(live)),
    ):
        yield name, [((), number)]
    yield (
        "flyq_broker_up",
        [((str(b.broker_id),), int(b.broker_id in live and b.broker_id not in unresponsive)) for b in cluster.brokers],
    )
    yield (
        "kafka_broker_info",
        [((str(b.broker_id), f"{b.host}:{b.port}"), 1) for b in cluster.brokers if b.broker_id in live],
    )


def _partitions(snapshot: ClusterSnapshot) -> NamedSamples:
    logs = snapshot.sample.logs
    labeled_logs = [
        (_labels(state), logs[key]) for state in snapshot.states if (key := (state.topic_id, state.partition)) in logs
    ]
    yield "flyq_partition_log_start_offset", [(labels, log.log_start_offset) for labels, log in labeled_logs]
    yield "flyq_partition_high_watermark", [(labels, log.high_watermark) for labels, log in labeled_logs]
    yield "flyq_partition_log_end_offset", [(labels, log.log_end_offset) for labels, log in labeled_logs]
    yield "kafka_topic_partition_current_offset", [(labels, log.high_watermark) for labels, log in labeled_logs]
    yield "kafka_topic_partition_oldest_offset", [(labels, log.log_start_offset) for labels, log in labeled_logs]
    problems = {(*_labels(state), problem.kind): 1.0 for state in snapshot.states for problem in state.problems}
    yield "flyq_partition_problem", problems.items()


def _groups(snapshot: ClusterSnapshot) -> NamedSamples:
    rows = _rows(snapshot)
    yield (
        "flyq_consumer_group_committed_offset",
        [(labels, row.committed) for labels, row in rows if row.committed >= 0],
    )
    yield "flyq_consumer_group_lag", [(labels, row.lag) for labels, row in rows if row.lag is not None]
    yield "flyq_consumer_group_lag_seconds", [(labels, row.seconds) for labels, row in rows if row.seconds is not None]
    queues = [(labels, row.jobs) for labels, row in rows if row.jobs is not None]
    yield "flyq_queue_jobs", [((*at, state), getattr(jobs, state)) for at, jobs in queues for state in JOB_STATES]
    yield "flyq_queue_scheduled_jobs", [(labels, jobs.scheduled) for labels, jobs in queues]
    yield "flyq_queue_at_limit", [(labels, int(jobs.at_limit)) for labels, jobs in queues]
    listings = snapshot.sample.listings
    yield "flyq_consumer_group_members", [((group_text(group.group),), group.members) for group in listings]
    yield "flyq_consumer_group_state", [((group_text(group.group), group.state), 1) for group in listings]


def _kafka_topics(snapshot: ClusterSnapshot) -> NamedSamples:
    counts: dict[str, int] = {}
    for state in snapshot.states:
        counts[state.topic] = counts.get(state.topic, 0) + 1
    yield "kafka_topic_partitions", [((topic,), count) for topic, count in counts.items()]
    states = [(_labels(state), state) for state in snapshot.states]
    prefix = "kafka_topic_partition_"
    yield f"{prefix}leader", [(labels, state.leader) for labels, state in states if state.leader is not None]
    yield (
        f"{prefix}leader_is_preferred",
        [(labels, int(state.leader in state.replicas[:1])) for labels, state in states],
    )
    yield f"{prefix}replicas", [(labels, len(state.replicas)) for labels, state in states]
    yield f"{prefix}in_sync_replica", [(labels, len(state.isr)) for labels, state in states]
    yield f"{prefix}under_replicated_partition", [(labels, int(s.under_replicated)) for labels, s in states]


def _kafka_groups(snapshot: ClusterSnapshot) -> NamedSamples:
    # A long job holds back a queue's offset, which alerts on these metrics would take for a stuck consumer.
    rows = [(labels, row) for labels, row in _rows(snapshot) if row.jobs is None]
    by_topic: dict[tuple[str, ...], list[PartitionLag]] = {}
    for labels, row in rows:
        if row.committed >= 0 or row.lag is not None:
            by_topic.setdefault(labels[:2], []).append(row)
    group = "kafka_consumergroup_"
    yield f"{group}members", [((group_text(listing.group),), listing.members) for listing in snapshot.sample.listings]
    yield f"{group}current_offset", [(labels, row.committed) for labels, row in rows]
    yield (
        f"{group}current_offset_sum",
        [(labels, sum(max(0, row.committed) for row in positions)) for labels, positions in by_topic.items()],
    )
    yield f"{group}lag", [(labels, row.lag) for labels, row in rows if row.lag is not None]
    totals = {labels: LagTotal.of(positions).lag for labels, positions in by_topic.items()}
    yield f"{group}lag_sum", [(labels, lag) for labels, lag in totals.items() if lag is not None]


def _rows(snapshot: ClusterSnapshot) -> list[tuple[tuple[str, ...], PartitionLag]]:
    """Return each group's position in each partition, paired with its labels: group, topic and partition."""
    return [((group_text(row.group), row.topic, str(row.partition)), row) for row in snapshot.positions]


def _labels(state: PartitionDescription) -> tuple[str, ...]:
    return state.topic, str(state.partition)
