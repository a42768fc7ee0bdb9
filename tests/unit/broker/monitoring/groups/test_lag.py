"""Consumer lag as computed by one broker, and the timestamp lookups that it needs."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgspec
import pytest

from flyq.broker.monitoring.groups import lag as group_lag
from flyq.broker.monitoring.groups import metrics as group_metrics
from flyq.broker.monitoring.groups.lag import GroupLag
from flyq.broker.monitoring.groups.lag_row import Lag
from flyq.broker.monitoring.groups.metrics import GroupMetrics
from flyq.broker.monitoring.groups.missed_records import ABANDONED_MS
from flyq.groups.usage import RESTART_MS
from flyq.metadata.image.group_image import GroupsImage, GroupState, MemberState, OffsetEntry, OffsetsPartition
from flyq.metadata.image.image import MetadataImage, PartitionState
from flyq.metadata.image.persistent_map import PersistentMap
from flyq.metadata.image.records import GroupsChanged
from flyq.model.errors import NotAvailable, NotLeader
from flyq.model.messages.core import AT_EARLIEST, AT_LATEST
from flyq.model.messages.history import DescribeHistoryResponse
from flyq.model.names import SCHEDULES_PREFIX, group_text
from flyq.model.queues.share_runs import Run, RunState, encode_runs
from flyq.model.remote_log import RemoteObject
from flyq.model.reports.group_reports import GroupReports, retention_fields
from flyq.model.reports.lag_rules import Usage
from flyq.model.request import Peer
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import encode_batch, hole_batch
from flyq.storage.files.log_types import SegmentInfo
from tests.support.brokers.fake_partition import FakePartition

NOW = 1_000_000
MEMBERS = PersistentMap([(b"m", MemberState(b"m", 1, {}, ("orders",), 1_000, 1_000))])


@pytest.fixture
def lag(world: Any) -> GroupLag:
    world.configure(wall_ms=lambda: NOW)
    return GroupLag(world.logs)


def committed(world: Any, **offsets: dict[tuple[int, int], int]) -> None:
    """Groups by their names, each with (topic id, partition) -> offset."""
    store_groups(world, {name: group_with(its_offsets) for name, its_offsets in offsets.items()})


def group_with(offsets: dict[tuple[int, int], int], commit_ms: int = 1, **fields: Any) -> GroupState:
    entries = ((key, OffsetEntry(offset, 1, b"", commit_ms, b"", 0, 1, 0)) for key, offset in offsets.items())
    return GroupState(offsets=PersistentMap(entries), **fields)


def store_groups(world: Any, states: dict[str, GroupState]) -> None:
    groups = PersistentMap((name.encode(), state) for name, state in states.items())
    made = GroupsImage(99, (OffsetsPartition(0, 1, 1, groups=groups),))
    by_id = {topic.topic_id: topic for topic in world.topics.values()}
    image = MetadataImage("c", index=9, topics_by_name=world.topics, topics_by_id=by_id, groups=made)
    world.configure(image=lambda: image)


def records(partition: Any, *times: int) -> None:
    """One batch a record."""
    for offset, time in enumerate(times, partition.log_end_offset):
        partition.append(bytes(encode_batch([time], [None], [b"v"], base_offset=offset, leader_epoch=1)))


def metrics(lag: GroupLag, **options: Any) -> GroupMetrics:
    return GroupMetrics(lag._context, lag, **options)


def rows(lag: GroupLag) -> list[Lag]:
    return sorted(lag.rows)


async def test_records_and_seconds(world: Any, lag: GroupLag, make_partition: Any) -> None:
    world.add_topic("orders", 1, 3)
    records(make_partition(1, 0), NOW - 9_000, NOW - 4_000, NOW - 1_000)
    records(make_partition(1, 1), NOW)
    committed(world, a={(1, 0): 1, (1, 1): 1, (1, 2): 5}, b={(1, 0): 0, (1, 1): 70})
    await lag.refresh()
    assert rows(lag) == [
        Lag(b"a", "orders", 0, 2, 4.0), Lag(b"a", "orders", 1, 0, 0.0),
        Lag(b"b", "orders", 0, 3, 9.0), Lag(b"b", "orders", 1, 0, 0.0, is_beyond_end=True),
    ]  # fmt: skip


async def test_selected_groups_are_measured_alone_unless_requests_overlap(
    world: Any, lag: GroupLag, make_partition: Any
) -> None:
    world.add_topic("orders", 1, 1)
    records(make_partition(1, 0), NOW - 9_000, NOW - 4_000)
    committed(world, a={(1, 0): 0}, b={(1, 0): 1})
    expected = [Lag(b"b", "orders", 0, 1, 4.0)], 0
    assert await lag.measure_groups({b"b", b"unknown"}) == expected
    assert lag.rows == []
    assert await asyncio.gather(*(lag.measure_groups({b"b"}) for _ in range(3))) == [expected] * 3
    assert len(lag.rows) == 2


async def test_partitions_led_elsewhere_are_skipped(world: Any, lag: GroupLag, make_partition: Any) -> None:
    world.add_topic("orders", 1, 1)
    records(make_partition(1, 0), NOW)
    committed(world, a={(1, 0): 0})
    world.configure(broker_id=2)
    await lag.refresh()
    assert lag.rows == []


async def test_an_unknown_end_offset_is_not_zero_lag(
    world: Any, lag: GroupLag, make_partition: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """C2: a new leader learns how far the old one was."""
    world.add_topic("orders", 1, 1)
    partition = make_partition(1, 0)
    committed(world, a={(1, 0): 3})

    def not_known(committed: bool) -> int:
        raise NotAvailable

    monkeypatch.setattr(partition, "latest_offset", not_known)
    await lag.refresh()
    assert lag.rows == []


async def test_local_in_sync_replicas_give_the_lag_for_any_leader(
    world: Any, lag: GroupLag, make_partition: Any
) -> None:
    world.add_topic("orders", 1, 2)
    records(make_partition(1, 0), *[NOW] * 5)
    records(make_partition(1, 1), *[NOW] * 5)
    world.topics["orders"] = msgspec.structs.replace(
        world.topics["orders"],
        partitions=(
            PartitionState(1, 0, (1, 2), (1, 2), (), 2, 1, 0),
            PartitionState(1, 1, (1, 2), (2,), (), 2, 1, 0),
        ),
    )
    committed(world, a={(1, 0): 3, (1, 1): 3}, b={(1, 0): 9})
    assert await lag.lags_of_in_sync_replicas() == {(b"a", "orders", 0): 2, (b"b", "orders", 0): 0}
    await lag.refresh()
    assert lag.rows == []


async def test_holes_are_stepped_over(world: Any, lag: GroupLag, make_partition: Any) -> None:
    world.add_topic("orders", 1, 1)
    partition = make_partition(1, 0)
    records(partition, NOW)
    partition.append(bytes(hole_batch(1, 1, 1)), bytes(hole_batch(2, 2, 1)))
    records(partition, NOW - 2_000)
    committed(world, a={(1, 0): 1})
    await lag.refresh()
    assert rows(lag) == [Lag(b"a", "orders", 0, 3, 2.0)]


async def test_a_compacted_tail_is_no_lag(world: Any, lag: GroupLag, make_partition: Any) -> None:
    world.add_topic("orders", 1, 1)
    partition = make_partition(1, 0)
    records(partition, NOW)
    partition.append(bytes(hole_batch(1, 1, 1)), bytes(hole_batch(2, 2, 1)))
    committed(world, a={(1, 0): 1})
    await lag.refresh()
    assert rows(lag) == [Lag(b"a", "orders", 0, 0, 0.0)]


async def test_markers_are_no_lag_for_the_leader_s_trend(world: Any, lag: GroupLag, make_partition: Any) -> None:
    world.add_topic("orders", 1, 1)
    records(partition := make_partition(1, 0), NOW)
    partition.append(bytes(hole_batch(1, 1, 1)))
    partition.has_transactions = True
    committed(world, a={(1, 0): 1})
    assert await lag.lags_of_in_sync_replicas() == {(b"a", "orders", 0): 0}
    partition.latest_offset = Mock(side_effect=NotLeader)
    assert await lag.lags_of_in_sync_replicas() == {(b"a", "orders", 0): 1}


async def test_trends_read_no_records_without_transactions(world: Any, lag: GroupLag, make_partition: Any) -> None:
    world.add_topic("orders", 1, 1)
    records(partition := make_partition(1, 0), NOW)
    committed(world, a={(1, 0): 0})
    assert await lag.lags_of_in_sync_replicas() == {(b"a", "orders", 0): 1}
    assert partition.reads == []


async def test_records_behind_an_open_transaction_have_an_age(
    world: Any, lag: GroupLag, make_partition: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.add_topic("orders", 1, 1)
    partition = make_partition(1, 0)
    partition.append(bytes(hole_batch(0, 0, 1)))
    records(partition, NOW - 3_000, NOW)
    monkeypatch.setattr(type(partition), "last_stable_offset", 1)
    committed(world, a={(1, 0): 0})
    await lag.refresh()
    assert rows(lag) == [Lag(b"a", "orders", 0, 2, 3.0)]


async def test_the_limit_on_reads_does_not_lower_the_lag(
    world: Any, lag: GroupLag, make_partition: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(group_lag, "MAX_READS", 1)
    world.add_topic("orders", 1, 1)
    partition = make_partition(1, 0)
    partition.append(bytes(hole_batch(0, 0, 1)))
    records(partition, NOW)
    committed(world, a={(1, 0): 0})
    await lag.refresh()
    assert rows(lag) == [Lag(b"a", "orders", 0, 2, None)]


@pytest.mark.parametrize(("reads", "is_remote", "age_seconds"), [(1, True, 9.0), (0, True, 4.0), (0, False, None)])
async def test_a_record_that_is_not_read_has_the_age_of_its_remote_object(
    world: Any, lag: GroupLag, make_partition: Any, monkeypatch: Any, reads: int, is_remote: bool, age_seconds: Any
) -> None:
    monkeypatch.setattr(group_lag, "MAX_READS", reads)
    world.add_topic("orders", 1, 1)
    records(partition := make_partition(1, 0), NOW - 9_000, NOW - 4_000)
    stored = RemoteObject(0, 2, NOW - 4_000, NOW, 100, 10, 1)
    partition.remote_log = SimpleNamespace(object_at=lambda offset: stored if is_remote else None)
    committed(world, a={(1, 0): 0})
    await lag.refresh()
    assert rows(lag) == [Lag(b"a", "orders", 0, 2, age_seconds)]


async def test_lag_below_the_log_start_counts_from_the_log_start(
    world: Any, lag: GroupLag, make_partition: Any
) -> None:
    world.add_topic("orders", 1, 1)
    partition = make_partition(1, 0)
    records(partition, NOW, NOW, NOW - 7_000)
    partition.log_start_offset = 2
    committed(world, a={(1, 0): 0})
    await lag.refresh()
    assert rows(lag) == [Lag(b"a", "orders", 0, 1, 7.0, deleted_offsets=2)]


async def test_an_offset_that_stays_is_looked_up_once(world: Any, lag: GroupLag, make_partition: Any) -> None:
    world.add_topic("orders", 1, 1)
    partition = make_partition(1, 0)
    records(partition, NOW - 1_000, NOW)
    committed(world, a={(1, 0): 0}, b={(1, 0): 0})
    await lag.refresh()
    lag._fresh_until = 0.0
    world.configure(wall_ms=lambda: NOW + 500)
    await lag.refresh()
    assert len(partition.reads) <= 2
    assert [row.age_seconds for row in lag.rows] == [1.5, 1.5]
    await asyncio.gather(*(lag.refresh() for _ in range(5)))
    assert len(partition.reads) <= 2


async def test_bounds(world: Any, lag: GroupLag, make_partition: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_lag, "MAX_ROWS", 5)
    monkeypatch.setattr(group_metrics, "MAX_GROUPS", 5)
    monkeypatch.setattr(group_lag, "MAX_READS", 2)
    monkeypatch.setattr(group_lag, "MAX_CACHED_TIMESTAMPS", 1)
    world.add_topic("orders", 1, 1)
    records(make_partition(1, 0), *[NOW] * 10)
    committed(world, **{f"g{n}": {(1, 0): n} for n in range(8)})
    await lag.refresh()
    assert (len(lag.rows), lag.left_out, len(lag._timestamp_cache)) == (5, 3, 1)
    assert sum(row.age_seconds is None for row in lag.rows) == 3
    reported = {snapshot.name: len(snapshot.samples) for snapshot in metrics(lag).snapshots() if snapshot is not None}
    assert reported == {
        "flyq_queue_due_jobs": 0, "flyq_queue_scheduled_jobs": 0,
        "flyq_queue_jobs": 0, "flyq_queue_at_limit": 0, "flyq_queue_wait_seconds": 0, "flyq_queue_retention_ratio": 0,
        "flyq_consumer_group_lag": 5, "flyq_consumer_group_lag_seconds": 2, "flyq_consumer_group_lag_left_out": 1,
        "flyq_consumer_group_members": 5, "flyq_consumer_group_state": 5, "flyq_consumer_group_rebalances_total": 5,
        "flyq_group_metrics_left_out": 1, "flyq_queue_unscheduled_retention_ratio": 0,
        "flyq_consumer_group_wait_seconds": 0, "flyq_consumer_group_usage": 0, "flyq_consumer_group_catching_up": 0,
        "flyq_consumer_group_retention_ratio": 5, "flyq_consumer_group_missed_records": 5,
        "flyq_consumer_group_paused": 0,
    }  # fmt: skip
    assert samples(metrics(lag).snapshots(), "flyq_group_metrics_left_out") == {("lag_seconds",): 3, ("groups",): 3}


async def test_each_group_gets_a_read_before_any_gets_two(world, lag, make_partition, monkeypatch):
    monkeypatch.setattr(group_lag, "MAX_READS", 2)
    world.add_topic("orders", 1, 2)
    for number in range(2):
        records(make_partition(1, number), *[NOW - 1_000] * 5)
    committed(world, a={(1, 0): 3, (1, 1): 0}, b={(1, 0): 1, (1, 1): 4})
    await lag.refresh()
    assert [row.age_seconds for row in rows(lag)] == [None, 1.0, 1.0, None]


def samples(snapshots: Any, name: str) -> dict[tuple[str, ...], float]:
    return dict(sample for it in snapshots if it is not None and it.name == name for sample in it.samples)


@pytest.mark.parametrize("limit", range(1, 6))
async def test_abandoned_groups_are_left_out_first(
    world: Any, lag: GroupLag, make_partition: Any, monkeypatch: pytest.MonkeyPatch, limit: int
) -> None:
    monkeypatch.setattr(group_lag, "MAX_ROWS", limit)
    monkeypatch.setattr(group_metrics, "MAX_GROUPS", limit)
    monkeypatch.setattr(group_lag, "MAX_READS", 1)
    world.add_topic("orders", 1, 1)
    records(make_partition(1, 0), *[NOW - 1_000] * 10)
    in_use = {
        "x-stuck": group_with({(1, 0): 5}, members=MEMBERS),
        "y-running": group_with({(1, 0): 9}, NOW, members=MEMBERS),
        "v-queue": group_with({(1, 0): 8}, share=True),
        "w-just-failed": group_with({(1, 0): 7}, emptied_ms=NOW),
        "u-manually-assigned": group_with({(1, 0): 6}, NOW - 1),
    }
    store_groups(world, {f"abandoned-{n}": group_with({(1, 0): 0}, NOW - 2) for n in range(300)} | in_use)
    expected = list(in_use)[:limit]
    await lag.refresh()
    assert ({row.group.decode() for row in lag.rows}, lag.left_out) == (set(expected), 305 - limit)
    assert samples(metrics(lag).snapshots(), "flyq_consumer_group_lag_seconds") == {("x-stuck", "orders", "0"): 1.0}
    assert [name for (name,) in samples(metrics(lag).snapshots(), "flyq_consumer_group_members")] == expected
    assert [group.decode() for group, _, _ in await lag.lags_of_in_sync_replicas()] == expected


def test_outcomes_of_queues_with_workers_come_first(world: Any, lag: GroupLag, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_lag, "MAX_ROWS", 1)
    monkeypatch.setattr(group_metrics, "MAX_GROUPS", 1)
    store_groups(world, {"old": group_with({}, share=True), "used": group_with({}, share=True, members=MEMBERS)})
    snapshots = metrics(lag).outcome_snapshots(
        {(b"old", "dropped"): 0, (b"deleted", "dropped"): 0, (b"used", "dropped"): 4}
    )
    assert samples(snapshots, "flyq_queue_outcomes_total") == {("used", "dropped"): 4}
    assert samples(snapshots, "flyq_group_metrics_left_out") == {("outcomes",): 2}


async def test_one_series_for_all_partitions_of_a_topic(world: Any, make_partition: Any) -> None:
    world.configure(wall_ms=lambda: NOW)
    lag = GroupLag(world.logs)
    world.add_topic("orders", 1, 2)
    records(make_partition(1, 0), NOW - 9_000, NOW - 4_000)
    records(make_partition(1, 1), NOW - 5_000)
    committed(world, a={(1, 0): 0, (1, 1): 0})
    await lag.refresh()
    reported = {
        snapshot.name: list(snapshot.samples)
        for snapshot in metrics(lag, by_topic=True).snapshots()
        if snapshot is not None
    }
    assert reported["flyq_consumer_group_lag"] == [(("a", "orders", ""), 3)]
    assert reported["flyq_consumer_group_lag_seconds"] == [(("a", "orders", ""), 9.0)]


def test_distinct_ids_have_distinct_labels() -> None:
    ids = [b"\xff", b"\\xff", "é".encode(), b"\\", b"\\\\", b"a\\x5c"]
    assert len({group_text(one) for one in ids}) == len(ids)
    assert group_text(b"plain name") == "plain name"


# -- retention, and partitions without a commit -----------------------------------------------------------

OWNER = PersistentMap([(b"m", MemberState(b"m", 1, {(1, 0): 1}, ("orders",), 1, 1, None, "app", "10.0.0.1:1"))])


async def remove_below(lag: GroupLag, partition: Any, end: int, first_recent: int = 0) -> None:
    partition.offset_for_timestamp = AsyncMock(return_value=(first_recent, NOW))
    (await lag.missed.before_retention(partition.id, end))()
    partition.log_start_offset = end


async def reported(lag: GroupLag) -> dict[bytes, dict[str, Any]]:
    lag._fresh_until = 0.0
    await lag.refresh()
    found = GroupReports([DescribeHistoryResponse(1, group_partitions=await lag.reports(lag.rows, set()))])
    return {group: fields for group in found.by_group if (fields := retention_fields(*found.of(group)))}


@pytest.mark.parametrize(
    ("config", "ratio"),
    [
        ({"retention_ms": 10_000}, 0.6), ({"retention_ms": 12_000}, None), ({"retention_bytes": 100}, 0.75),
        ({"retention_ms": 1, "cleanup_policy": ("compact",)}, None),
    ],
)  # fmt: skip
async def test_retention_gives_notice(world: Any, lag: GroupLag, make_partition: Any, config: Any, ratio: Any) -> None:
    world.add_topic("orders", 1, 1)
    records(partition := make_partition(1, 0), *[NOW - 6_000] * 4)
    partition.config, partition.segments = TopicConfig(**config), [SegmentInfo(0, 4, 100, NOW, False)]
    committed(world, slow={(1, 0): 1}, done={(1, 0): 4})
    assert await reported(lag) == ({b"slow": {"retention_ratio": ratio}} if ratio else {})


async def test_a_loss_outlasts_the_next_commit(world: Any, lag: GroupLag, make_partition: Any) -> None:
    world.add_topic("orders", 1, 1)
    records(partition := make_partition(1, 0), *[NOW] * 10)
    committed(world, running={(1, 0): 1}, stopped={(1, 0): 3}, ahead={(1, 0): 8})
    await lag.missed.before_retention(partition.id, 9)  # retention changes its decision
    (await lag.missed.before_retention(partition.id, 5))()  # the deletion is delayed
    for end in (5, 8):
        await remove_below(lag, partition, end)
    committed(world, running={(1, 0): 10}, stopped={(1, 0): 3})
    assert await reported(lag) == {b"running": {"missed_records": 7}, b"stopped": {"missed_records": 5}}
    for hours, metric, remembered in ((0, [5, 7], 2), (1, [0, 5], 2), (24, [0, 5], 1), (7 * 24, [0, 0], 0)):
        world.configure(wall_ms=lambda hours=hours: NOW + hours * 3_600_000)
        await lag.prune()
        assert len(await reported(lag)) == len(lag.missed._losses) == remembered
        assert sorted(samples(metrics(lag).snapshots(), "flyq_consumer_group_missed_records").values()) == metric


@pytest.mark.parametrize(("first_recent", "commit", "alerts"), [(0, 4, [0, 0]), (0, 0, [0, 3]), (3, 4, [3, 3])])
async def test_a_running_group_has_time_to_commit(
    world: Any, lag: GroupLag, make_partition: Any, first_recent: int, commit: int, alerts: list[int]
) -> None:
    world.add_topic("orders", 1, 1)
    records(partition := make_partition(1, 0), *[NOW] * 4)
    store_groups(world, {"g": group_with({(1, 0): 0}, members=OWNER)})
    await remove_below(lag, partition, 3, first_recent)
    for alert in alerts:
        assert (await reported(lag))[b"g"]["missed_records"] == 3
        assert samples(metrics(lag).snapshots(), "flyq_consumer_group_missed_records") == {("g", "orders"): alert}
        store_groups(world, {"g": group_with({(1, 0): commit}, members=OWNER)})
        world.configure(wall_ms=lambda: NOW + 60_000)


async def test_only_groups_in_use_miss_records(world: Any, lag: GroupLag, make_partition: Any) -> None:
    world.add_topic("orders", 1, 1)
    records(partition := make_partition(1, 0), *[NOW] * 3)
    world.configure(wall_ms=lambda: NOW + ABANDONED_MS)
    kinds: dict[str, Any] = {
        "abandoned": {}, "reads another topic": {"members": MEMBERS}, "queue": {"share": True, "emptied_ms": 2 * NOW},
        "stuck": {"members": OWNER}, "just stopped": {"emptied_ms": 2 * NOW},
    }  # fmt: skip
    store_groups(world, {name: group_with({(1, 0): 0}, **fields) for name, fields in kinds.items()})
    await remove_below(lag, partition, 2)
    missed = {group: fields["missed_records"] for group, fields in (await reported(lag)).items()}
    assert missed == {b"stuck": 2, b"just stopped": 2}


async def test_compacted_records_are_not_missed(world: Any, lag: GroupLag, make_partition: Any) -> None:
    world.add_topic("orders", 1, 1)
    records(partition := make_partition(1, 0), NOW)
    partition.config = TopicConfig(cleanup_policy=("compact", "delete"))
    partition.append(bytes(hole_batch(1, 1, 1)), bytes(hole_batch(2, 2, 1)))
    committed(world, a={(1, 0): 0}, b={(1, 0): 1})
    await remove_below(lag, partition, 3)
    assert await reported(lag) == {b"a": {"missed_records": 1}}


async def test_a_restarted_broker_reports_the_gap(world: Any, lag: GroupLag, make_partition: Any) -> None:
    world.add_topic("orders", 1, 1)
    records(partition := make_partition(1, 0), *[NOW] * 5)
    partition.log_start_offset = 5
    committed(world, a={(1, 0): 1}, before_a_marker={(1, 0): 4})
    assert await reported(lag) == {b"a": {"deleted_offsets": 4}}


@pytest.mark.parametrize(
    ("client", "targets", "delay_ms", "before", "after"),
    [
        ("app", [AT_EARLIEST], 0, [3], 5), ("app", [AT_LATEST], 0, [0], 2), ("app", [], 0, [], 2),
        ("app", [AT_EARLIEST, AT_LATEST], 0, [], 2), ("other", [AT_EARLIEST], 0, [], 2),
        ("app", [AT_EARLIEST], 61_000, [], 2),
    ],
)  # fmt: skip
async def test_lag_before_the_first_commit(
    world: Any, lag: GroupLag, make_partition: Any, client: str, targets: Any, delay_ms: int, before: Any, after: int
) -> None:
    world.add_topic("orders", 1, 2)
    records(partition := make_partition(1, 0), *[NOW] * 3)
    earlier, group = world.logs.image(), group_with({(1, 1): 0}, members=OWNER)
    store_groups(world, {"g": group})
    lag.starts.changed(earlier, world.logs.image(), (GroupsChanged(0, ((b"g", group),), 0, 0, 1),))
    world.configure(wall_ms=lambda: NOW + delay_ms)
    for target in targets:
        lag.starts.offset_listed(partition.id, Peer("10.0.0.1:2", client_id=client), target, 3 * (target == AT_LATEST))
    assert [row.records for row in (await lag.measure_groups({b"g"}))[0]] == before
    records(partition, NOW, NOW)
    await lag.prune()
    assert [row.records for row in (await lag.measure_groups({b"g"}))[0]] == [after]
    await remove_below(lag, partition, 5)
    assert await reported(lag) == {b"g": {"missed_records": after}}
    committed(world, g={(1, 0): 5})
    await lag.prune()
    assert lag.starts.offsets_in((1, 0)) == {}


@pytest.mark.parametrize(
    ("topic", "group", "lags"),
    [
        (f"{SCHEDULES_PREFIX}jobs", f"{SCHEDULES_PREFIX}jobs", [0]),
        (f"{SCHEDULES_PREFIX}jobs", "g", [1]),
        ("g", "g", [1]),
    ],
)
async def test_only_the_group_that_elects_a_scheduler_needs_no_record(
    world: Any, lag: GroupLag, make_partition: Any, topic: str, group: str, lags: list[int]
) -> None:
    world.add_topic(topic, 1, 1)
    partition = make_partition(1, 0, topic)
    store_groups(world, {group: group_with({}, members=OWNER)})
    await lag.measure_groups({group.encode()})
    records(partition, NOW)
    assert [row.records for row in (await lag.measure_groups({group.encode()}))[0]] == lags


async def test_the_losses_of_other_groups_are_not_reported(world: Any, lag: GroupLag, make_partition: Any) -> None:
    world.add_topic("orders", 1, 1)
    records(partition := make_partition(1, 0), NOW, NOW)
    committed(world, a={(1, 0): 0}, b={(1, 0): 0})
    await remove_below(lag, partition, 2)
    assert [report.group for report in await lag.reports([], {b"b"})] == [b"b"]


async def test_an_abandoned_group_has_no_deleted_offsets(world: Any, lag: GroupLag, make_partition: Any) -> None:
    world.add_topic("orders", 1, 1)
    records(partition := make_partition(1, 0), *[NOW] * 5)
    partition.log_start_offset = 5
    committed(world, a={(1, 0): 1})
    world.configure(wall_ms=lambda: NOW + ABANDONED_MS)
    assert await reported(lag) == {}


@pytest.mark.parametrize("is_queue", [False, True])
async def test_retention_gives_no_notice_for_offsets_without_records(
    world: Any, lag: GroupLag, make_partition: Any, is_queue: bool
) -> None:
    world.add_topic("orders", 1, 1)
    partition = make_partition(1, 0, retention_bytes=100)
    partition.append(bytes(hole_batch(0, 0, 1)))
    partition.segments = [SegmentInfo(0, 1, 100, NOW, False)]
    store_groups(world, {"g": group_with({(1, 0): 0}, share=is_queue)})
    await lag.refresh()
    assert [row.retention_ratio for row in lag.rows] == [0]


async def test_a_replica_that_is_being_removed_has_no_assumed_start(
    world: Any, lag: GroupLag, make_partition: Any
) -> None:
    world.add_topic("orders", 1, 1)
    make_partition(1, 0)
    world.partitions.local = Mock(side_effect=NotLeader)
    store_groups(world, {"g": group_with({}, members=OWNER)})
    await lag.refresh()
    assert lag.rows == []


@pytest.mark.parametrize(
    ("usage", "emptied_ms", "may_restart"),
    [(Usage.USED_ONCE, NOW, True), (Usage.USED_ONCE, NOW - RESTART_MS, False), (Usage.REPLACED, NOW, False)],
)
async def test_only_a_group_that_was_just_used_once_may_restart(
    world: Any, lag: GroupLag, make_partition: Any, usage: Usage, emptied_ms: int, may_restart: bool
) -> None:
    world.add_topic("orders", 1, 1)
    records(make_partition(1, 0), NOW)
    store_groups(world, {"g": group_with({(1, 0): 0}, emptied_ms=emptied_ms)})
    lag.usage.of = lambda *_: {1: usage}
    await lag.refresh()
    assert [row.may_restart for row in lag.rows] == [may_restart]


async def test_a_cluster_without_groups_has_no_reports(world: Any, lag: GroupLag, make_partition: Any) -> None:
    world.add_topic("orders", 1, 1)
    records(make_partition(1, 0), NOW)
    await lag.observe()
    assert await lag.reports([], set()) == []


# -- queues -----------------------------------------------------------------------------------------------


@pytest.fixture
def queue_row(world: Any, lag: GroupLag, make_partition: Any) -> Any:
    """Return the row of a queue with these `runs` of delivered jobs. Its two jobs are 80 s and 10 s old."""

    async def measure(*runs: Run, **config: Any) -> Lag:
        world.add_topic("orders", 1, 1)
        records(make_partition(1, 0, **{"retention_ms": 100_000} | config), NOW - 80_000, NOW - 10_000)
        offset, state = encode_runs(runs, runs[-1].end if runs else 0)
        entry = OffsetEntry(offset, 1, b"", NOW, b"", 0, 1, 0, state)
        store_groups(world, {"q": GroupState(offsets=PersistentMap([((1, 0), entry)]), share=True)})
        await lag.refresh()
        [row] = lag.rows
        return row

    return measure


@pytest.mark.parametrize(
    ("runs", "wait_seconds"),
    [([], 80), ([Run(0, 1, 1, RunState.LOCKED)], 10), ([Run(0, 1, 1, due_ms=NOW - 30_000)], 30)],
    ids=["undelivered", "running", "overdue retry"],
)
async def test_a_queue_waits_for_the_job_that_has_been_due_longest(
    queue_row: Any, runs: list[Run], wait_seconds: int
) -> None:
    assert (await queue_row(*runs)).wait_seconds == wait_seconds


@pytest.mark.parametrize(
    ("oldest", "unscheduled_age", "unscheduled_ratio"),
    [
        (Run(0, 1, due_ms=NOW + 19_000), 10, 0.1),
        (Run(0, 1, due_ms=NOW + 20_000), 10, 0.8),
        (Run(0, 1, 1, due_ms=NOW + 19_000), 80, 0.8),
    ],
    ids=["scheduled in time", "scheduled too late", "retry"],
)
async def test_a_scheduled_job_is_exempt_from_the_retention_notice_if_it_is_due_in_time(
    queue_row: Any, oldest: Run, unscheduled_age: int, unscheduled_ratio: float
) -> None:
    row = await queue_row(oldest)
    assert row.retention_ratio == 0.8
    assert (row.queue.unscheduled_age_seconds, row.queue.unscheduled_ratio) == (unscheduled_age, unscheduled_ratio)


async def test_a_scheduled_job_does_not_exempt_an_older_running_one(queue_row: Any) -> None:
    row = await queue_row(Run(0, 1, 1, RunState.LOCKED), Run(1, 2, due_ms=NOW + 1_000))
    assert row.queue.unscheduled_ratio == 0.8


async def test_a_ratio_below_the_notice_includes_scheduled_jobs(queue_row: Any) -> None:
    row = await queue_row(Run(0, 1, due_ms=NOW + 1_000), retention_ms=200_000)
    assert row.queue.unscheduled_ratio == 0.4


async def test_a_scheduled_job_is_not_exempt_from_the_size_limit(queue_row: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(FakePartition, "size_from", lambda self, offset: 90 if offset == 0 else 45)
    row = await queue_row(Run(0, 1, due_ms=NOW + 1_000), retention_ms=-1, retention_bytes=100)
    assert row.queue.unscheduled_ratio == 0.9


async def test_a_queue_has_no_wait_if_its_leader_changes_during_the_measurement(
    queue_row: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(FakePartition, "latest_offset", Mock(side_effect=[2, NotLeader, NotLeader]))
    row = await queue_row(Run(0, 1, due_ms=NOW + 1_000))
    assert (row.wait_seconds, row.queue.unscheduled_age_seconds, row.queue.unscheduled_ratio) == (None, None, 0.8)


async def test_a_queue_without_a_stored_state_starts_at_its_offset(
    world: Any, lag: GroupLag, make_partition: Any
) -> None:
    world.add_topic("orders", 1, 1)
    records(make_partition(1, 0), NOW - 80_000, NOW - 10_000)
    store_groups(world, {"q": group_with({(1, 0): 1}, share=True)})
    await lag.refresh()
    assert [(row.wait_seconds, row.queue.unscheduled_age_seconds) for row in lag.rows] == [(10, 10)]


async def test_a_scheduled_job_of_unknown_age_is_not_exempt(queue_row: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_lag, "MAX_READS", 0)
    monkeypatch.setattr(FakePartition, "size_from", lambda self, offset: 90)
    row = await queue_row(Run(0, 2, due_ms=NOW + 1_000), retention_bytes=100)
    assert (row.age_seconds, row.queue.unscheduled_ratio) == (None, 0.9)
