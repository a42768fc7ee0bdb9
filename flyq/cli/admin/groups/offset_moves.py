"""Plan, preview, confirm and apply changes to committed offsets."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from flyq.cli.admin.groups.offset_files import FileOffset
from flyq.cli.admin.groups.offset_plan import Bounds, CurrentOffset, Move, ResetTarget, To, plan
from flyq.cli.admin.groups.view import info_error
from flyq.cli.common.group_names import id_text
from flyq.cli.common.options import confirm
from flyq.cli.common.output import JSON, PARTITION_KEY, Column, emit_json, emit_table, note
from flyq.cli.common.results import Results, error_from
from flyq.model.errors import FlyqError, GroupHasMembers, UnknownGroup, UnknownPartition, UnknownTopic
from flyq.model.ids import TopicPartition
from flyq.model.messages.offset import ResetPartition

if TYPE_CHECKING:
    from flyq.client.api import Client
    from flyq.model.messages.offset import GroupInfo

_SHOWN = 50
"""Maximum number of plan lines shown before the confirmation prompt."""


class GroupPlan(NamedTuple):
    """A group's planned offset changes, or the error that prevents them."""

    group: bytes
    moves: Sequence[Move] = ()
    error: FlyqError | None = None


class Topics(NamedTuple):
    """Topic names by ID, and IDs and partition counts by name."""

    names: Mapping[int, str]
    ids: Mapping[str, int]
    partitions: Mapping[str, int]


async def topics_of(client: Client) -> Topics:
    found = await client.admin.list_topics()
    return Topics(
        {topic.topic_id: topic.name for topic in found},
        {topic.name: topic.topic_id for topic in found},
        {topic.name: len(topic.partitions) for topic in found},
    )


def current_of(info: GroupInfo, topics: Topics) -> dict[TopicPartition, CurrentOffset]:
    """Return a group's committed offsets, omitting deleted topics."""
    return {
        TopicPartition(topics.names[entry.topic_id], entry.partition): CurrentOffset(
            entry.offset, entry.index, entry.metadata
        )
        for entry in info.offsets
        if entry.topic_id in topics.names
    }


async def bounds_of(client: Client, tps: Iterable[TopicPartition], goal: ResetTarget) -> dict[TopicPartition, Bounds]:
    """Fetch each partition's bounds. Raises if any lookup fails, so that no offset is reset unchecked."""
    wanted = list(dict.fromkeys(tps))
    starts = await client.admin.list_offsets(dict.fromkeys(wanted, "earliest"))
    ends = await client.admin.list_offsets(dict.fromkeys(wanted, "latest"))
    timed = {}
    if goal.kind is To.TIME:
        timed = await client.admin.list_offsets(dict.fromkeys(wanted, goal.value))
    return {
        tp: Bounds(
            starts[tp].offset,
            ends[tp].offset,
            min(timed[tp].offset, ends[tp].offset) if tp in timed and timed[tp].offset >= 0 else None,
        )
        for tp in wanted
    }


async def plan_goal(
    client: Client,
    groups: Sequence[bytes],
    chosen: Sequence[TopicPartition] | None,
    numbers: Sequence[int] | None,
    goal: ResetTarget,
    topics: Topics,
) -> list[GroupPlan]:
    """Plan each group's reset for the `chosen` partitions or, if None, for those with a committed offset."""
    infos = await client.admin._groups.describe(groups)
    now = {group: current_of(info, topics) for group, info in infos.items()}
    parts: dict[bytes, list[TopicPartition]] = {}
    for group in groups:
        mine = now[group] if chosen is None else chosen
        parts[group] = [tp for tp in mine if chosen is not None or numbers is None or tp.partition in numbers]
    bounds = await bounds_of(client, (tp for tps in parts.values() for tp in tps), goal)
    plans = []
    for group in groups:
        error = _hindrance(infos[group], new=chosen is not None)
        if error is None and not parts[group]:
            error = UnknownPartition("the group has no matching committed offsets; specify the topics to reset")
        try:
            moves = plan(goal, {tp: bounds[tp] for tp in parts[group]}, now[group]) if error is None else []
        except FlyqError as refused:
            moves, error = [], refused
        plans.append(GroupPlan(group, moves, error))
    return plans


async def plan_file(client: Client, wanted: Mapping[bytes, Sequence[FileOffset]], topics: Topics) -> list[GroupPlan]:
    """Plan each group's reset from a file. A missing topic or partition fails that group's whole plan."""
    goal = ResetTarget(To.FILE)
    infos = await client.admin._groups.describe(list(wanted))
    plans: list[GroupPlan] = []
    good: dict[bytes, dict[TopicPartition, tuple[int, bytes]]] = {}
    for group, offsets in wanted.items():
        error = _hindrance(infos[group], new=True) or _missing(offsets, topics)
        if error is not None:
            plans.append(GroupPlan(group, error=error))
        else:
            good[group] = {TopicPartition(at.topic, at.partition): (at.offset, at.metadata) for at in offsets}
    bounds = await bounds_of(client, (tp for tps in good.values() for tp in tps), goal)
    for group, to in good.items():
        moves = plan(goal, {tp: bounds[tp] for tp in to}, current_of(infos[group], topics), to)
        plans.append(GroupPlan(group, moves))
    order = list(wanted)
    return sorted(plans, key=lambda one: order.index(one.group))


def _hindrance(info: GroupInfo, *, new: bool) -> FlyqError | None:
    """Return the error that prevents a reset, if any. With `new`, a missing group is allowed and will be created."""
    if info.members:
        return GroupHasMembers(
            f"the group has {len(info.members)} members; stop them or use remove-members, then retry"
        )
    error = info_error(info)
    return None if new and isinstance(error, UnknownGroup) else error


def _missing(offsets: Sequence[FileOffset], topics: Topics) -> FlyqError | None:
    for at in offsets:
        if at.topic not in topics.partitions:
            return UnknownTopic(f"there is no topic {at.topic!r}")
        if at.partition >= topics.partitions[at.topic]:
            return UnknownPartition(
                f"{at.topic} has {topics.partitions[at.topic]} partitions; partition {at.partition} does not exist"
            )
    return None


# -- applying ---------------------------------------------------------------------------------------------


async def apply_plans(
    client: Client, plans: Sequence[GroupPlan], topics: Topics, *, dry_run: bool, yes: bool
) -> Results:
    """Confirm and apply the plans. A group's reset fails if its offsets have changed since planning."""
    going = [one for one in plans if one.error is None]
    for one in going:
        if one.group != one.group.strip():
            note(f"flyq: warning: the group ID {id_text(one.group)!r} starts or ends with white space")
        _show_counts(one)
    if going and not dry_run and not yes:
        _show(going)
        moves = sum(len(one.moves) for one in going)
        confirm(f"Set {moves} committed offsets of {len(going)} groups?", yes=False)
    results, timeout_ms = Results(), client.settings.request_timeout_ms
    for one in plans:
        error = one.error
        if error is None:
            resets = [
                ResetPartition(
                    topics.ids[move.tp.topic],
                    move.tp.partition,
                    move.after,
                    metadata=move.metadata,
                    expected=move.entry,
                )
                for move in one.moves
            ]
            request = client.admin._groups.reset_offsets(one.group, resets, timeout_ms=timeout_ms, dry_run=dry_run)
            error = await error_from(request)
        _tell(results, one, error, dry_run=dry_run)
    return results


def _tell(results: Results, one: GroupPlan, error: FlyqError | None, *, dry_run: bool) -> None:
    name = id_text(one.group)
    if error is not None:
        results.add(
            name, "reset", error, group=name, topic=None, partition=None, before=None, after=None, asked=None, lag=None
        )
        return
    for move in one.moves:
        results.add(
            f"{name} {move.tp}",
            "would be reset" if dry_run else "reset",
            group=name,
            topic=move.tp.topic,
            partition=move.tp.partition,
            before=move.before,
            after=move.after,
            asked=move.asked,
            lag=move.lag,
        )


def _show_counts(one: GroupPlan) -> None:
    shifts = [move.after - move.before for move in one.moves if move.before is not None]
    skipped, repeated = sum(max(0, shift) for shift in shifts), sum(max(0, -shift) for shift in shifts)
    lag = sum(move.lag for move in one.moves)
    note(f"{id_text(one.group)}: {skipped:,} records to skip, {repeated:,} to read again; {lag:,} left to read")


def _show(plans: Sequence[GroupPlan]) -> None:
    lines = [
        f"{id_text(one.group)} {move.tp}: {'nothing' if move.before is None else move.before} -> {move.after}"
        + (f" ({move.asked} is not in the log)" if move.asked != move.after else "")
        for one in plans
        for move in one.moves
    ]
    for line in lines[:_SHOWN]:
        note(line)
    if len(lines) > _SHOWN:
        note(f"... and {len(lines) - _SHOWN} more; --dry-run shows all")


MOVE_COLUMNS = (
    Column("GROUP", "group"),
    *PARTITION_KEY,
    Column("BEFORE", "before", number=True),
    Column("AFTER", "after", number=True),
    Column("ASKED", "asked", number=True),
    Column("LAG", "lag", number=True),
    Column("RESULT", "result"),
)


def finish(results: Results, form: str) -> int:
    """Print each partition's result, and return the exit code."""
    if form == JSON:
        emit_json({"results": results.rows})
    else:
        rows: list[dict[str, Any]] = [row for row in results.rows if row["error"] is None]
        if rows:
            emit_table(rows, MOVE_COLUMNS)
    return results.finish_quietly()
