"""Build the output rows for a group's members, assignments, offsets and lag."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from flyq.cli.common.group_names import member_text, unknown_group
from flyq.cli.common.output import Column
from flyq.cli.common.results import error_document, error_of
from flyq.client.admin.lag import LagReader
from flyq.host.clock import SystemClock
from flyq.model.errors import FlyqError, UnknownGroup
from flyq.model.inputs.typed_names import id_text
from flyq.model.messages.offset import GroupInfo, MemberInfo
from flyq.model.reports.group_lag import queue_fields
from flyq.model.reports.group_reports import GroupReports, retention_fields, unknown_field
from flyq.model.reports.lag_rows import (
    LagTotal,
    Measured,
    PartitionLag,
    committed_offsets,
    partition_lags,
    uncommitted_offsets,
    unscheduled_offsets,
)
from flyq.model.reports.pauses import pause_document

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient

_LAG_TIMEOUT_SECONDS = 3.0
"""Timeout for measuring lag, so that an unresponsive leader cannot block the command."""


async def topic_names(client: AdminClient) -> dict[int, str]:
    """Return the topic names by ID."""
    return {topic.topic_id: topic.name for topic in await client.admin.list_topics()}


async def group_documents(
    client: AdminClient, infos: Sequence[GroupInfo], names: Mapping[int, str], *, with_lag: bool = True
) -> list[dict[str, Any]]:
    """Measure the lag of groups, and build their `describe` documents."""
    cluster, wanted = client._require_open_cluster(), infos if with_lag else ()
    offsets = [
        key
        for info in wanted
        for key in committed_offsets(info) + unscheduled_offsets(info) + uncommitted_offsets(info, of_queues=True)
    ]
    measured, reports = await asyncio.gather(
        LagReader(cluster, names, cluster.link_wait(_LAG_TIMEOUT_SECONDS)).read(offsets),
        client.admin._groups.reports([info for info in wanted if not info.share]),
    )
    now_ms = SystemClock().wall_ms()
    return [describe_group(info, names, measured, reports, now_ms) for info in infos]


def describe_group(
    info: GroupInfo, names: Mapping[int, str], measured: Measured, reports: GroupReports, now_ms: int
) -> dict[str, Any]:
    """Build a group's `describe` document."""
    rows = partition_lags(info, names, measured, reports, now_ms, of_queues=True)
    rows.sort(key=lambda row: (row.topic, row.partition))
    total, owners = LagTotal.of(rows), {key: member for member in info.members for key in member.assigned}
    return {
        "group": id_text(info.group),
        "state": info.state,
        "coordinator": None if info.coordinator < 0 else info.coordinator,
        "leader_epoch": info.leader_epoch,
        "configs": dict(sorted(info.configs.items())),
        "lag_records": total.lag,
        "lag_seconds": total.seconds,
        "members": [member_row(member, names) for member in info.members],
        "offsets": [_offset_row(row, owners.get((row.topic_id, row.partition))) for row in rows],
        **({"queue": True} if info.share else {}),
        **({"pauses": [pause_document(pause) for pause in info.pauses]} if info.pauses else {}),
        **total.queue_fields(),
        **unknown_field(total.unknown_starts),
        **retention_fields(*reports.of(info.group)),
    }


def member_row(member: MemberInfo, names: Mapping[int, str]) -> dict[str, Any]:
    assigned = sorted((names.get(topic_id, f"#{topic_id}"), partition) for topic_id, partition in member.assigned)
    return {
        "member": member_text(member.member),
        "instance": None if member.instance is None else id_text(member.instance),
        "client_id": member.client_id,
        "host": member.host,
        "epoch": member.epoch,
        # Whether this is a static member that has left temporarily.
        "away": member.away,
        "topics": list(member.topics),
        "assigned": [{"topic": topic, "partition": partition} for topic, partition in assigned],
    }


def _offset_row(row: PartitionLag, owner: MemberInfo | None) -> dict[str, Any]:
    entry = row.entry
    return {
        "topic": row.topic,
        "partition": row.partition,
        "committed": None if entry is None else entry.offset,
        "end": row.end,
        "lag_records": row.lag,
        "lag_seconds": row.seconds,
        "committed_at_ms": None if entry is None else entry.time_ms,
        "metadata": None if entry is None else id_text(entry.metadata),
        "member": None if owner is None else member_text(owner.member),
        "client_id": None if owner is None else owner.client_id,
        "error": None if row.error is None else error_document(row.error),
        **queue_fields(row.jobs, row.unscheduled_seconds),
        **({} if row.report is None else retention_fields(row.report)),
    }


JOB_COLUMNS = tuple(
    Column(state.upper(), state, number=True) for state in ("waiting", "running", "retrying", "scheduled")
)


def with_job_cells(rows: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Add the keys of `JOB_COLUMNS` to rows. Unlike JSON, tables leave scheduled jobs out of retries and time lag."""
    found = []
    for row in rows:
        found.append(cells := {**row, **{column.key: row.get("jobs", {}).get(column.key) for column in JOB_COLUMNS}})
        if cells["scheduled"]:
            cells["retrying"] -= cells["scheduled"]
            cells["lag_seconds"] = row.get("unscheduled_lag_seconds")
    return found


def assigned_text(assigned: Sequence[Mapping[str, Any]]) -> str:
    """Format an assignment, such as `orders 0-3,7; events 1`."""
    by_topic: dict[str, list[int]] = {}
    for part in assigned:
        by_topic.setdefault(part["topic"], []).append(part["partition"])
    return "; ".join(f"{topic} {ranges(numbers)}" for topic, numbers in by_topic.items()) or "-"


def ranges(numbers: Sequence[int]) -> str:
    """Format ascending numbers as ranges, such as `0-3,7`."""
    found: list[list[int]] = []
    for number in numbers:
        if found and found[-1][1] == number - 1:
            found[-1][1] = number
        else:
            found.append([number, number])
    return ",".join(str(first) if first == last else f"{first}-{last}" for first, last in found) or "-"


def group_error(info: GroupInfo) -> FlyqError | None:
    if info.error == UnknownGroup.code:
        return unknown_group(info.group)
    return error_of(info)
