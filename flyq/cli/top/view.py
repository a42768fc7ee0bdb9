"""Compute and sort the `flyq top` rows from two samples (successive polls of the cluster), without I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from flyq.cli.state.sample import Sample
from flyq.model.inputs.typed_names import id_text
from flyq.model.messages.cluster import PartitionDescription
from flyq.model.messages.core import LogInfo
from flyq.model.reports.group_lag import jobs_field
from flyq.model.reports.group_reports import unknown_field
from flyq.model.reports.lag_rows import LagTotal, counted_lags, partition_lags
from flyq.model.reports.limits import fair_share

THROUGHPUT, TROUBLE, NAME = "throughput", "trouble", "name"
SORTS = (THROUGHPUT, TROUBLE, NAME)

Row = dict[str, Any]
Key = tuple[int, int]


class Rate(NamedTuple):
    """Records and bytes per second, or None if unknown."""

    records: float | None
    bytes: float | None


def rates(before: Sample | None, current: Sample) -> dict[Key, Rate]:
    """Compute each partition's rate from the growth of its leader's log.

    If the log start offset moved or the log shrank, bytes are estimated from the mean record size.
    """
    found: dict[Key, Rate] = {}
    seconds = current.logs_requested_at - before.logs_requested_at if before is not None else 0.0
    if before is None or seconds <= 0:
        return found
    for key, log in current.logs.items():
        old = before.logs.get(key)
        if old is not None and old.log_end_offset >= 0 and log.log_end_offset >= 0:
            records = max(0, log.log_end_offset - old.log_end_offset)
            found[key] = Rate(records / seconds, _bytes(old, log, records) / seconds)
    return found


def _bytes(old: LogInfo, log: LogInfo, records: int) -> float:
    if log.first_offset_on_disk == old.first_offset_on_disk and log.size >= old.size:
        return log.size - old.size if records else 0.0
    retained = log.log_end_offset - log.first_offset_on_disk
    return records * log.size / retained if retained > 0 else 0.0


def total(values: Iterable[float | None]) -> float | None:
    """Sum the known values. Return None if there are none."""
    known = [value for value in values if value is not None]
    return sum(known) if known else None


def partition_row(state: PartitionDescription, rate: Rate | None) -> Row:
    """Build a partition's row.

    `replica_lag` is the largest follower lag in records. `replica_lag_seconds` is the longest time since a lagging
    follower was caught up.
    """
    measured = [follower for follower in state.followers if follower.lag_records >= 0]
    lag_times_ms = [
        follower.caught_up_ms for follower in measured if follower.lag_records and follower.caught_up_ms >= 0
    ]
    return {
        "topic": state.topic,
        "partition": state.partition,
        "leader": state.leader,
        "replicas": [broker for broker in state.replicas if broker in state.isr or broker not in state.adding],
        "isr": list(state.isr),
        "records_per_second": None if rate is None else rate.records,
        "bytes_per_second": None if rate is None else rate.bytes,
        "replica_lag": max((follower.lag_records for follower in measured), default=None),
        "replica_lag_seconds": max(lag_times_ms, default=0) / 1000 if measured else None,
        "problems": [problem.reason for problem in state.problems],
    }


def topic_row(topic: str, rows: Sequence[Row]) -> Row:
    """Aggregate a topic's partition rows. `in_sync` counts the partitions with all replicas in sync."""
    leaders: dict[int, int] = {}
    for row in rows:
        if row["leader"] is not None:
            leaders[row["leader"]] = leaders.get(row["leader"], 0) + 1
    return {
        "topic": topic,
        "partitions": len(rows),
        "leaders": [{"broker": broker, "partitions": count} for broker, count in sorted(leaders.items())],
        "leaderless": sum(row["leader"] is None for row in rows),
        "in_sync": sum(len(row["isr"]) >= len(row["replicas"]) for row in rows),
        "records_per_second": total(row["records_per_second"] for row in rows),
        "bytes_per_second": total(row["bytes_per_second"] for row in rows),
        "replica_lag": max((row["replica_lag"] for row in rows if row["replica_lag"] is not None), default=None),
        "replica_lag_seconds": max(
            (row["replica_lag_seconds"] for row in rows if row["replica_lag_seconds"] is not None), default=None
        ),
        "troubled": sum(bool(row["problems"]) for row in rows),
    }


def broker_rows(current: Sample, partitions: Sequence[Row]) -> list[Row]:
    """Build a row for each broker, responsive or not. A broker's throughput covers the partitions that it leads."""
    rows = []
    for broker in current.cluster.brokers:
        led = [row for row in partitions if row["leader"] == broker.broker_id]
        unresponsive = current.unresponsive.get(broker.broker_id)
        rows.append(
            {
                "broker": broker.broker_id,
                # "silent" means that the broker did not respond.
                "state": "fenced" if broker.fenced else "silent" if unresponsive is not None else "live",
                "controller": broker.broker_id == current.cluster.controller,
                # The numbers of partitions that the broker leads, has a replica of, and is in the ISR of.
                "leads": broker.leads,
                "replicas": broker.replicas,
                "in_sync": broker.in_sync,
                "records_per_second": total(row["records_per_second"] for row in led),
                "bytes_per_second": total(row["bytes_per_second"] for row in led),
                "reasons": current.health.get(broker.broker_id, []) if unresponsive is None else [unresponsive],
            }
        )
    return rows


def group_rows(current: Sample, *, every_group: bool = True) -> list[Row]:
    """Build a row for each group, with its lag in records over the sampled topics.

    The lag is None if a high watermark is unknown or the sample lacks the group's offsets. Without `every_group`,
    groups that have no offset or assignment in the sampled topics are omitted. The command adds `lag_seconds`.
    """
    starts = {key: log.log_start_offset for key, log in current.logs.items()}
    ends = {(state.topic_id, state.partition): state.high_watermark for state in current.states}
    ranges = {key: (starts.get(key, 0), end) for key, end in ends.items() if end >= 0}
    counted = counted_lags(current.groups.values(), ranges)
    names = {state.topic_id: state.topic for state in current.states}
    rows = []
    for listing in current.listings:
        info = current.groups.get(listing.group)
        lags = [] if info is None else partition_lags(info, names, counted, current.reports, current.wall_ms)
        if not lags and not every_group:
            continue
        summed = LagTotal.of(lags)
        rows.append(
            {
                "group": id_text(listing.group),
                "state": listing.state,
                "members": listing.members,
                "partitions": listing.partitions,
                "lag_records": None if info is None else summed.lag,
                "lag_seconds": None,
                **unknown_field(summed.unknown_starts),
                **jobs_field(None if summed.lag is None else summed.jobs),
            }
        )
    return rows


def health_key(row: Row) -> tuple[Any, ...]:
    """Sort key for topic and partition rows, least healthy first."""
    return (
        -row.get("leaderless", int(row["leader"] is None if "leader" in row else 0)),
        # "troubled" is the number of a topic's partitions that have a problem.
        -row.get("troubled", len(row.get("problems", ()))),
        -(row["replica_lag"] or 0),
    )


def throughput_key(row: Row) -> tuple[Any, ...]:
    """Sort key, highest throughput first."""
    return (-(row["bytes_per_second"] or 0), -(row["records_per_second"] or 0))


def order(sort: str, name: Callable[[Row], Any]) -> Callable[[Row], tuple[Any, ...]]:
    """Return the sort key for topics and partitions."""
    if sort == TROUBLE:
        return lambda row: (*health_key(row), *throughput_key(row), name(row))
    if sort == THROUGHPUT:
        return lambda row: (*throughput_key(row), *health_key(row), name(row))
    return lambda row: (name(row),)


def group_order(sort: str) -> Callable[[Row], tuple[Any, ...]]:
    """Return the sort key for groups: by name, or largest lag first.

    With `TROUBLE`, groups that have lag but no members come before all others.
    """
    if sort == NAME:
        return lambda row: (row["group"],)
    if sort == TROUBLE:
        return lambda row: (not (row["lag_records"] and not row["members"]), -(row["lag_records"] or 0), row["group"])
    return lambda row: (-(row["lag_records"] or 0), row["group"])


def view(before: Sample | None, current: Sample, *, sort: str, topics_selected: bool) -> Row:
    """Build the cluster totals and sorted tables that `flyq top` displays or prints as JSON.

    `topics_selected` is set when the user has selected topics. Healthy partitions are then included, and groups without
    a committed offset in those topics are omitted.
    """
    rate = rates(before, current)
    partitions = [partition_row(state, rate.get((state.topic_id, state.partition))) for state in current.states]
    by_topic: dict[str, list[Row]] = {}
    for row in partitions:
        by_topic.setdefault(row["topic"], []).append(row)
    cluster = current.cluster
    return {
        "at_ms": current.wall_ms,
        "seconds": None if before is None else round(current.logs_requested_at - before.logs_requested_at, 3),
        "cluster_id": cluster.cluster_id,
        "controller": cluster.controller,
        "topics_total": cluster.topics,
        "partitions_total": cluster.partitions,
        "leaderless": cluster.leaderless,
        "under_replicated": cluster.under_replicated,
        "under_min_isr": cluster.under_min_isr,
        "records_per_second": total(row["records_per_second"] for row in partitions),
        "bytes_per_second": total(row["bytes_per_second"] for row in partitions),
        "brokers": broker_rows(current, partitions),
        "topics": sorted((topic_row(*item) for item in by_topic.items()), key=order(sort, _topic)),
        "topics_left_out": 0,
        "partitions": sorted(
            (row for row in partitions if topics_selected or row["problems"]), key=order(sort, _partition)
        ),
        "partitions_left_out": 0,
        "groups": sorted(group_rows(current, every_group=not topics_selected), key=group_order(sort)),
        "groups_left_out": 0,
        "errors": list(current.errors),
    }


def _topic(row: Row) -> Any:
    return row["topic"]


def _partition(row: Row) -> Any:
    return row["topic"], row["partition"]


def truncate_tables(document: Row, rows: Mapping[str, int], sort: str = THROUGHPUT) -> Row:
    """Truncate each table to its limit in `rows`, and record the number of omitted rows.

    Unless they are sorted by name, groups with and without members share their table: abandoned ones have the most lag.
    """
    found = dict(document)
    for table, limit in rows.items():
        found[table] = fair_share(document[table], lambda row: sort != NAME and bool(row.get("members")), limit)
        found[f"{table}_left_out"] = len(document[table]) - len(found[table])
    return found
