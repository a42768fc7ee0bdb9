"""Consumer lag as computed by one broker, and the timestamp lookups that it needs."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec
import pytest

from flyq.broker.monitoring import lag as group_lag
from flyq.broker.monitoring.lag import GroupLag, Lag
from flyq.metadata.image.group_image import GroupsImage, GroupState, MemberState, OffsetEntry, OffsetsPartition
from flyq.metadata.image.image import MetadataImage, PartitionState
from flyq.metadata.image.persistent_map import PersistentMap
from flyq.model.errors import NotAvailable
from flyq.model.names import group_text
from flyq.records.builder import encode_batch, hole_batch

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
        Lag(b"b", "orders", 0, 3, 9.0), Lag(b"b", "orders", 1, 0, 0.0),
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


async def test_lag_below_the_log_start_counts_from_the_log_start(
    world: Any, lag: GroupLag, make_partition: Any
) -> None:
    world.add_topic("orders", 1, 1)
    partition = make_partition(1, 0)
    records(partition, NOW, NOW, NOW - 7_000)
    partition.log_start_offset = 2
    committed(world, a={(1, 0): 0})
    await lag.refresh()
    assert rows(lag) == [Lag(b"a", "orders", 0, 1, 7.0)]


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
    assert [row.seconds for row in lag.rows] == [1.5, 1.5]
    await asyncio.gather(*(lag.refresh() for _ in range(5)))
    assert len(partition.reads) <= 2


async def test_bounds(world: Any, lag: GroupLag, make_partition: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_lag, "MAX_ROWS", 5)
    monkeypatch.setattr(group_lag, "MAX_READS", 2)
    monkeypatch.setattr(group_lag, "MAX_CACHED_TIMESTAMPS", 1)
    world.add_topic("orders", 1, 1)
    records(make_partition(1, 0), *[NOW] * 10)
    committed(world, **{f"g{n}": {(1, 0): n} for n in range(8)})
    await lag.refresh()
    assert (len(lag.rows), lag.left_out, len(lag._timestamp_cache)) == (5, 3, 1)
    assert sum(row.seconds is None for row in lag.rows) == 3
    reported = {snapshot.name: len(snapshot.samples) for snapshot in lag.snapshots() if snapshot is not None}
    assert reported == {
        "flyq_queue_due_jobs": 0, "flyq_queue_scheduled_jobs": 0,
        "flyq_queue_jobs": 0, "flyq_queue_at_limit": 0, "flyq_queue_wait_seconds": 0, "flyq_queue_retention_ratio": 0,
        "flyq_consumer_group_lag": 5, "flyq_consumer_group_lag_seconds": 2, "flyq_consumer_group_lag_left_out": 1,
        "flyq_consumer_group_members": 5, "flyq_consumer_group_state": 5, "flyq_consumer_group_rebalances_total": 5,
        "flyq_group_metrics_left_out": 1,
    }  # fmt: skip
    assert samples(lag.snapshots(), "flyq_group_metrics_left_out") == {("lag_seconds",): 3, ("groups",): 3}


def samples(snapshots: Any, name: str) -> dict[tuple[str, ...], float]:
    return dict(sample for it in snapshots if it is not None and it.name == name for sample in it.samples)


@pytest.mark.parametrize("limit", range(1, 6))
async def test_abandoned_groups_are_left_out_first(
    world: Any, lag: GroupLag, make_partition: Any, monkeypatch: pytest.MonkeyPatch, limit: int
) -> None:
    monkeypatch.setattr(group_lag, "MAX_ROWS", limit)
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
    assert samples(lag.snapshots(), "flyq_consumer_group_lag_seconds") == {("x-stuck", "orders", "0"): 1.0}
    assert [name for (name,) in samples(lag.snapshots(), "flyq_consumer_group_members")] == expected
    assert [group.decode() for group, _, _ in await lag.lags_of_in_sync_replicas()] == expected


def test_outcomes_of_queues_with_workers_come_first(world: Any, lag: GroupLag, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(group_lag, "MAX_ROWS", 1)
    store_groups(world, {"old": group_with({}, share=True), "used": group_with({}, share=True, members=MEMBERS)})
    snapshots = lag.outcome_snapshots({(b"old", "dropped"): 0, (b"deleted", "dropped"): 0, (b"used", "dropped"): 4})
    assert samples(snapshots, "flyq_queue_outcomes_total") == {("used", "dropped"): 4}
    assert samples(snapshots, "flyq_group_metrics_left_out") == {("outcomes",): 2}


async def test_one_series_for_all_partitions_of_a_topic(world: Any, make_partition: Any) -> None:
    world.configure(wall_ms=lambda: NOW)
    lag = GroupLag(world.logs, by_topic=True)
    world.add_topic("orders", 1, 2)
    records(make_partition(1, 0), NOW - 9_000, NOW - 4_000)
    records(make_partition(1, 1), NOW - 5_000)
    committed(world, a={(1, 0): 0, (1, 1): 0})
    await lag.refresh()
    reported = {snapshot.name: list(snapshot.samples) for snapshot in lag.snapshots() if snapshot is not None}
    assert reported["flyq_consumer_group_lag"] == [(("a", "orders", ""), 3)]
    assert reported["flyq_consumer_group_lag_seconds"] == [(("a", "orders", ""), 9.0)]


def test_distinct_ids_have_distinct_labels() -> None:
    ids = [b"\xff", b"\\xff", "é".encode(), b"\\", b"\\\\", b"a\\x5c"]
    assert len({group_text(one) for one in ids}) == len(ids)
    assert group_text(b"plain name") == "plain name"
