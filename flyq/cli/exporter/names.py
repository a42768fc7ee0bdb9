"""What `flyq exporter` tells beside metrics that brokers have, too: a few of its own, and those of kafka_exporter."""

from __future__ import annotations

from flyq.telemetry.catalogue import GAUGE, METRICS, Metric

_PARTITION = ("topic", "partition")
_GROUP = ("consumergroup",)
_GROUP_TOPIC = (*_GROUP, "topic")
_GROUP_PARTITION = (*_GROUP, *_PARTITION)

SECTIONS: dict[str, tuple[Metric, ...]] = {
    "Of the exporter alone": (
        Metric("flyq_up", GAUGE, "1 if a broker answered when the exporter last looked; if not, everything else about "
               "the cluster is missing", (), "0"),
        Metric("flyq_broker_up", GAUGE, "1 if the broker answers the exporter and takes part in its cluster",
               ("broker",), "0"),
        Metric("flyq_partition_problem", GAUGE, "1 for each thing that is wrong with a partition; `kind` is its entry "
               "in `runbook.md`", (*_PARTITION, "kind"), "any"),
        Metric("flyq_consumer_group_committed_offset", GAUGE, "Offset of the next record that a group is to read",
               ("group", *_PARTITION), "stands still while there is lag"),
        Metric("flyq_exporter_complete", GAUGE, "0 if a broker, or the groups, are missing from the last look"),
        Metric("flyq_exporter_left_out", GAUGE, "Partitions, groups and committed offsets that are not told because "
               "there are too many (20,000, 1,000 and 20,000 are told)", ("what",), "above 0: choose with `--topics` "
               "and `--groups`"),
        Metric("flyq_exporter_look_duration_seconds", GAUGE, "How long the last look took", (), "near `--interval`"),
    ),
    "Names of kafka_exporter": (
        Metric("kafka_brokers", GAUGE, "Brokers that take part"),
        Metric("kafka_broker_info", GAUGE, "1 for each of them", ("id", "address")),
        Metric("kafka_topic_partitions", GAUGE, "Partitions of a topic", ("topic",)),
        Metric("kafka_topic_partition_current_offset", GAUGE, "End of a partition (its high watermark)", _PARTITION),
        Metric("kafka_topic_partition_oldest_offset", GAUGE, "Start of a partition", _PARTITION),
        Metric("kafka_topic_partition_leader", GAUGE, "Id of the broker that leads; none while nobody does",
               _PARTITION),
        Metric("kafka_topic_partition_leader_is_preferred", GAUGE, "1 if that is the first replica", _PARTITION),
        Metric("kafka_topic_partition_replicas", GAUGE, "Replicas", _PARTITION),
        Metric("kafka_topic_partition_in_sync_replica", GAUGE, "Replicas in sync", _PARTITION),
        Metric("kafka_topic_partition_under_replicated_partition", GAUGE, "1 if a replica is not in sync", _PARTITION),
        Metric("kafka_consumergroup_members", GAUGE, "Members of a group", _GROUP),
        Metric("kafka_consumergroup_current_offset", GAUGE, "Committed offset", _GROUP_PARTITION),
        Metric("kafka_consumergroup_current_offset_sum", GAUGE, "The same for a whole topic", _GROUP_TOPIC),
        Metric("kafka_consumergroup_lag", GAUGE, "Records that are not committed", _GROUP_PARTITION),
        Metric("kafka_consumergroup_lag_sum", GAUGE, "The same for a whole topic; none while a part is not known",
               _GROUP_TOPIC),
    ),
}  # fmt: skip

ALL: dict[str, Metric] = METRICS | {metric.name: metric for metrics in SECTIONS.values() for metric in metrics}
"""By name, with those that brokers have."""
