"""The broker's metrics: name, type, labels and help text. `docs/reference/metrics.md` is generated from this module.

Names follow Prometheus conventions. Names and labels are stable, because dashboards and alerts depend on them.
"""

from __future__ import annotations

from typing import NamedTuple

COUNTER, GAUGE, HISTOGRAM = "counter", "gauge", "histogram"


class Metric(NamedTuple):
    """A metric's definition. `meaning` is its help text, and `watch` tells operators which values signal trouble."""

    name: str
    kind: str
    meaning: str
    labels: tuple[str, ...] = ()
    watch: str = ""

    @property
    def unit(self) -> str:
        """The unit implied by the name's suffix, or an empty string for a plain count."""
        base = self.name.removesuffix("_total")
        return next((unit for unit in ("seconds", "bytes", "ratio") if base.endswith("_" + unit)), "")

    @property
    def aggregates_by_max(self) -> bool:
        """Whether the values of several partitions are aggregated by their maximum instead of their sum."""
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
        Metric("flyq_requests_total", COUNTER, "Completed requests; `error` is 0 or a code in `protocol.md`", _REQUEST,
               "error rate above 1 %, without the [normal codes](../runbook.md#request-errors)"),
        Metric("flyq_request_item_errors_total", COUNTER, "Per-partition and per-topic errors in responses", _REQUEST,
               "codes 51 (disk full), 56 (overloaded), 91 (too few replicas in sync)"),
        Metric("flyq_request_duration_seconds", HISTOGRAM, "Request latency, in total and by stage (sampled)",
               ("api", "stage"), "produce p99 above 0.1; then compare the stages"),
        Metric("flyq_forwarded_requests_total", COUNTER, "Requests forwarded to leaders on other brokers", _REQUEST,
               "a high rate: clients do not connect to leaders directly"),
        Metric("flyq_topic_received_bytes_total", COUNTER, "Bytes of batches produced", _TOPIC, "none for 10 minutes"),
        Metric("flyq_topic_received_records_total", COUNTER, "Records produced", _TOPIC),
        Metric("flyq_topic_sent_bytes_total", COUNTER, "Bytes of batches fetched", _TOPIC),
        Metric("flyq_follower_sent_bytes_total", COUNTER, "Bytes of batches fetched from this broker as a follower"),
    ),
    "Connections and limits": (
        Metric("flyq_fetch_sessions", GAUGE, "Fetch sessions of native and Kafka clients"),
        Metric("flyq_fetch_session_partitions", GAUGE, "Partitions in all fetch sessions"),
        Metric("flyq_fetch_sessions_evicted_total", COUNTER, "Fetch sessions evicted as unused or for lack of room"),
        Metric("flyq_fetch_sessions_declined_total", COUNTER, "Fetches that asked for a session and got none", (),
               "a steady rate: these clients send full fetches, which cost more CPU"),
        Metric("flyq_connections", GAUGE, "Open connections: `client` (native protocol), `http`, `broker`", ("kind",),
               "`client` and `http` together near `flyq_connections_limit`"),
        Metric("flyq_connections_limit", GAUGE,
               "`limits.max_connections`, or less if the limit on open files allows fewer"),
        Metric("flyq_limit_refusals_total", COUNTER,
               "Rejections by limit: `connections`, `busy` (no memory or too much pending work), `disk` (full), "
               "`partition-queue`, `record-size`, `producers`, `group-members`", ("limit",), "a sustained increase"),
        Metric("flyq_request_memory_bytes", GAUGE, "Bytes of in-flight requests", (),
               "near `limits.connection_byte_budget`"),
        Metric("flyq_request_memory_waits_total", COUNTER, "Requests that had to wait for memory"),
        Metric("flyq_quota_throttle_seconds_total", COUNTER,
               "Time that clients were throttled, by a quota or by `memory` (the shared "
               "`limits.connection_byte_budget`)", ("limit",), "more than 0.1 a second for `memory`"),
        Metric("flyq_unsent_answer_bytes", GAUGE, "Bytes of buffered responses not yet sent", (),
               "clients that do not read their responses"),
        Metric("flyq_tls_handshakes_total", COUNTER,
               "Client TLS handshakes: `done`, `failed`, `cut` (idle and evicted for a new connection), or `refused` "
               "(the wait was too long)",
               ("outcome",), "`failed`: clients distrust the CA or time out; `cut`, `refused`: a connection flood"),
        Metric("flyq_http_bad_requests_total", COUNTER, "Malformed requests on the client port"),
        Metric("flyq_auth_failures_total", COUNTER,
               "Access denials: `http` (disallowed Host or origin), `peer` (no valid broker certificate), `login` "
               "(wrong password or token), `principal` (not authorized)", ("reason",), "more than 1 a second"),
        Metric("flyq_validator_refusals_total", COUNTER, "Batches rejected by topic validators", ("topic", "rule"),
               "a producer sending invalid records"),
        Metric("flyq_audit_lost_total", COUNTER, "Events dropped from the audit log", (), "any increase"),
        Metric("flyq_logins_total", COUNTER,
               "Logins: `ok` (by password), `previous_password`, `refused`, `paused` (too many failures)",
               ("outcome",)),
    ),
    "Cluster (from this broker's metadata)": (
        Metric("flyq_cluster_brokers", GAUGE, "Live brokers", (), "fewer than `flyq_cluster_brokers_configured`"),
        Metric("flyq_cluster_brokers_configured", GAUGE, "All brokers: Raft voters and registered observers"),
        Metric("flyq_cluster_brokers_impaired", GAUGE, "Brokers that have reported a full or stalled disk", (),
               "above 0 for 30 s"),
        Metric("flyq_cluster_broker_slow", GAUGE,
               "1 for a broker that is much slower than the others; the likely `cause` is `disk`, `cpu` or `network`",
               ("broker_id", "cause"), "above 0 for 30 s"),
        Metric("flyq_cluster_broker_demoted", GAUGE, "1 for a demoted broker; `kind` is `operator` or `automatic`",
               ("broker_id", "kind")),
        Metric("flyq_cluster_racks", GAUGE, "Racks that have a broker, live or not"),
        Metric("flyq_cluster_racks_critical", GAUGE,
               "Racks whose loss would stop the quorum, or a partition with several replicas there; 0 with one rack",
               (), "above 0 for 30 minutes, with three racks"),
        Metric("flyq_link_up", GAUGE, "1 if connected to another broker; `port` is `peer` or `raft`", ("peer", "port"),
               "0 while that broker runs"),
        Metric("flyq_link_round_trip_seconds", GAUGE, "Shortest round trip to another broker in the last 5 s",
               ("peer", "port"), "above 0.3"),
        Metric("flyq_cluster_topics", GAUGE, "Topics"),
        Metric("flyq_cluster_partitions", GAUGE, "Partitions"),
        Metric("flyq_partitions_leaderless", GAUGE, "Partitions that are unavailable for lack of a leader", (),
               "above 0 for 30 s"),
        Metric("flyq_partitions_under_replicated", GAUGE, "Partitions with fewer in-sync replicas than replicas", (),
               "above 0 for 5 minutes"),
        Metric("flyq_partitions_under_min_isr", GAUGE, "Partitions below `min.insync.replicas`, which reject acks=all",
               (), "above 0 for 30 s"),
        Metric("flyq_last_backup_timestamp_seconds", GAUGE,
               "Unix time of the last backup, or of a standby's; absent before the first", (), "over 36 hours ago"),
        Metric("flyq_partitions_data_loss", GAUGE,
               "Partitions that may have lost records, until an operator acknowledges it", (), "above 0 for 30 s"),
        Metric("flyq_partitions_reassigning", GAUGE, "Partitions whose replicas are being reassigned"),
    ),
    "This broker": (
        Metric("flyq_build_info", GAUGE, "Always 1", ("version",), "mixed versions outside an upgrade"),
        Metric("flyq_health_problems", GAUGE,
               "1 for each problem that `/healthz` reports; `code` is its entry in `runbook.md`", ("code",), "any"),
        Metric("flyq_partitions_led", GAUGE, "Partitions that this broker leads", (), "leader imbalance"),
        Metric("flyq_partitions_offline", GAUGE, "Partitions that this broker cannot serve", (), "above 0"),
        Metric("flyq_disk_free_bytes", GAUGE, "Free space on the data disk", (), "below 15 %, or full in 4 hours"),
        Metric("flyq_disk_total_bytes", GAUGE, "Size of the data disk"),
        Metric("flyq_certificate_expiry_timestamp_seconds", GAUGE,
               "Unix time at which a certificate in use expires; `use` is `client`, `client-LISTENER`, `peer` or "
               "`authority`", ("use",),
               "within 30 days"),
        Metric("flyq_oauth_keys_age_seconds", GAUGE,
               "Time since the keys of the section `[oauth.PROVIDER]` were fetched; absent until the first fetch",
               ("provider",), "above 3600"),
        Metric("flyq_event_loop_lag_seconds", HISTOGRAM, "Delay of event loop timers", (), "p99 above 0.05"),
        Metric("flyq_gc_pause_seconds", HISTOGRAM, "Garbage collection pauses", ("generation",),
               "sum above 1 % of the time"),
        Metric("process_cpu_seconds_total", COUNTER, "CPU time of the process"),
        Metric("process_resident_memory_bytes", GAUGE, "Resident memory"),
        Metric("process_freed_memory_bytes", GAUGE,
               "Free memory retained by the allocator, up to about 60 MiB after a peak; included in resident memory "
               "(glibc only)"),
        Metric("process_virtual_memory_bytes", GAUGE, "Virtual memory"),
        Metric("process_start_time_seconds", GAUGE, "Process start, in Unix time", (), "restarts"),
        Metric("process_open_fds", GAUGE, "Open files and sockets", (), "above 80 % of `process_max_fds`"),
        Metric("process_max_fds", GAUGE, "Limit on open files and sockets"),
    ),
    "Metadata (Raft)": (
        Metric("flyq_raft_is_leader", GAUGE, "1 if this broker is the controller", (),
               "sum over all brokers other than 1 for 30 s"),
        Metric("flyq_raft_voters", GAUGE, "The number of Raft voters"),
        Metric("flyq_raft_term", GAUGE, "Current Raft term"),
        Metric("flyq_raft_commit_index", GAUGE, "Index of the last committed entry"),
        Metric("flyq_raft_applied_index", GAUGE, "Index of the last applied entry", (),
               "stays behind the commit index"),
        Metric("flyq_raft_follower_lag_entries", GAUGE, "Entries that a follower is behind; reported by the controller",
               ("peer",), "growing"),
        Metric("flyq_raft_leader_changes_total", COUNTER, "Controller changes seen by this broker", (),
               "more than 3 in 10 minutes without restarts"),
        Metric("flyq_raft_proposals_total", COUNTER, "Commands proposed by this broker as the controller"),
        Metric("flyq_raft_proposals_pending", GAUGE, "Uncommitted commands proposed here", (), "stays above 0"),
        Metric("flyq_raft_journal_fsync_duration_seconds", HISTOGRAM, "Latency of Raft journal writes, including fsync",
               (), "p99 above 0.1"),
    ),
    "Logs": (
        Metric("flyq_log_fsync_duration_seconds", HISTOGRAM, "Latency of log fsyncs", (), "p99 above 0.25"),
        Metric("flyq_log_deleted_segments_total", COUNTER, "Segments deleted by retention or by request"),
        Metric("flyq_corrupt_batches_total", COUNTER, "Corrupt batches found by reads", (), "any increase"),
        Metric("flyq_log_damaged_copies_total", COUNTER,
               "Corrupt replicas found at startup or later; missing data is fetched from another broker", (),
               "any increase"),
        Metric("flyq_log_set_aside_tails", GAUGE,
               "Log tails that a follower kept because its leader lacks them, until an operator acknowledges them", (),
               "above 0 for 30 s"),
        Metric("flyq_scrub_read_bytes_total", COUNTER, "Bytes of sealed segments verified by the scrubber"),
        Metric("flyq_scrub_oldest_seconds", GAUGE, "Longest time since a sealed segment was verified or written", (),
               "far above `storage.scrub_interval_ms`"),
        Metric("flyq_partition_log_start_offset", GAUGE, "Log start offset", _PARTITION),
        Metric("flyq_partition_high_watermark", GAUGE, "High watermark: consumers read below it", _PARTITION),
        Metric("flyq_partition_log_end_offset", GAUGE, "Log end offset", _PARTITION),
        Metric("flyq_partition_log_size_bytes", GAUGE, "Log size", _PARTITION),
        Metric("flyq_partition_segments", GAUGE, "Number of log segments", _PARTITION),
        Metric("flyq_topic_retained_offsets", GAUGE,
               "Offsets from the log start to the high watermark, in the partitions that this broker leads", _TOPIC),
    ),
    "Tiered storage": (
        Metric("flyq_partition_remote_size_bytes", GAUGE, "Bytes in the remote store; reported by the leader",
               _PARTITION),
        Metric("flyq_partition_upload_backlog_bytes", GAUGE,
               "Bytes that are not uploaded yet; reported by the leader", _PARTITION,
               "far above 16 MiB per partition, and growing"),
        Metric("flyq_remote_failed_requests_total", COUNTER,
               "Failed requests to the remote store: `put`, `get`, `list`, `remove`, or a missing `marker`",
               ("request",), "increasing for 2 minutes"),
        Metric("flyq_remote_objects", GAUGE, "Objects of all tiered topics in the cluster", (), "above a million"),
    ),
    "Replication": (
        Metric("flyq_partition_is_leader", GAUGE, "1 if this broker leads the partition", _PARTITION),
        Metric("flyq_isr_shrinks_total", COUNTER, "Replicas removed from the ISR; reported by the leader", (),
               "increase without a restart"),
        Metric("flyq_isr_expands_total", COUNTER, "Replicas added to the ISR; reported by the leader", (),
               "fewer than shrinks"),
        Metric("flyq_replication_messages_total", COUNTER,
               "Messages about one partition that were sent to other brokers; `kind` is `push` or `ack`", ("kind",)),
        Metric("flyq_follower_lag_records", GAUGE,
               "Follower lag in records (the whole log until the follower responds); reported by the leader", _FOLLOWER,
               "growing"),
        Metric("flyq_follower_lag_seconds", GAUGE, "Time since a follower was caught up; reported by the leader",
               _FOLLOWER, "above 10"),
        Metric("flyq_reassignment_remaining_bytes", GAUGE,
               "Estimated bytes that new replicas have yet to copy; reported by the leader"),
        Metric("flyq_reassignments_stuck", GAUGE, "Reassignments that make no progress; reported by the leader", (),
               "above 0 for 10 minutes"),
    ),
    "Consumer groups": (
        Metric("flyq_consumer_group_lag", GAUGE, "Consumer group lag in records; reported by the partition leader",
               _GROUP_PARTITION, "growing for 10 minutes"),
        Metric("flyq_consumer_group_lag_seconds", GAUGE,
               "Age of a group's first uncommitted record; reported by the partition leader", _GROUP_PARTITION,
               "above 300"),
        Metric("flyq_consumer_group_wait_seconds", GAUGE,
               "The time lag, counted from the record's arrival where that is known; absent for a stopped group, "
               "unless it is late and the timestamp hides that",
               ("group", "topic"), "above 300"),
        Metric("flyq_consumer_group_catching_up", GAUGE,
               "1 for a new group or queue that is over five minutes behind, until it stops gaining; otherwise absent",
               ("group", "topic")),
        Metric("flyq_consumer_group_paused", GAUGE,
               "1 for a partition in which a group or queue is paused; otherwise absent",
               ("group", "topic", "partition")),
        Metric("flyq_consumer_group_usage", GAUGE,
               "1 for how a group uses a topic (`running`, `manual`, `uncommitted`, `unsubscribed`, `used-once`, "
               "`replaced`); absent for a stopped group", ("group", "topic", "usage")),
        Metric("flyq_consumer_group_retention_ratio", GAUGE,
               "Fraction of `retention.ms` or `retention.bytes` that a group's oldest unread record has used",
               ("group", "topic"), "above 0.5"),
        Metric("flyq_consumer_group_missed_records", GAUGE,
               "Records that retention removed before a group committed them; reported until an hour after the last "
               "loss, and while the group stays stopped", ("group", "topic"), "above 0"),
        Metric("flyq_consumer_group_lag_left_out", GAUGE,
               "Committed offsets omitted from the lag metrics, which cover at most 10,000; groups in use come first",
               (), "above 0: delete abandoned groups"),
        Metric("flyq_group_metrics_left_out", GAUGE,
               "Series omitted from other group metrics: `groups` and `outcomes` beyond 10,000, and `lag_seconds` "
               "whose record was not read", ("what",), "above 0 for minutes"),
        Metric("flyq_consumer_group_members", GAUGE, "Group members; reported by the coordinator", _GROUP,
               "0 while there is lag"),
        Metric("flyq_consumer_group_state", GAUGE,
               "1 for the group's state (`empty`, `stable`, `rebalancing`); reported by the coordinator",
               ("group", "state"), "`rebalancing` for minutes"),
        Metric("flyq_consumer_group_rebalances_total", COUNTER, "Group rebalances", _GROUP, "more than a few an hour"),
    ),
    "Queues and dead letters": (
        Metric("flyq_queue_jobs", GAUGE,
               "Unfinished jobs by state (`waiting`, `running`, `retrying`, `dead`); reported by the partition leader",
               (*_GROUP_PARTITION, "state"), "`waiting` or `retrying` keeps growing"),
        Metric("flyq_queue_due_jobs", GAUGE, "Jobs that are running or could run now; use it to scale workers",
               _GROUP_PARTITION, "keeps growing"),
        Metric("flyq_queue_scheduled_jobs", GAUGE, "The `retrying` jobs whose first attempt is not due",
               _GROUP_PARTITION),
        Metric("flyq_queue_wait_seconds", GAUGE, "How long a job has been due without being delivered",
               _GROUP_PARTITION, "above 300"),
        Metric("flyq_queue_at_limit", GAUGE, "1 if so many jobs are unfinished that no new ones are delivered",
               _GROUP_PARTITION, "1"),
        Metric("flyq_queue_retention_ratio", GAUGE,
               "Fraction of `retention.ms` or `retention.bytes` that the oldest unfinished job has used",
               _GROUP_PARTITION, "above 0.5"),
        Metric("flyq_queue_unscheduled_retention_ratio", GAUGE,
               "Like `flyq_queue_retention_ratio`, but a scheduled job that is due before it expires does not raise "
               "it above 0.5", ("group", "topic"), "above 0.5"),
        Metric("flyq_queue_outcomes_total", COUNTER,
               "Jobs `delivered`, `accepted`, `released`, `expired`, `cancelled`, `dead_lettered` by the broker, "
               "`dropped`, or "
               "`removed` by retention", ("group", "outcome"), "`dropped` or `removed` increases"),
        Metric("flyq_dead_letters_waiting", GAUGE,
               "Dead letters that are neither replayed nor discarded; reported by the partition leader", _PARTITION,
               "above 0"),
        Metric("flyq_dead_letters_oldest_seconds", GAUGE, "Age of the oldest waiting dead letter", _PARTITION,
               "near the topic's `retention.ms`"),
        Metric("flyq_dead_letters_retention_ratio", GAUGE,
               "Fraction of `retention.ms` or `retention.bytes` that the oldest waiting dead letter has used",
               _PARTITION, "above 0.5"),
        Metric("flyq_dead_letters_removed_total", COUNTER, "Waiting dead letters that retention removed", ("topic",),
               "any increase"),
    ),
    "Transactions": (
        Metric("flyq_transactions_open", GAUGE, "Open transactions in the cluster"),
        Metric("flyq_transaction_oldest_open_seconds", GAUGE, "Age of the oldest open transaction, or 0", (),
               "above 300"),
        Metric("flyq_transactions_awaiting_markers", GAUGE,
               "Transactional ids whose decided transaction lacks a replicated marker in some partition"),
        Metric("flyq_transaction_marker_wait_seconds", GAUGE, "Longest current wait for a marker, to within a second",
               (), "above 30"),
        Metric("flyq_transactional_ids", GAUGE, "Transactional ids, including idle ones", (),
               "above 80 % of `flyq_transactional_ids_limit`"),
        Metric("flyq_transactional_ids_limit", GAUGE, "Limit on transactional ids; beyond it, idle ones are evicted"),
        Metric("flyq_transaction_state_bytes", GAUGE, "Estimated metadata size of unfinished transactions", (),
               "near the limit of 32 MiB"),
        Metric("flyq_transaction_commits_total", COUNTER, "Committed transactions; counted by the controller"),
        Metric("flyq_transaction_aborts_total", COUNTER,
               "Aborted transactions, counted by the controller: `producer`, `fenced` (by a new producer), `timeout`, "
               "`operator`, `recovery` (possible data loss). Leaders count `sweep` in each log with an unknown outcome",
               ("cause",), "`timeout`, `recovery` or `sweep` increasing"),
        Metric("flyq_partition_unstable_records", GAUGE,
               "Offsets from the last stable offset to the high watermark, which consumers wait for; reported by the "
               "leader, and absent if 0", _PARTITION, "growing"),
    ),
    "Indexes": (
        Metric("flyq_index_density", GAUGE, "Entries per MiB of log; `index` is `offset` or a secondary index field",
               _INDEX),
        Metric("flyq_index_record_density", GAUGE, "Entries per 1,000 records", _INDEX),
        Metric("flyq_index_size_bytes", GAUGE, "Index size on disk and in memory", _INDEX),
        Metric("flyq_index_staleness_seconds", GAUGE, "How long the log has had data that is not indexed as configured",
               _INDEX, "above 600"),
        Metric("flyq_index_stale_bytes", GAUGE, "Bytes of log that are not indexed as configured", _INDEX),
        Metric("flyq_index_stale_records", GAUGE, "Records that are not indexed as configured", _INDEX),
        Metric("flyq_index_gaps", GAUGE, "Log ranges that are not indexed as configured", _INDEX, "stays above 0"),
        Metric("flyq_index_segments_to_build", GAUGE, "Sealed segments waiting for an index build", _INDEX,
               "not decreasing"),
        Metric("flyq_index_last_build_timestamp_seconds", GAUGE,
               "Unix time of the last background build; 0 = none since startup", _INDEX),
        Metric("flyq_index_unreadable_records", GAUGE,
               "Records in which the field of a secondary index could not be read", _INDEX,
               "most records unreadable: the field does not match the record format"),
    ),
    "Compaction": (
        Metric("flyq_compaction_dirty_ratio", GAUGE, "Fraction of a compacted log written since its last compaction",
               _PARTITION, "above `min.cleanable.dirty.ratio` for hours"),
        Metric("flyq_compaction_runs_total", COUNTER,
               "Compaction passes: `done` or `failed` (also if the log changed during the pass)", ("result",),
               "`failed` increasing"),
        Metric("flyq_compaction_reclaimed_bytes_total", COUNTER, "Bytes reclaimed by compaction"),
    ),
    "Background work": (
        Metric("flyq_background_backlog_bytes", GAUGE, "Bytes of log by which `compaction` or `indexing` is behind",
               ("work",)),
        Metric("flyq_background_backlog_growing", GAUGE, "1 if the backlog has been growing for ten minutes or more",
               ("work",), "above 0"),
        Metric("flyq_background_time_ratio", GAUGE, "Share of the time that the work may use; rises with its backlog",
               ("work",)),
    ),
}  # fmt: skip

METRICS: dict[str, Metric] = {metric.name: metric for metrics in SECTIONS.values() for metric in metrics}
"""All metrics by name."""


def registration_args(name: str) -> tuple[str, str, tuple[str, ...]]:
    """Return the name, help text and labels with which a metric is registered in `Metrics`."""
    metric = METRICS[name]
    return name, metric.meaning, metric.labels
