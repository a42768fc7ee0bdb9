"""Build the output rows for a group's members, assignments, offsets and lag."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from flyq.cli.common.group_names import id_text, member_text, unknown_group
from flyq.cli.common.results import error_document, error_of
from flyq.client.consumer.lag import OffsetLag
from flyq.model.errors import FlyqError, UnknownGroup
from flyq.model.ids import TopicPartition
from flyq.model.messages.offset import GroupInfo, MemberInfo

if TYPE_CHECKING:
    from flyq.client.api import Client

_STANDING_SECONDS = 3.0
"""Timeout for measuring lag, so that an unresponsive leader cannot block the command."""

Key = tuple[int, int]
"""Topic id, partition."""
Standings = Mapping[tuple[bytes, TopicPartition], OffsetLag | FlyqError]


async def topic_names(client: Client) -> dict[int, str]:
    """Topic ids to names."""
    return {topic.topic_id: topic.name for topic in await client.admin.list_topics()}


def positions(info: GroupInfo, names: Mapping[int, str]) -> dict[TopicPartition, int]:
    """Return the committed offset of each committed or assigned partition, or -1 if nothing is committed."""
    found: dict[TopicPartition, int] = {}
    for member in info.members:
        for topic_id, partition in member.assigned:
            if topic_id in names:
                found[TopicPartition(names[topic_id], partition)] = -1
    for entry in info.offsets:
        if entry.topic_id in names:
            found[TopicPartition(names[entry.topic_id], entry.partition)] = entry.offset
    return dict(sorted(found.items()))


async def group_standings(
    client: Client, infos: Sequence[GroupInfo], names: Mapping[int, str]
) -> dict[tuple[bytes, TopicPartition], OffsetLag | FlyqError]:
    """Measure the lag at every position of these groups. A position shared by several groups is measured once."""
    calls, gate = client.admin._groups, asyncio.Semaphore(4)
    wanted = {info.group: positions(info, names) for info in infos}

    async def one(layer: dict[TopicPartition, int]) -> list[tuple[TopicPartition, int, OffsetLag | FlyqError]]:
        async with gate:
            found = await calls.measure_lag(layer, timeout=_STANDING_SECONDS)
        return [(tp, layer[tp], standing) for tp, standing in found.items()]

    told = {
        (tp, offset): standing
        for found in await asyncio.gather(*map(one, layers(wanted.values())))
        for tp, offset, standing in found
    }
    return {
        (group, tp): told[tp, max(0, offset)]
        for group, there in wanted.items()
        for tp, offset in there.items()
        if (tp, max(0, offset)) in told
    }


def layers(wanted: Iterable[Mapping[TopicPartition, int]]) -> list[dict[TopicPartition, int]]:
    """Split the distinct positions into requests with at most one offset per partition. No commit counts as 0."""
    different: dict[TopicPartition, dict[int, None]] = {}
    for there in wanted:
        for tp, offset in there.items():
            different.setdefault(tp, {})[max(0, offset)] = None
    found: list[dict[TopicPartition, int]] = []
    for tp, offsets in different.items():
        for at, offset in enumerate(offsets):
            if at == len(found):
                found.append({})
            found[at][tp] = offset
    return found


def group_document(info: GroupInfo, names: Mapping[int, str], found: Standings, now_ms: int) -> dict[str, Any]:
    """Build a group's `describe` document. An unknown lag is None, as is any total that includes it."""
    offsets = offset_rows(info, names, found, now_ms)
    committed = [row for row in offsets if row["committed"] is not None]
    known = [row for row in committed if row["lag_records"] is not None]
    seconds = [row["lag_seconds"] for row in committed]
    return {
        "group": id_text(info.group),
        "state": info.state,
        "coordinator": None if info.coordinator < 0 else info.coordinator,
        "leader_epoch": info.leader_epoch,
        "configs": dict(sorted(info.configs.items())),
        "lag_records": sum(row["lag_records"] for row in known) if len(known) == len(committed) else None,
        "lag_seconds": max(seconds, default=0.0) if None not in seconds else None,
        "members": [member_row(member, names) for member in info.members],
        "offsets": offsets,
    }


def member_row(member: MemberInfo, names: Mapping[int, str]) -> dict[str, Any]:
    assigned = sorted((names.get(topic_id, f"#{topic_id}"), partition) for topic_id, partition in member.assigned)
    return {
        "member": member_text(member.member),
        "instance": None if member.instance is None else id_text(member.instance),
        "client_id": member.client_id,
        "host": member.host,
        "epoch": member.epoch,
        "away": member.away,
        "topics": list(member.topics),
        "assigned": [{"topic": topic, "partition": partition} for topic, partition in assigned],
    }


def offset_rows(info: GroupInfo, names: Mapping[int, str], found: Standings, now_ms: int) -> list[dict[str, Any]]:
    """Build a row for each committed or assigned partition."""
    entries = {
        TopicPartition(names[entry.topic_id], entry.partition): entry
        for entry in info.offsets
        if entry.topic_id in names
    }
    owners = {
        TopicPartition(names[topic_id], partition): member
        for member in info.members
        for topic_id, partition in member.assigned
        if topic_id in names
    }
    rows = []
    for tp in positions(info, names):
        entry, owner = entries.get(tp), owners.get(tp)
        standing = found.get((info.group, tp))
        there = standing if isinstance(standing, OffsetLag) else None
        committed = entry is not None and there is not None
        rows.append(
            {
                "topic": tp.topic,
                "partition": tp.partition,
                "committed": None if entry is None else entry.offset,
                "end": there.end if there is not None else None,
                "lag_records": there.lag if committed and there is not None else None,
                "lag_seconds": lag_seconds(there, now_ms) if committed else None,
                "committed_at_ms": None if entry is None else entry.time_ms,
                "metadata": None if entry is None else id_text(entry.metadata),
                "member": None if owner is None else member_text(owner.member),
                "client_id": None if owner is None else owner.client_id,
                "error": error_document(standing) if isinstance(standing, FlyqError) else None,
            }
        )
    return rows


def lag_seconds(standing: OffsetLag | None, now_ms: int) -> float | None:
    """Return the age of the next unread record: 0 at the end of the log, None if unknown."""
    if standing is None:
        return None
    if not standing.lag:
        return 0.0
    return None if standing.waiting_ms is None else max(0, now_ms - standing.waiting_ms) / 1000


def assigned_text(assigned: Sequence[Mapping[str, Any]]) -> str:
    """`orders 0-3,7; events 1`"""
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


def info_error(info: GroupInfo) -> FlyqError | None:
    if info.error == UnknownGroup.code:
        return unknown_group(info.group)
    return error_of(info)
