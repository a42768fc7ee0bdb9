"""Every metric of a broker: name, type, labels and meaning; `docs/reference/metrics.md` is written from it.

Names follow Prometheus: base units, `_total` for what only grows, `_seconds`, `_bytes`, `_ratio`, `_info`. Names and
labels are promises: dashboards and alerts of other people are built on them.
"""

from __future__ import annotations

from typing import NamedTuple

COUNTER, GAUGE, HISTOGRAM = "counter", "gauge", "histogram"


class Metric(NamedTuple):
    """`watch`: what is worth looking at, for people."""

    name: str
    kind: str
    meaning: str
    labels: tuple[str, ...] = ()
    watch: str = ""

    @property
    def unit(self) -> str:
        """By the name's ending; empty = a number of things."""
        base = self.name.removesuffix("_total")
        return next((unit for unit in ("seconds", "bytes", "ratio") if base.endswith("_" + unit)), "")

    @property
    def is_level(self) -> bool:
        """Does the largest of several partitions tell something of them together? Otherwise their sum does."""
        return self.unit in ("seconds", "ratio") or self.name.endswith("_density")


_REQUEST = ("api", "error")
_TOPIC = ("topic",)
_PARTITION = ("topic", "partition")
_FOLLOWER = (*_PARTITION, "follower")
_INDEX = (*_PARTITION, "index")
_GROUP = ("group",)
_GROUP_PARTITION = ("group", "topic", "partition")

SECTIONS: dict[str, tuple[Metric, ...]] = {
    "Requests": (
        Metric("flyq_requests_total", COUNTER, "Requests answered; error 0 = none, else the code of `protocol.md`",
               _REQUEST, "share of errors above 1 %"),
        Metric("flyq_request_item_errors_total", COUNTER, "Errors of single partitions or topics inside answers",
               _REQUEST, "codes 51 (disk full), 56 (overloaded), 91 (too few replicas in sync)"),
        Metric("flyq_request_duration_seconds", HISTOGRAM, "Time of requests, and of their stages, of which a sample "
               "is measured", ("api", "stage"), "p99 of produce above 0.1; then the stage that takes the time"),
        Metric("flyq_forwarded_requests_total", COUNTER, "Calls to leaders elsewhere for clients of this broker",
               _REQUEST, "many: clients that do not go to leaders themselves"),
        Metric("flyq_topic_received_bytes_total", COUNTER, "Bytes of batches produced", _TOPIC, "none for 10 minutes"),
        Metric("flyq_topic_received_records_total", COUNTER, "Records produced", _TOPIC),
        Metric("flyq_topic_sent_bytes_total", COUNTER, "Bytes of batches fetched", _TOPIC),
    ),
    "Connections and limits": (
        Metric("flyq_connections", GAUGE, "Open connections: `client` (frame protocol), `http`, `broker` (links to the "
               "other brokers)", ("kind",), "`client` near `limits.max_connections`"),
        Metric("flyq_limit_refusals_total", COUNTER, "What was refused because a limit was reached: `connections`, "
               "`busy` (memory, commands, look-ups), `disk` (full), `partition-queue`, `record-size`, `producers`, "
               "`group-members`", ("limit",), "any lasting increase"),
        Metric("flyq_request_memory_bytes", GAUGE, "Bytes of requests under way", (),
               "near `limits.connection_byte_budget`"),
        Metric("flyq_request_memory_waits_total", COUNTER, "Requests that had to wait for memory"),
        Metric("flyq_quota_throttle_seconds_total", COUNTER, "Time for which clients were kept waiting because they "
               "had used up what they may take: `memory` (all together, `limits.connection_byte_budget`), or a limit "
               "of their quota", ("limit",), "more than 0.1 a second for `memory`"),
        Metric("flyq_unsent_answer_bytes", GAUGE, "Bytes of answers that clients have not taken yet", (),
               "clients that do not read"),
        Metric("flyq_tls_handshakes_total", COUNTER, "TLS connections of clients: `done`, `failed`, or `cut` while "
               "they were silent, because others wanted their place", ("outcome",),
               "`failed`: clients that do not know the authority; `cut`: strangers"),
        Metric("flyq_http_bad_requests_total", COUNTER, "Requests on the client port that nobody could understand"),
        Metric("flyq_auth_failures_total", COUNTER, "Who was turned away: `http` (it names another host, or comes "
               "from another site's page), `peer` (on the port for brokers: no certificate of this cluster, or that of "
               "another one), `login` (a wrong password or token), `principal` (not allowed)", ("reason",),
               "more than 1 a second"),
        Metric("flyq_validator_refusals_total", COUNTER, "Batches refused by validators of topics", ("topic", "rule"),
               "a producer that sends what its topic does not take"),
        Metric("flyq_audit_lost_total", COUNTER, "Events that the audit log could not take", (), "any increase"),
        Metric("flyq_logins_total", COUNTER, "Logins: `ok` (by password), `refused`, `paused` (too many failures)",
               ("outcome",)),
    ),
    "Cluster, as this broker's metadata has it": (
        Metric("flyq_cluster_brokers", GAUGE, "Brokers that take part", (),
               "fewer than `flyq_cluster_brokers_configured`"),
        Metric("flyq_cluster_brokers_configured", GAUGE, "Brokers that there should be (`cluster.brokers`)"),
        Metric("flyq_cluster_topics", GAUGE, "Topics"),
        Metric("flyq_cluster_partitions", GAUGE, "Partitions"),
        Metric("flyq_partitions_leaderless", GAUGE, "Partitions without a leader: nobody reads or writes them", (),
               "above 0 for 30 s"),
        Metric("flyq_partitions_under_replicated", GAUGE, "Partitions with fewer replicas in sync than there should "
               "be", (), "above 0 for 1 minute"),
        Metric("flyq_partitions_under_min_isr", GAUGE, "Partitions with fewer replicas in sync than "
               "`min.insync.replicas`: acks=all is refused", (), "above 0 for 30 s"),
    ),
    "This broker": (
        Metric("flyq_build_info", GAUGE, "Always 1", ("version",), "more than one version for long"),
        Metric("flyq_health_problems", GAUGE, "1 for each reason why `/healthz` says that the broker needs attention; "
               "`code` is the reason's entry in `runbook.md`", ("code",), "any"),
        Metric("flyq_partitions_led", GAUGE, "Partitions that this broker leads", (), "brokers far apart"),
        Metric("flyq_partitions_offline", GAUGE, "Partitions that this broker cannot serve", (), "above 0"),
        Metric("flyq_disk_free_bytes", GAUGE, "Free space for the data", (), "below 15 %, or used up in 4 hours"),
        Metric("flyq_disk_total_bytes", GAUGE, "Size of the data's disk"),
        Metric("flyq_event_loop_lag_seconds", HISTOGRAM, "How late the event loop ran a timer", (),
               "p99 above 0.05"),
        Metric("flyq_gc_pause_seconds", HISTOGRAM, "Pauses of the process by Python's garbage collector",
               ("generation",), "sum above 1 % of the time"),
        Metric("process_cpu_seconds_total", COUNTER, "Processor time of the process"),
        Metric("process_resident_memory_bytes", GAUGE, "Memory that the process has now"),
        Metric("process_freed_memory_bytes", GAUGE, "Memory that is not in use and that the process keeps for later, "
               "some 60 MiB at most after a peak; part of the resident memory. Only with glibc"),
        Metric("process_virtual_memory_bytes", GAUGE, "Address space of the process"),
        Metric("process_start_time_seconds", GAUGE, "When the process started, since 1970", (), "restarts"),
        Metric("process_open_fds", GAUGE, "Open files and sockets", (), "above 80 % of `process_max_fds`"),
        Metric("process_max_fds", GAUGE, "Files and sockets that may be open"),
    ),
    "Metadata (Raft)": (
        Metric("flyq_raft_is_leader", GAUGE, "1 if this broker leads the metadata", (),
               "sum over all brokers other than 1 for 30 s"),
        Metric("flyq_raft_term", GAUGE, "Term of the consensus"),
        Metric("flyq_raft_commit_index", GAUGE, "Last entry known to be agreed on"),
        Metric("flyq_raft_applied_index", GAUGE, "Last entry applied here", (), "stays behind the commit index"),
        Metric("flyq_raft_follower_lag_entries", GAUGE, "Entries that another broker does not have yet; told by the "
               "leader only", ("peer",), "growing"),
        Metric("flyq_raft_leader_changes_total", COUNTER, "How often this broker has seen a new leader of the "
               "metadata", (), "more than 3 in 10 minutes"),
        Metric("flyq_raft_proposals_total", COUNTER, "Commands that this broker has proposed as the leader"),
        Metric("flyq_raft_proposals_pending", GAUGE, "Commands proposed here that wait to be agreed on", (), "lasting"),
        Metric("flyq_raft_journal_fsync_duration_seconds", HISTOGRAM, "Writes of the metadata's journal to the disk, "
               "with their sync", (), "p99 above 0.1"),
    ),
    "Logs": (
        Metric("flyq_log_fsync_duration_seconds", HISTOGRAM, "Syncs of logs to the disk", (), "p99 above 0.25"),
        Metric("flyq_log_deleted_segments_total", COUNTER, "Segments deleted by retention or by request"),
        Metric("flyq_corrupt_batches_total", COUNTER, "Batches found damaged on reading", (), "any increase"),
        Metric("flyq_log_damaged_copies_total", COUNTER, "Copies of partitions found damaged, at the start or later; "
               "what they lack is fetched from another broker", (), "any increase"),
        Metric("flyq_scrub_read_bytes_total", COUNTER, "Bytes of sealed segments read only to find damage"),
        Metric("flyq_scrub_oldest_seconds", GAUGE, "Since the sealed segment that waits longest was verified, or "
               "written", (), "far above `storage.scrub_interval_ms`"),
        Metric("flyq_partition_log_start_offset", GAUGE, "First offset", _PARTITION),
        Metric("flyq_partition_high_watermark", GAUGE, "Consumers read below this offset", _PARTITION),
        Metric("flyq_partition_log_end_offset", GAUGE, "Offset of the next record", _PARTITION),
        Metric("flyq_partition_log_size_bytes", GAUGE, "Bytes of the log", _PARTITION),
        Metric("flyq_partition_segments", GAUGE, "Segments of the log", _PARTITION),
    ),
    "Replication": (
        Metric("flyq_partition_is_leader", GAUGE, "1 if this broker leads the partition", _PARTITION),
        Metric("flyq_isr_shrinks_total", COUNTER, "Replicas that fell out of sync, told by the partition's leader", (),
               "increase without a restart"),
        Metric("flyq_isr_expands_total", COUNTER, "Replicas that came back in sync, told by the partition's leader", (),
               "fewer than shrinks"),
        Metric("flyq_follower_lag_records", GAUGE, "Records that a follower lacks, told by the partition's leader; "
               "the whole log while the follower was not heard", _FOLLOWER, "growing"),
        Metric("flyq_follower_lag_seconds", GAUGE, "How long ago a follower had everything, told by the partition's "
               "leader", _FOLLOWER, "above 10"),
    ),
    "Consumer groups": (
        Metric("flyq_consumer_group_lag", GAUGE, "Records that a group has not committed, told by the partition's "
               "leader", _GROUP_PARTITION, "growing for 10 minutes"),
        Metric("flyq_consumer_group_lag_seconds", GAUGE, "Age of the first record that a group has not committed, told "
               "by the partition's leader", _GROUP_PARTITION, "above 300"),
        Metric("flyq_consumer_group_lag_left_out", GAUGE, "Committed offsets of which the lag is not told because "
               "there are too many (10,000 are told)", (), "above 0"),
        Metric("flyq_consumer_group_members", GAUGE, "Members, told by the group's coordinator", _GROUP,
               "0 while there is lag"),
        Metric("flyq_consumer_group_state", GAUGE, "1 for the state that the group is in (`empty`, `stable`, "
               "`rebalancing`), told by its coordinator", ("group", "state"), "`rebalancing` for minutes"),
        Metric("flyq_consumer_group_rebalances_total", COUNTER, "How often the group's coordinator has shared out "
               "partitions anew", _GROUP, "more than a few an hour"),
    ),
    "Indexes": (
        Metric("flyq_index_density", GAUGE, "Entries for each MiB of log; `index` is `offset`, or the field of a "
               "secondary index", _INDEX),
        Metric("flyq_index_record_density", GAUGE, "Entries for each 1,000 records", _INDEX),
        Metric("flyq_index_size_bytes", GAUGE, "Bytes of the index, in files and in memory", _INDEX),
        Metric("flyq_index_staleness_seconds", GAUGE, "For how long something has been in the log that is not indexed "
               "as configured", _INDEX, "above 600"),
        Metric("flyq_index_stale_bytes", GAUGE, "Bytes of log that are not indexed as configured", _INDEX),
        Metric("flyq_index_stale_records", GAUGE, "Records that are not indexed as configured", _INDEX),
        Metric("flyq_index_gaps", GAUGE, "Ranges of the log that are not indexed as configured", _INDEX, "lasting"),
        Metric("flyq_index_segments_to_build", GAUGE, "Sealed segments whose index is still to be built", _INDEX,
               "does not go down"),
        Metric("flyq_index_last_build_timestamp_seconds", GAUGE, "When something was last built in the background, "
               "since 1970; 0 = not since the broker started", _INDEX),
        Metric("flyq_index_unreadable_records", GAUGE, "Records in which the field of a secondary index could not be "
               "read", _INDEX, "most of the records: the field is not what they hold"),
    ),
    "Compaction": (
        Metric("flyq_compaction_dirty_ratio", GAUGE, "Share of the log that was written since it was last compacted; "
               "of compacted topics", _PARTITION, "above `min.cleanable.dirty.ratio` for hours"),
        Metric("flyq_compaction_runs_total", COUNTER, "Passes over logs, by how they ended: `done`, `failed` (also "
               "when the log was changed meanwhile)", ("result",), "`failed` that grows"),
        Metric("flyq_compaction_reclaimed_bytes_total", COUNTER, "Bytes that compaction has given back"),
    ),
}  # fmt: skip

METRICS: dict[str, Metric] = {metric.name: metric for metrics in SECTIONS.values() for metric in metrics}
"""By name."""


def described(name: str) -> tuple[str, str, tuple[str, ...]]:
    """Name, meaning and labels: what makes a family of `telemetry.metrics`."""
    known = METRICS[name]
    return name, known.meaning, known.labels
