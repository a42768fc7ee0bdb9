"""The alerts in deploy/ fire when they should and no earlier, using Prometheus' rule tests on synthetic series."""

from __future__ import annotations

from pathlib import Path
from typing import Any, NamedTuple

import pytest

from flyq.model.reports.retention_notice import NOTICE_RATIO
from tests.support.programs.prometheus import RULES, Programs, rules, write_rule_tests

pytestmark = pytest.mark.privileged

STEP = 15
"""Seconds."""
LONG_STEP = 240
"""For alerts that wait for hours, which promtool would take too long to evaluate at every `STEP`."""


class Case(NamedTuple):
    """`bad` has series with their start and their growth in a step, `good` the values that some of them must have for
    the alert to stay quiet. It is to fire after `after` minutes and not before."""

    alert: str
    after: float
    bad: dict[str, tuple[float, float]]
    good: dict[str, tuple[float, float]]
    step: int = STEP


def histogram(name: str, labels: str, *, late: float) -> dict[str, tuple[float, float]]:
    """100 values a step, of which `late` take up to a second, the others 10 ms."""
    at = f"{name}_bucket{{{labels}"
    return {f'{at}le="0.01"}}': (0, 100 - late), f'{at}le="1"}}': (0, 100), f'{at}le="+Inf"}}': (0, 100)}


def slow(alert: str, name: str, labels: str = "") -> Case:
    return Case(alert, 5, histogram(name, labels, late=50), histogram(name, labels, late=0.5))


def above_zero(alert: str, after: float, series: str) -> Case:
    return Case(alert, after, {series: (1, 0)}, {series: (0, 0)})


def retention(kind: str, ratio: str, removed: str) -> list[Case]:
    return [
        Case(f"Flyq{kind}Expiring", 1, {ratio: (NOTICE_RATIO + 0.01, 0)}, {ratio: (NOTICE_RATIO, 0)}),
        Case(f"Flyq{kind}Removed", 0.25, {removed: (0, 1)}, {removed: (7, 0)}),
    ]


AT = 'group="g",topic="t",partition="0"'
LAG, MEMBERS = f"flyq_consumer_group_lag{{{AT}}}", 'flyq_consumer_group_members{group="g"}'
DUE = f"flyq_queue_due_jobs{{{AT}}}"
BEHIND, COMMITTED = f"kafka_consumergroup_lag{{{AT}}}", f"kafka_consumergroup_current_offset{{{AT}}}"
OK, FAILED = 'flyq_requests_total{api="produce",error="0"}', 'flyq_requests_total{api="produce",error="51"}'
ITEMS = 'flyq_request_item_errors_total{api="produce",error="91"}'
EXPIRY = 'flyq_certificate_expiry_timestamp_seconds{use="client"}'
KEYS_AGE = 'flyq_oauth_keys_age_seconds{provider="sso"}'
STORE_FAILURES = 'flyq_remote_failed_requests_total{request="put"}'
BACKUP = "flyq_last_backup_timestamp_seconds"
STARTED = "process_start_time_seconds"
USED, MISSED = "flyq_consumer_group_retention_ratio", "flyq_consumer_group_missed_records"
WAIT, AGE = 'flyq_consumer_group_wait_seconds{group="g",topic="t"}', f"flyq_consumer_group_lag_seconds{{{AT}}}"
CATCHING_UP = 'flyq_consumer_group_catching_up{group="g",topic="t"}'
PAUSED = f"flyq_consumer_group_paused{{{AT}}}"
OTHER_PAUSED = PAUSED.replace('"0"', '"1"')
STUCK = {BEHIND.replace("{group", "{consumergroup"): (5, 1), COMMITTED.replace("{group", "{consumergroup"): (7, 0)}
SCHEDULERS = 'flyq_consumer_group_members{group="flyq-schedules-t"}'


def usage(name: str) -> dict[str, tuple[float, float]]:
    return {f'flyq_consumer_group_usage{{group="g",topic="t",usage="{name}"}}': (1, 0)}


CASES = [
    Case("FlyqClusterDown", 1, {'up{job="flyq"}': (0, 0)}, {"flyq_raft_voters": (3, 0)}),
    Case("FlyqTargetDown", 5, {'up{job="flyq"}': (0, 0)}, {'up{job="flyq"}': (1, 0)}),
    Case("FlyqBrokerRestarts", 0.75, {STARTED: (0, 15), "flyq_build_info": (1, 0)}, {STARTED: (0, 0)}),
    Case("FlyqBackupTooOld", 15, {BACKUP: (-37 * 3600, 0)}, {BACKUP: (-30 * 3600, 0)}),
    Case("FlyqBackupMissing", 36 * 60, {"flyq_cluster_topics": (1, 0)}, {BACKUP: (0, 0)}, LONG_STEP),
    Case("FlyqClusterUnreachable", 1, {"flyq_up": (0, 0)}, {"flyq_up": (1, 0)}),
    Case(
        "FlyqBrokersMissing", 5,
        {"flyq_cluster_brokers": (2, 0), "flyq_cluster_brokers_configured": (3, 0)}, {"flyq_cluster_brokers": (3, 0)},
    ),
    above_zero("FlyqBrokersImpaired", 0.5, "flyq_cluster_brokers_impaired"),
    above_zero("FlyqSlowBroker", 0.5, 'flyq_cluster_broker_slow{broker_id="2",cause="disk"}'),
    above_zero("FlyqHealthProblem", 5, 'flyq_health_problems{code="clock"}'),
    above_zero("FlyqRemoteStoreFailing", 2, 'flyq_health_problems{code="remote-store"}'),
    Case("FlyqRemoteStoreFailing", 2.25, {STORE_FAILURES: (0, 1)}, {STORE_FAILURES: (7, 0)}),
    above_zero("FlyqPartitionsLeaderless", 0.5, "flyq_partitions_leaderless"),
    above_zero("FlyqPartitionsUnderMinIsr", 0.5, "flyq_partitions_under_min_isr"),
    above_zero("FlyqDataLoss", 0.5, "flyq_partitions_data_loss"),
    above_zero("FlyqRecordsSetAside", 0.5, "flyq_log_set_aside_tails"),
    above_zero("FlyqPartitionsUnderReplicated", 5, "flyq_partitions_under_replicated"),
    Case(
        "FlyqRackCritical", 30,
        {"flyq_cluster_racks_critical": (1, 0), "flyq_cluster_racks": (3, 0)},
        {"flyq_cluster_racks_critical": (1, 0), "flyq_cluster_racks": (2, 0)},
    ),
    above_zero("FlyqReassignmentStuck", 10, "flyq_reassignments_stuck"),
    Case("FlyqCorruptBatches", 0.25, {"flyq_corrupt_batches_total": (0, 1)}, {"flyq_corrupt_batches_total": (7, 0)}),
    Case(
        "FlyqDamagedCopies", 0.25,
        {"flyq_log_damaged_copies_total": (0, 1)}, {"flyq_log_damaged_copies_total": (7, 0)},
    ),
    Case(
        "FlyqIndexStale", 1,
        {'flyq_index_staleness_seconds{index="offset"}': (601, 15)},
        {'flyq_index_staleness_seconds{index="offset"}': (599, 0)},
    ),
    above_zero("FlyqBacklogGrowing", 1, 'flyq_background_backlog_growing{work="compaction"}'),
    Case(
        "FlyqTopicSilent", 8,
        {'flyq_partition_high_watermark{topic="name-topics-here"}': (9, 0)},
        {'flyq_partition_high_watermark{topic="name-topics-here"}': (9, 1)},
    ),
    Case(
        "FlyqMetadataLeader", 0.5,
        {'flyq_raft_is_leader{instance="a"}': (0, 0), 'flyq_raft_is_leader{instance="b"}': (0, 0)},
        {'flyq_raft_is_leader{instance="a"}': (1, 0)},
    ),
    Case(
        "FlyqMetadataLeaderChanges", 1.5,
        {"flyq_raft_leader_changes_total": (0, 2)}, {"flyq_raft_leader_changes_total": (0, 0.05)},
    ),
    slow("FlyqProduceSlow", "flyq_request_duration_seconds", 'api="produce",stage="total",'),
    Case("FlyqRequestErrors", 10, {OK: (0, 95), FAILED: (0, 5)}, {FAILED: (0, 0.5)}),
    Case("FlyqPartitionErrors", 10, {OK: (0, 100), ITEMS: (0, 5)}, {ITEMS: (0, 0.5)}),
    Case(
        "FlyqConnectionsNearLimit", 1,
        {
            'flyq_connections{kind="client"}': (70, 0), 'flyq_connections{kind="http"}': (10, 0),
            'flyq_connections{kind="broker"}': (4, 0), "flyq_connections_limit": (100, 0),
        },
        {'flyq_connections{kind="http"}': (9, 0)},
    ),
    Case(
        "FlyqAuthFailures", 5,
        {'flyq_auth_failures_total{reason="peer"}': (0, 300)}, {'flyq_auth_failures_total{reason="peer"}': (0, 10)},
    ),
    slow("FlyqFsyncSlow", "flyq_log_fsync_duration_seconds"),
    Case(
        "FlyqDiskLow", 5,
        {"flyq_disk_free_bytes": (14, 0), "flyq_disk_total_bytes": (100, 0)}, {"flyq_disk_free_bytes": (16, 0)},
    ),
    Case("FlyqDiskFullSoon", 15, {"flyq_disk_free_bytes": (2000, -4)}, {"flyq_disk_free_bytes": (2000, -1)}),
    Case("FlyqCertificateExpiring", 15, {EXPIRY: (29 * 86400, 0)}, {EXPIRY: (31 * 86400, 0)}),  # the clock starts at 0
    Case("FlyqOAuthKeysStale", 1, {KEYS_AGE: (3601, 15)}, {KEYS_AGE: (3599, 0)}),
    slow("FlyqEventLoopLag", "flyq_event_loop_lag_seconds"),
    Case("FlyqOutboxLate", 2, {"flyq_outbox_oldest_row_seconds": (61, 0)}, {"flyq_outbox_oldest_row_seconds": (59, 0)}),
    Case("FlyqOutboxWithoutRelay", 2, {"flyq_outbox_relay_active": (0, 0)}, {"flyq_outbox_relay_active": (1, 0)}),
    Case(
        "FlyqTransactionOpen", 1,
        {"flyq_transaction_oldest_open_seconds": (301, 15)}, {"flyq_transaction_oldest_open_seconds": (299, 0)},
    ),
    Case(
        "FlyqTransactionMarkers", 1,
        {"flyq_transaction_marker_wait_seconds": (31, 15)}, {"flyq_transaction_marker_wait_seconds": (29, 0)},
    ),
    Case(
        "FlyqGroupLate", 1,
        {f"flyq_consumer_group_lag_seconds{{{AT}}}": (301, 15)}, {f"flyq_consumer_group_lag_seconds{{{AT}}}": (299, 0)},
    ),
    Case("FlyqGroupLate", 1, {AGE: (3600, 0), WAIT: (301, 0), **usage("running")}, {WAIT: (299, 0)}),
    Case("FlyqGroupLate", 1, {AGE: (3600, 0)}, usage("unsubscribed")),
    Case("FlyqGroupLate", 1, {AGE: (3600, 0), WAIT: (3600, 0), **usage("running")}, {CATCHING_UP: (1, 0)}),
    Case("FlyqGroupLate", 1, {AGE: (3600, 0), f"flyq_queue_wait_seconds{{{AT}}}": (3600, 0)}, {CATCHING_UP: (1, 0)}),
    Case("FlyqGroupStuck", 11, {BEHIND: (5, 1), COMMITTED: (7, 0)}, {COMMITTED: (7, 1)}),
    Case("FlyqGroupLate", 1, {AGE: (3600, 0), OTHER_PAUSED: (1, 0)}, {PAUSED: (1, 0)}),
    Case("FlyqGroupStuck", 11, STUCK | {OTHER_PAUSED: (1, 0)}, {PAUSED: (1, 0)}),
    Case("FlyqGroupWithoutMembers", 10, {LAG: (5, 0), MEMBERS: (0, 0), OTHER_PAUSED: (1, 0)}, {PAUSED: (1, 0)}),
    Case("FlyqGroupWithoutMembers", 10, {LAG: (5, 0), MEMBERS: (0, 0)}, {MEMBERS: (1, 0)}),
    Case("FlyqGroupWithoutMembers", 10, {LAG: (5, 0), DUE: (1, 0), MEMBERS: (0, 0)}, {DUE: (0, 0)}),
    Case(
        "FlyqGroupWithoutMembers", 10,
        {LAG: (5, 0), MEMBERS: (0, 0), WAIT: (301, 0), **usage("manual")}, {WAIT: (9, 0)},
    ),
    Case(
        "FlyqGroupWithoutMembers", 10,
        {LAG: (5, 0), MEMBERS: (0, 0), WAIT: (301, 0), **usage("manual")}, {CATCHING_UP: (1, 0)},
    ),
    Case("FlyqGroupWithoutCommits", 1, {WAIT: (301, 0), **usage("uncommitted")}, {WAIT: (299, 0)}),
    Case(
        "FlyqSchedulesWithoutWorker", 5.25,
        {SCHEDULERS: (1, -1), 'flyq_partition_high_watermark{topic="flyq-schedules-t"}': (9, 0)}, {SCHEDULERS: (1, 0)},
    ),
    above_zero("FlyqQueueAtLimit", 1, f"flyq_queue_at_limit{{{AT}}}"),
    above_zero("FlyqWorkerOutage", 5, 'flyq_worker_records_in_outage{group="g"}'),
    above_zero("FlyqDeadLetters", 1, f"flyq_dead_letters_waiting{{{AT}}}"),
    *retention("DeadLetters", "flyq_dead_letters_retention_ratio", "flyq_dead_letters_removed_total"),
    *retention("Jobs", "flyq_queue_retention_ratio", 'flyq_queue_outcomes_total{outcome="removed"}'),
    Case("FlyqRecordsExpiring", 1, {USED: (NOTICE_RATIO + 0.01, 0)}, {USED: (NOTICE_RATIO, 0)}),
    Case("FlyqRecordsMissed", 0.25, {MISSED: (0, 1)}, {MISSED: (0, 0)}),
    Case("FlyqRecordsMissed", 0.25, {f'{MISSED}{{group="g",topic="t"}}': (0, 1)}, usage("used-once")),
]  # fmt: skip


def unit_test(case: Case, series: dict[str, tuple[float, float]], fires: dict[float, bool]) -> dict[str, Any]:
    """One of promtool's: does the alert fire after so many minutes?"""
    steps = round(max(fires) * 60 / case.step)
    return {
        "interval": f"{case.step}s",
        "input_series": [{"series": s, "values": f"{at}{grows:+}x{steps}"} for s, (at, grows) in series.items()],
        "promql_expr_test": [
            {
                "expr": f'count(ALERTS{{alertname="{case.alert}",alertstate="firing"}})',
                "eval_time": f"{round(minutes * 60)}s",
                "exp_samples": [{"labels": "{}", "value": 1}] if expected else [],
            }
            for minutes, expected in fires.items()
        ],
    }


def write_test(case: Case, directory: Path) -> Path:
    tests = [
        unit_test(case, case.bad, {case.after - 0.25: False, case.after + 2: True}),
        unit_test(case, case.bad | case.good, {case.after + 10: False}),
    ]
    return write_rule_tests(directory, tests, case.step)


@pytest.mark.parametrize("step", sorted({case.step for case in CASES}))
def test_every_alert_fires_when_it_should(prometheus: Programs, tmp_path: Path, step: int) -> None:
    assert [rule["alert"] for rule in rules() if "alert" in rule] == list(dict.fromkeys(case.alert for case in CASES))
    files = [write_test(case, tmp_path / str(n)) for n, case in enumerate(CASES) if case.step == step]
    prometheus.check("test", "rules", *files)


@pytest.mark.parametrize(
    ("alert", "metric", "values", "shown"),
    [("FlyqRecordsExpiring", USED, (0.25, 0.6, 0.75), 0.75), ("FlyqRecordsMissed", MISSED, (0, 90, 300), 390)],
)
def test_retention_alerts_combine_the_brokers(
    prometheus: Programs, tmp_path: Path, alert: str, metric: str, values: tuple[float, ...], shown: float
) -> None:
    [expression] = [rule["expr"] for rule in rules() if rule.get("alert") == alert]
    at = 'cluster="c",group="g",topic="t"'
    series = [{"series": f'{metric}{{{at},instance="{n}"}}', "values": str(value)} for n, value in enumerate(values)]
    check = {"expr": expression, "eval_time": "0s", "exp_samples": [{"labels": f"{{{at}}}", "value": shown}]}
    test = {"interval": f"{STEP}s", "input_series": series, "promql_expr_test": [check]}
    prometheus.check("test", "rules", write_rule_tests(tmp_path / "values", [test], STEP))


@pytest.mark.parametrize(
    ("alert", "older", "newer"),
    [
        ("FlyqGroupLate", "flyq_consumer_group_lag_seconds", "flyq_consumer_group_wait_seconds"),
        ("FlyqJobsExpiring", "flyq_queue_retention_ratio", "flyq_queue_unscheduled_retention_ratio"),
    ],
)
def test_an_upgraded_broker_does_not_hide_the_partitions_of_an_older_one(
    prometheus: Programs, tmp_path: Path, alert: str, older: str, newer: str
) -> None:
    upgraded = {f'{older}{{{AT},instance="1"}}': (999, 0), f'{newer}{{group="g",topic="t",instance="1"}}': (0, 0)}
    other = f'{older}{{group="g",topic="t",partition="9",instance="2"}}'
    case = Case(alert, 1, upgraded | {other: (999, 0)}, {other: (0, 0)})
    prometheus.check("test", "rules", write_test(case, tmp_path))


def test_failed_scrapes_of_a_broker_do_not_make_harmless_lag_stuck(prometheus: Programs, tmp_path: Path) -> None:
    series = {BEHIND: (5, 1), COMMITTED: (7, 0)}
    exported = {name.replace("{group", "{consumergroup"): values for name, values in series.items()}
    test = unit_test(Case("FlyqGroupStuck", 11, {}, {}), exported, {12: False, 16: False, 20: True})
    test["input_series"] += [{"series": name, "values": "1+0x48 stale"} for name in usage("replaced")]
    prometheus.check("test", "rules", write_rule_tests(tmp_path, [test], STEP))


def test_a_record_after_a_quiet_period_may_wait_for_a_regular_commit(prometheus: Programs, tmp_path: Path) -> None:
    behind, committed = (name.replace("{group", "{consumergroup") for name in (BEHIND, COMMITTED))
    test = unit_test(Case("FlyqGroupStuck", 11, {}, {}), {committed: (7, 0)}, {14: False, 19: True})
    test["input_series"] += [{"series": behind, "values": "0x47 1x40"}]
    prometheus.check("test", "rules", write_rule_tests(tmp_path, [test], STEP))


def test_the_alert_rules_pass_validation(prometheus: Programs) -> None:
    prometheus.check("check", "rules", "--lint=all", "--lint-fatal", RULES)
