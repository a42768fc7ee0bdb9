"""What a restore plans for one topic, given the options and any topic of that name in the cluster."""

from contextlib import nullcontext

import pytest
from msgspec.structs import replace

from flyq.backup.manifest import DataFile, Manifest, PartitionBackup
from flyq.backup.restoring.plan import RestoreOptions, RestorePlan
from flyq.backup.standby import LogBounds, series_prefix
from flyq.model.errors import TopicExists, UsageError
from flyq.model.messages.backup import ClusterMetadata, ExportedTopic
from flyq.model.standby import standby_marker

BACKUP_ID = "a" * 16
NOW_MS = 10**12
SAVED = ExportedTopic("t", 1, 5, 1, 1, {})
EXISTING = ExportedTopic("t", 4, 9, 1, 1, {})


def planned(saved=SAVED, existing=None, *, unused=(), brokers=1, old_brokers=1, timestamp=NOW_MS, **options):
    file = DataFile("1-0-0-0000000000000000.batches", 0, 1, timestamp)
    source = ClusterMetadata("source", brokers=old_brokers, topics=[saved])
    manifest = Manifest(BACKUP_ID, 0, source, {"t": [PartitionBackup(0, [file])]})
    target = ClusterMetadata("target", brokers=brokers, topics=[existing] if existing else [])
    logs = {"t": [LogBounds(0, 0)]}
    return RestorePlan(manifest, target, RestoreOptions(**options), "", NOW_MS, unused, closed_logs=logs)


def warns(plan, text):
    return any(text in warning for warning in plan.warnings)


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"offset_gap": True}, "must be an integer"),
        ({"offset_gap": -1}, "must be an integer"),
        ({"offset_gap": 2**31}, "must be an integer"),
        ({"standby": True}, None),
        ({"standby": True, "replace": True}, "cannot be combined"),
        ({"standby": True, "rename": {"a": "b"}}, "cannot be combined"),
        ({"include_revoked": True}, None),
        ({"include_revoked": True, "access": False}, "needs --access"),
    ],
)
def test_options_are_checked(options, error):
    with pytest.raises(UsageError, match=error) if error else nullcontext():
        RestoreOptions(**options).check()


def test_an_existing_topic_is_in_the_way_unless_it_is_unused_or_replaced():
    with pytest.raises(TopicExists, match="already exists"):
        planned(existing=EXISTING)
    assert planned(existing=EXISTING, unused=["t"]).replaced == [EXISTING]
    assert planned(existing=EXISTING, replace=True).replaced == [EXISTING]


@pytest.mark.parametrize("options", [{}, {"standby": True}, {"access": False}])
def test_protected_topics_are_restored_into_an_open_cluster_only_on_request(options):
    manifest = Manifest(BACKUP_ID, 0, ClusterMetadata("source", acls_enforced=True), {})
    with pytest.raises(UsageError, match="--allow-open-access"):
        RestorePlan(manifest, ClusterMetadata("open"), RestoreOptions(**options), "", NOW_MS)
    RestorePlan(manifest, ClusterMetadata("open"), RestoreOptions(**options, allow_open_access=True), "", NOW_MS)
    RestorePlan(manifest, ClusterMetadata("secured", acls_enforced=True), RestoreOptions(**options), "", NOW_MS)


def test_a_standby_topic_of_another_cluster_is_refused_as_such():
    standby = replace(EXISTING, incomplete=True, standby=True, restored_from="other")
    with pytest.raises(UsageError, match="follows another cluster"):
        planned(existing=standby)


@pytest.mark.parametrize("incomplete", [False, True])
@pytest.mark.parametrize("replaces", [False, True])
def test_a_topic_from_the_same_backup_is_never_replaced(incomplete, replaces):
    plan = planned(existing=replace(EXISTING, restored_from=BACKUP_ID, incomplete=incomplete), replace=replaces)
    assert not plan.replaced and bool(plan.pending) == incomplete
    assert warns(plan, "was already restored") == (replaces and not incomplete)


@pytest.mark.parametrize("configs", [{}, {"retention.ms": "-1"}])
def test_a_continuation_keeps_the_settings_of_the_first_run(configs):
    plan = planned(existing=replace(EXISTING, restored_from=BACKUP_ID, incomplete=True), configs=configs)
    assert plan.topics[0].new.configs == {} and warns(plan, "keeps its settings") == bool(configs)


@pytest.mark.parametrize(
    ("factor", "old_brokers", "expected", "is_reported"),
    [(1, 1, 3, True), (1, 3, 1, False), (5, 5, 5, False), (0, 3, 3, False)],
)
def test_the_replication_factor(factor, old_brokers, expected, is_reported):
    """A remote store without a description gives the factor 0."""
    plan = planned(replace(SAVED, replication_factor=factor), brokers=5, old_brokers=old_brokers)
    assert plan.topics[0].new.replication_factor == expected
    assert warns(plan, "replication factor changes") == is_reported


@pytest.mark.parametrize(
    ("configs", "timestamp", "expected"),
    [
        ({}, 0, True),
        ({}, NOW_MS, False),
        ({"retention.ms": "-1"}, 0, False),
        ({"cleanup.policy": "compact"}, 0, False),
        ({"retention.strategy": "none"}, 0, False),
    ],
)
def test_records_that_retention_would_delete_are_refused(configs, timestamp, expected):
    with refusing_expired_records(expected):
        planned(configs=configs, timestamp=timestamp)


@pytest.mark.parametrize(("timestamps", "expected"), [([NOW_MS, 0], True), ([], False)])
def test_one_partition_with_old_records_is_enough_for_the_refusal(timestamps, expected):
    files = [DataFile("1-0-0-0000000000000000.batches", 0, 1, timestamp) for timestamp in timestamps]
    partitions = [PartitionBackup(0, []), *(PartitionBackup(0, [file]) for file in files)]
    source = ClusterMetadata("source", brokers=1, topics=[replace(SAVED, partitions=len(partitions))])
    manifest = Manifest(BACKUP_ID, 0, source, {"t": partitions})
    target = ClusterMetadata("target", brokers=1)
    with refusing_expired_records(expected):
        RestorePlan(manifest, target, RestoreOptions(), "", NOW_MS)
    for options in ({"allow_expired": True}, {"configs": {"retention.ms": "-1"}}, {"standby": True}):
        assert RestorePlan(manifest, target, RestoreOptions(**options), "", NOW_MS).pending


@pytest.mark.parametrize(("created_ms", "expected"), [(NOW_MS, False), (0, True)])
def test_a_failover_is_refused_only_if_the_whole_backup_has_expired(created_ms, expected):
    partitions = [PartitionBackup(0, [DataFile("1-0-0-0000000000000000.batches", 0, 1, 0)])]
    manifest = Manifest(BACKUP_ID, created_ms, ClusterMetadata("source", brokers=1, topics=[SAVED]), {"t": partitions})
    manifest.series["t"] = series_prefix("source") + "1"
    marker = standby_marker(manifest.series["t"], manifest.sequence)
    standby = replace(EXISTING, restored_from=marker, incomplete=True, standby=True)
    target = ClusterMetadata("target", brokers=1, topics=[standby])
    with refusing_expired_records(expected):
        assert RestorePlan(
            manifest, target, RestoreOptions(), "", NOW_MS, closed_logs={"t": [LogBounds(0, 0)]}
        ).is_failover


def test_an_interrupted_restore_continues_although_records_have_expired():
    assert planned(existing=replace(EXISTING, restored_from=BACKUP_ID, incomplete=True), timestamp=0).pending


def refusing_expired_records(expected):
    return pytest.raises(UsageError, match="older than retention") if expected else nullcontext()
