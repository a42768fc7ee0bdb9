"""Panel definitions for deploy/grafana; `write_dashboards` converts them to JSON.

In expressions, `@` expands to the label filters selected by the dashboard variables.
"""

from __future__ import annotations

from typing import NamedTuple

NUMBER, SECONDS, BYTES, RATE, BYTES_RATE, SHARE = "short", "s", "bytes", "cps", "Bps", "percentunit"
BROKER = "cluster, instance"
"""The labels that identify a broker. Pods of different clusters can have the same name."""


class Panel(NamedTuple):
    """`queries`: legend to expression. `bad`: from this value on it is red."""

    title: str
    queries: dict[str, str]
    unit: str = NUMBER
    kind: str = "timeseries"
    text: str = ""
    bad: float | None = None


class Dashboard(NamedTuple):
    """`choices`: variables at its top, each with where its values come from.

    Add new `panels` at the end: a panel's position is its id, which links and embedded panels name.
    """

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


def of_clusters(name: str) -> str:
    """The sum over the selected clusters of a value that every broker reports for its whole cluster."""
    return f"sum({worst('cluster', name)})"


def of_brokers(expression: str) -> str:
    """Leave out other programs, which export the `process_*` metrics too."""
    return f"{expression} and on (cluster, instance) flyq_build_info{{@}}"


def per_partition(name: str) -> str:
    """One value for each partition, which several replicas or the exporter may report."""
    return f'max by (cluster, topic, partition) ({name}{{@,partition!=""}})'


GROUP_LAG = (
    'max by (cluster, group, topic, partition) (flyq_consumer_group_lag{@,partition!=""})'
    ' or sum by (cluster, group, topic) (flyq_consumer_group_lag{@,partition=""})'
)
"""Two targets can report one partition. With `metrics_per = "topic"`, each broker reports its share of a topic."""
RETAINED_OFFSETS = (
    f"sum by (cluster, topic) ({per_partition('flyq_partition_high_watermark')}"
    f" - {per_partition('flyq_partition_log_start_offset')})"
    f" or {total('cluster, topic', 'flyq_topic_retained_offsets')}"
)
"""The exporter reports only the partitions' offsets."""
CONFIGURED_BROKERS = (
    f"({worst('cluster', 'flyq_cluster_brokers_configured')}"
    " or max by (cluster) (last_over_time(flyq_cluster_brokers_configured{@}[1d])))"
)
"""A cluster that has lost every broker is remembered for a day, as in the alert FlyqClusterDown."""
LIVE_BROKERS = (
    '(min by (cluster) (flyq_cluster_brokers{@} or max by (cluster) (flyq_connections{@,kind="broker"}) + 1)'
    f" or 0 * {CONFIGURED_BROKERS})"
)
"""Without a quorum, lost brokers stay live in the metadata, so the connections are counted too."""

CLUSTER = Dashboard(
    "cluster",
    "FlyQ: cluster",
    {},
    (
        stat("Brokers", f"sum{LIVE_BROKERS}", "Live brokers", None),
        stat(
            "Brokers missing",
            f"sum({CONFIGURED_BROKERS} - {LIVE_BROKERS})",
            "Configured brokers that are not live",
        ),
        stat(
            "Leaderless partitions",
            of_clusters("flyq_partitions_leaderless"),
            "Partitions that cannot be read or written",
        ),
        stat(
            "Under min ISR",
            of_clusters("flyq_partitions_under_min_isr"),
            "Partitions with fewer replicas in sync than min.insync.replicas",
        ),
        stat(
            "Under-replicated",
            of_clusters("flyq_partitions_under_replicated"),
            "Partitions with an out-of-sync replica",
        ),
        stat(
            "Data loss",
            of_clusters("flyq_partitions_data_loss"),
            "Partitions that may have lost acknowledged records",
        ),
        stat(
            "Brokers impaired",
            of_clusters("flyq_cluster_brokers_impaired"),
            "Brokers with a full or stalled disk",
        ),
        stat(
            "Health problems",
            "count(flyq_health_problems{@} > 0) or 0 * count(flyq_raft_voters{@})",
            "See the table below",
        ),
        Panel("Records written", {"{{cluster}}": rate("flyq_topic_received_records_total", "cluster")}, RATE),
        Panel(
            "Bytes",
            {
                "{{cluster}} written": rate("flyq_topic_received_bytes_total", "cluster"),
                "{{cluster}} read": rate("flyq_topic_sent_bytes_total", "cluster"),
            },
            BYTES_RATE,
        ),
        Panel(
            "Produce latency",
            {"{{instance}}": p99("flyq_request_duration_seconds", BROKER, ',api="produce",stage="total"')},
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
            text="By error code; see docs/reference/protocol.md. Rebalances and leader changes cause some",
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
            {"running": of_clusters("flyq_partitions_reassigning"), "stuck": "sum(flyq_reassignments_stuck{@})"},
        ),
        Panel("Left to copy", {"{{instance}}": "flyq_reassignment_remaining_bytes{@}"}, BYTES, text="By leader"),
        table(
            "Health problems by broker",
            "max by (cluster, instance, code) (flyq_health_problems{@}) > 0",
            "docs/runbook.md has an entry for each code",
        ),
        table(
            "Unhealthy partitions",
            worst("cluster, topic, partition, kind", "flyq_partition_problem"),
            "From flyq exporter",
        ),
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
                "{{cluster}} committed": rate("flyq_transaction_commits_total", "cluster"),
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
                "all": of_clusters("flyq_transactional_ids"),
                "open": of_clusters("flyq_transactions_open"),
                "awaiting markers": of_clusters("flyq_transactions_awaiting_markers"),
            },
        ),
        Panel(
            "Racks",
            {"all": of_clusters("flyq_cluster_racks"), "critical": of_clusters("flyq_cluster_racks_critical")},
            text="The cluster would not survive the loss of a critical rack; see flyq doctor",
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
        Panel("Offsets in the log", {"{{topic}}": f"sum by (topic) ({RETAINED_OFFSETS})"}),
        Panel(
            "Size",
            {"{{topic}}": total("topic", "flyq_partition_log_size_bytes")},
            BYTES,
            text="Total across all brokers",
        ),
        Panel("Segments", {"{{topic}}": total("topic", "flyq_partition_segments")}, text="Total across all brokers"),
        Panel(
            "Leaders",
            {"{{instance}}": total(BROKER, "flyq_partition_is_leader")},
            text="Leaders per broker",
        ),
        Panel(
            "Follower lag",
            {"{{topic}} {{follower}}": total("topic, follower", "flyq_follower_lag_records")},
            text="Records that followers have yet to copy",
        ),
        Panel(
            "Follower time lag",
            {"{{topic}} {{follower}}": worst("topic, follower", "flyq_follower_lag_seconds")},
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
            {"{{topic}} {{index}}": worst("topic, index", "flyq_index_density")},
            text="Entries per MiB of log, in the densest partition",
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
        Panel("Uptime", {"{{instance}}": of_brokers("time() - process_start_time_seconds{@}")}, SECONDS),
        Panel("Connections", {"{{instance}} {{kind}}": "flyq_connections{@}"}),
        Panel(
            "CPU",
            {"{{instance}}": of_brokers("rate(process_cpu_seconds_total{@}[$__rate_interval])")},
            SHARE,
            text="Fraction of one core",
        ),
        Panel(
            "Memory",
            {
                "{{instance}}": of_brokers("process_resident_memory_bytes{@}"),
                "{{instance}} requests": "flyq_request_memory_bytes{@}",
            },
            BYTES,
        ),
        Panel(
            "Event loop lag",
            {"{{instance}}": p99("flyq_event_loop_lag_seconds", BROKER)},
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
            {"{{instance}}": rate("flyq_gc_pause_seconds_sum", BROKER)},
            SHARE,
            text="Fraction of elapsed time",
            bad=0.01,
        ),
        Panel(
            "Open files",
            {"{{instance}}": of_brokers("process_open_fds{@} / process_max_fds{@}")},
            SHARE,
            text="Fraction of the open file limit",
            bad=0.8,
        ),
        Panel("Disk free", {"{{instance}}": "flyq_disk_free_bytes{@} / flyq_disk_total_bytes{@}"}, SHARE),
        Panel(
            "Log flush latency",
            {"{{instance}}": p99("flyq_log_fsync_duration_seconds", BROKER)},
            SECONDS,
            text="99th percentile",
            bad=0.25,
        ),
        Panel(
            "Metadata flush latency",
            {"{{instance}}": p99("flyq_raft_journal_fsync_duration_seconds", BROKER)},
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
                "{{peer}}": worst("cluster, peer", "flyq_raft_follower_lag_entries"),
                "{{instance}} to apply": "flyq_raft_commit_index{@} - flyq_raft_applied_index{@}",
            },
        ),
        Panel(
            "Metadata commands",
            {
                "{{cluster}} proposed": rate("flyq_raft_proposals_total", "cluster"),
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
            {"{{group}}": f"sum by (group) ({GROUP_LAG})"},
            text="Consumer lag in records",
        ),
        Panel(
            "Committed",
            {
                "{{group}}": (
                    "sum by (group) (max by (cluster, group, topic, partition) ("
                    "rate(flyq_consumer_group_committed_offset{@}[$__rate_interval])))"
                )
            },
            RATE,
            text="From flyq exporter",
        ),
        Panel("Members", {"{{group}}": f"sum by (group) ({worst('cluster, group', 'flyq_consumer_group_members')})"}),
        Panel(
            "Rebalances",
            {"{{group}}": "sum by (group) (increase(flyq_consumer_group_rebalances_total{@}[$__rate_interval]))"},
        ),
        table("State", worst("cluster, group, state", "flyq_consumer_group_state"), ""),
        table("Partitions", f"topk(100, {GROUP_LAG})", 'Top 100 by lag; whole topics with metrics_per = "topic"'),
        Panel(
            "Retention used",
            {"{{group}}": worst("group", "flyq_consumer_group_retention_ratio")},
            SHARE,
            text="By the oldest unread record",
            bad=0.5,
        ),
        Panel(
            "Missed records",
            {"{{group}}": "sum by (group) (flyq_consumer_group_missed_records{@})"},
            text="Removed by retention before the group committed them",
        ),
    ),
)

DASHBOARDS = (CLUSTER, TOPICS, BROKERS, GROUPS)
