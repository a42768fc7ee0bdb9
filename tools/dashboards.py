"""Panel definitions for deploy/grafana; `write_dashboards` converts them to JSON.

In expressions, `@` expands to the label filters selected by the dashboard variables.
"""

from __future__ import annotations

from typing import NamedTuple

NUMBER, SECONDS, BYTES, RATE, BYTES_RATE, SHARE = "short", "s", "bytes", "cps", "Bps", "percentunit"


class Panel(NamedTuple):
    """`queries`: legend to expression. `bad`: from this value on it is red."""

    title: str
    queries: dict[str, str]
    unit: str = NUMBER
    kind: str = "timeseries"
    text: str = ""
    bad: float | None = None


class Dashboard(NamedTuple):
    """`choices`: variables at its top, each with where its values come from."""

    name: str
    title: str
    choices: dict[str, str]
    panels: tuple[Panel, ...]


def stat(title: str, expression: str, text: str, bad: float | None = 1, unit: str = NUMBER) -> Panel:
    return Panel(title, {"": expression}, unit, "stat", text, bad)


def table(title: str, expression: str, text: str) -> Panel:
    return Panel(title, {"": expression}, kind="table", text=text)


def p99(name: str, by: str, more: str = "") -> str:
    """The time that one of a hundred exceeds."""
    return f"histogram_quantile(0.99, sum by ({by}, le) (rate({name}_bucket{{@{more}}}[$__rate_interval])))"


def worst(by: str, name: str) -> str:
    """The largest of those that differ in nothing of `by`."""
    return f"max by ({by}) ({name}{{@}})"


def total(by: str, name: str) -> str:
    return f"sum by ({by}) ({name}{{@}})"


def rate(name: str, by: str, more: str = "") -> str:
    return f"sum by ({by}) (rate({name}{{@{more}}}[$__rate_interval]))"


CLUSTER = Dashboard(
    "cluster",
    "FlyQ: cluster",
    {},
    (
        stat("Brokers", "min(flyq_cluster_brokers{@})", "Lowest live broker count reported by any broker", None),
        stat(
            "Brokers missing",
            "max(flyq_cluster_brokers_configured{@}) - min(flyq_cluster_brokers{@})",
            "Configured brokers that are not live",
        ),
        stat(
            "Leaderless partitions",
            "sum(max by (cluster) (flyq_partitions_leaderless{@}))",
            "Partitions that cannot be read or written",
        ),
        stat(
            "Under min ISR",
            "sum(max by (cluster) (flyq_partitions_under_min_isr{@}))",
            "Partitions with fewer replicas in sync than min.insync.replicas",
        ),
        stat(
            "Under-replicated",
            "sum(max by (cluster) (flyq_partitions_under_replicated{@}))",
            "Partitions with an out-of-sync replica",
        ),
        stat(
            "Data loss",
            "sum(max by (cluster) (flyq_partitions_data_loss{@}))",
            "Partitions that may have lost acknowledged records",
        ),
        stat(
            "Brokers impaired",
            "sum(max by (cluster) (flyq_cluster_brokers_impaired{@}))",
            "Brokers with a full or stalled disk",
        ),
        stat("Health problems", "count(flyq_health_problems{@} > 0) or vector(0)", "See the table below"),
        Panel("Records written", {"{{cluster}}": rate("flyq_topic_received_records_total", "cluster")}, RATE),
        Panel(
            "Bytes",
            {
                "written": rate("flyq_topic_received_bytes_total", "cluster"),
                "read": rate("flyq_topic_sent_bytes_total", "cluster"),
            },
            BYTES_RATE,
        ),
        Panel(
            "Produce latency",
            {"{{instance}}": p99("flyq_request_duration_seconds", "instance", ',api="produce",stage="total"')},
            SECONDS,
            text="99th percentile",
            bad=0.1,
        ),
        Panel("Requests", {"{{api}}": rate("flyq_requests_total", "api")}, RATE),
        Panel(
            "Errors",
            {
                "{{api}} {{error}}": rate("flyq_requests_total", "api, error", ',error!="0"'),
                "{{api}} {{error}} (partial)": rate("flyq_request_item_errors_total", "api, error"),
            },
            RATE,
            text="By error code; see docs/reference/protocol.md",
        ),
        Panel(
            "Consumer time lag",
            {"{{group}}": "topk(10, max by (group) (flyq_consumer_group_lag_seconds{@}))"},
            SECONDS,
            text="Age of the next record to read",
            bad=300,
        ),
        Panel(
            "Reassignments",
            {"running": "max(flyq_partitions_reassigning{@})", "stuck": "sum(flyq_reassignments_stuck{@})"},
        ),
        Panel("Left to copy", {"{{instance}}": "flyq_reassignment_remaining_bytes{@}"}, BYTES, text="By leader"),
        table(
            "Health problems by broker",
            "max by (instance, code) (flyq_health_problems{@}) > 0",
            "docs/runbook.md has an entry for each code",
        ),
        table("Unhealthy partitions", worst("topic, partition, kind", "flyq_partition_problem"), "From flyq exporter"),
        Panel(
            "Replicas",
            {
                "ISR shrinks": "sum(increase(flyq_isr_shrinks_total{@}[$__rate_interval]))",
                "ISR expansions": "sum(increase(flyq_isr_expands_total{@}[$__rate_interval]))",
            },
        ),
        Panel(
            "Transactions",
            {
                "committed": rate("flyq_transaction_commits_total", "cluster"),
                "aborted: {{cause}}": rate("flyq_transaction_aborts_total", "cause"),
            },
            RATE,
        ),
        Panel(
            "Oldest transaction",
            {
                "open": "max(flyq_transaction_oldest_open_seconds{@})",
                "awaiting a marker": "max(flyq_transaction_marker_wait_seconds{@})",
            },
            SECONDS,
            bad=300,
        ),
        Panel(
            "Transactional ids",
            {
                "all": "max(flyq_transactional_ids{@})",
                "open": "max(flyq_transactions_open{@})",
                "awaiting markers": "max(flyq_transactions_awaiting_markers{@})",
            },
        ),
    ),
)

TOPICS = Dashboard(
    "topics",
    "FlyQ: topics and partitions",
    {"topic": "flyq_partition_high_watermark"},
    (
        Panel("Records written", {"{{topic}}": rate("flyq_topic_received_records_total", "topic")}, RATE),
        Panel("Bytes written", {"{{topic}}": rate("flyq_topic_received_bytes_total", "topic")}, BYTES_RATE),
        Panel("Bytes read", {"{{topic}}": rate("flyq_topic_sent_bytes_total", "topic")}, BYTES_RATE),
        Panel(
            "Offsets in the log",
            {
                "{{topic}}": (
                    "sum by (topic) (max by (topic, partition) (flyq_partition_high_watermark{@})"
                    " - max by (topic, partition) (flyq_partition_log_start_offset{@}))"
                )
            },
        ),
        Panel(
            "Size",
            {"{{topic}}": total("topic", "flyq_partition_log_size_bytes")},
            BYTES,
            text="Total across all brokers",
        ),
        Panel("Segments", {"{{topic}}": total("topic", "flyq_partition_segments")}, text="Total across all brokers"),
        Panel(
            "Leaders",
            {"{{instance}}": total("instance", "flyq_partition_is_leader")},
            text="Leaders per broker",
        ),
        Panel(
            "Follower lag",
            {"{{topic}} on {{follower}}": worst("topic, follower", "flyq_follower_lag_records")},
            text="Largest partition lag, in records",
        ),
        Panel(
            "Follower time lag",
            {"{{topic}} on {{follower}}": worst("topic, follower", "flyq_follower_lag_seconds")},
            SECONDS,
            text="Time since the follower was last caught up",
            bad=10,
        ),
        Panel(
            "Index staleness",
            {"{{topic}} {{index}}": worst("topic, index", "flyq_index_staleness_seconds")},
            SECONDS,
            bad=600,
        ),
        Panel(
            "Index density",
            {"{{topic}} {{index}}": "avg by (topic, index) (flyq_index_density{@})"},
            text="Entries per MiB of log",
        ),
        Panel(
            "Compaction backlog",
            {"{{topic}}": worst("topic", "flyq_compaction_dirty_ratio")},
            SHARE,
            text="Compacted topics only",
        ),
    ),
)

BROKERS = Dashboard(
    "brokers",
    "FlyQ: brokers, metadata and disks",
    {"instance": "flyq_build_info"},
    (
        table("Brokers", "flyq_build_info{@}", "Broker versions"),
        Panel("Uptime", {"{{instance}}": "time() - process_start_time_seconds{@}"}, SECONDS),
        Panel("Connections", {"{{instance}} {{kind}}": "flyq_connections{@}"}),
        Panel(
            "CPU",
            {"{{instance}}": "rate(process_cpu_seconds_total{@}[$__rate_interval])"},
            SHARE,
            text="Fraction of one core",
        ),
        Panel(
            "Memory",
            {
                "{{instance}}": "process_resident_memory_bytes{@}",
                "{{instance}} requests": "flyq_request_memory_bytes{@}",
            },
            BYTES,
        ),
        Panel(
            "Event loop lag",
            {"{{instance}}": p99("flyq_event_loop_lag_seconds", "instance")},
            SECONDS,
            text="99th percentile",
            bad=0.05,
        ),
        Panel(
            "Produce latency by stage",
            {"{{stage}}": p99("flyq_request_duration_seconds", "stage", ',api="produce"')},
            SECONDS,
            text="99th percentile",
        ),
        Panel(
            "Garbage collection",
            {"{{instance}}": rate("flyq_gc_pause_seconds_sum", "instance")},
            SHARE,
            text="Fraction of elapsed time",
            bad=0.01,
        ),
        Panel(
            "Open files",
            {"{{instance}}": "process_open_fds{@} / process_max_fds{@}"},
            SHARE,
            text="Fraction of the open file limit",
            bad=0.8,
        ),
        Panel("Disk free", {"{{instance}}": "flyq_disk_free_bytes{@} / flyq_disk_total_bytes{@}"}, SHARE),
        Panel(
            "Log flush latency",
            {"{{instance}}": p99("flyq_log_fsync_duration_seconds", "instance")},
            SECONDS,
            text="99th percentile",
            bad=0.25,
        ),
        Panel(
            "Metadata flush latency",
            {"{{instance}}": p99("flyq_raft_journal_fsync_duration_seconds", "instance")},
            SECONDS,
            text="99th percentile",
            bad=0.1,
        ),
        Panel(
            "Round trip between brokers",
            {"{{instance}} to {{peer}} ({{port}})": "flyq_link_round_trip_seconds{@}"},
            SECONDS,
            bad=0.3,
        ),
        Panel("Links between brokers", {"{{instance}} to {{peer}} ({{port}})": "flyq_link_up{@}"}),
        Panel("Active controller", {"{{instance}}": "flyq_raft_is_leader{@}"}),
        Panel(
            "Metadata lag",
            {
                "{{peer}}": worst("peer", "flyq_raft_follower_lag_entries"),
                "{{instance}} to apply": "flyq_raft_commit_index{@} - flyq_raft_applied_index{@}",
            },
        ),
        Panel(
            "Metadata commands",
            {
                "proposed": rate("flyq_raft_proposals_total", "cluster"),
                "{{instance}} waiting": "flyq_raft_proposals_pending{@}",
            },
        ),
    ),
)

GROUPS = Dashboard(
    "groups",
    "FlyQ: consumer groups",
    {"group": "flyq_consumer_group_members"},
    (
        Panel(
            "Time lag",
            {"{{group}}": worst("group", "flyq_consumer_group_lag_seconds")},
            SECONDS,
            text="Age of the next record to read",
            bad=300,
        ),
        Panel(
            "Lag",
            {"{{group}}": "sum by (group) (max by (group, topic, partition) (flyq_consumer_group_lag{@}))"},
            text="Consumer lag in records",
        ),
        Panel(
            "Committed",
            {
                "{{group}}": (
                    "sum by (group) (max by (group, topic, partition) ("
                    "rate(flyq_consumer_group_committed_offset{@}[$__rate_interval])))"
                )
            },
            RATE,
            text="From flyq exporter",
        ),
        Panel("Members", {"{{group}}": worst("group", "flyq_consumer_group_members")}),
        Panel(
            "Rebalances",
            {"{{group}}": "sum by (group) (increase(flyq_consumer_group_rebalances_total{@}[$__rate_interval]))"},
        ),
        table("State", worst("group, state", "flyq_consumer_group_state"), ""),
        table(
            "Partitions",
            "topk(100, max by (group, topic, partition) (flyq_consumer_group_lag{@}))",
            "Top 100 by lag",
        ),
    ),
)

DASHBOARDS = (CLUSTER, TOPICS, BROKERS, GROUPS)
