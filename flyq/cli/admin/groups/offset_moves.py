"""Plan, preview, confirm and apply changes to committed offsets."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec.structs import replace

from flyq.cli.admin.groups.offset_files import FileOffset
from flyq.cli.admin.groups.offset_plan import Bounds, CurrentOffset, Move, ResetKind, ResetTarget, plan
from flyq.cli.common.options import confirm
from flyq.cli.common.output import JSON, PARTITION_ID_COLUMNS, Column, emit_json, emit_table, note, note_count
from flyq.cli.common.results import Results
from flyq.cli.state.groups import group_error
from flyq.model.errors import FlyqError, GroupHasMembers, UnknownGroup, UnknownPartition, UnknownTopic
from flyq.model.ids import TopicPartition
from flyq.model.inputs.typed_names import id_text
from flyq.model.messages.offset import ResetOffsetsRequest, ResetPartition

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient
    from flyq.model.messages.offset import GroupInfo

_MAX_PREVIEW_LINES = 50
"""Maximum number of plan lines shown before the confirmation prompt."""


class GroupPlan(NamedTuple):
    """A group's planned offset changes, or the error that prevents them."""

    group: bytes
    moves: Sequence[Move] = ()
    error: FlyqError | None = None
    members: int = 0


class LiveReset(NamedTuple):
    """The options of a reset that may pause a running group."""

    reason: str
    fence: bool
    wait_ms: int


class Topics(NamedTuple):
    """Topic names by ID, and IDs and partition counts by name."""

    names: Mapping[int, str]
    ids: Mapping[str, int]
    partitions: Mapping[str, int]


async def fetch_topics(client: AdminClient) -> Topics:
    found = await client.admin.list_topics()
    return Topics(
        {topic.topic_id: topic.name for topic in found},
        {topic.name: topic.topic_id for topic in found},
        {topic.name: len(topic.partitions) for topic in found},
    )


def committed_offsets(info: GroupInfo, topics: Topics) -> dict[TopicPartition, CurrentOffset]:
    """Return a group's committed offsets, omitting deleted topics."""
    return {
        TopicPartition(topics.names[entry.topic_id], entry.partition): CurrentOffset(
            entry.offset, entry.index, entry.metadata, entry.share
        )
        for entry in info.offsets
        if entry.topic_id in topics.names
    }


async def fetch_bounds(
    client: AdminClient, tps: Iterable[TopicPartition], reset_target: ResetTarget
) -> dict[TopicPartition, Bounds]:
    """Fetch each partition's start and end offsets and, for a reset to a time, the offset at that time.

    Raises if any lookup fails, so that no offset is reset without a range check.
    """
    wanted = list(dict.fromkeys(tps))
    starts = await client.admin.list_offsets(dict.fromkeys(wanted, "earliest"))
    ends = await client.admin.list_offsets(dict.fromkeys(wanted, "latest"))
    by_time = {}
    if reset_target.kind is ResetKind.TIME:
        by_time = await client.admin.list_offsets(dict.fromkeys(wanted, reset_target.value))
    return {
        tp: Bounds(
            starts[tp].offset,
            ends[tp].offset,
            min(by_time[tp].offset, ends[tp].offset) if tp in by_time and by_time[tp].offset >= 0 else None,
        )
        for tp in wanted
    }


async def plan_reset(
    client: AdminClient,
    groups: Sequence[bytes],
    selected: Sequence[TopicPartition] | None,
    partition_numbers: Sequence[int] | None,
    reset_target: ResetTarget,
    topics: Topics,
) -> list[GroupPlan]:
    """Plan each group's reset for the `selected` partitions.

    If `selected` is None, use the partitions that have a committed offset, limited to `partition_numbers` if given.
    """
    infos = await client.admin._groups.describe(groups)
    committed = {group: committed_offsets(info, topics) for group, info in infos.items()}
    partitions: dict[bytes, list[TopicPartition]] = {}
    for group in groups:
        candidates = committed[group] if selected is None else selected
        partitions[group] = [
            tp
            for tp in candidates
            if selected is not None or partition_numbers is None or tp.partition in partition_numbers
        ]
    bounds = await fetch_bounds(client, (tp for tps in partitions.values() for tp in tps), reset_target)
    plans = []
    for group in groups:
        error = _blocking_error(infos[group], allow_missing=selected is not None)
        if error is None and not partitions[group]:
            error = UnknownPartition("the group has no matching committed offsets; specify the topics to reset")
        try:
            moves = (
                plan(reset_target, {tp: bounds[tp] for tp in partitions[group]}, committed[group])
                if error is None
                else []
            )
        except FlyqError as failure:
            moves, error = [], failure
        plans.append(GroupPlan(group, moves, error, len(infos[group].members)))
        if moves and reset_target.kind is ResetKind.SHIFT and reset_target.value > 0:
            _warn_of_kafka_commits(group, infos[group])
    return plans


def _warn_of_kafka_commits(group: bytes, info: GroupInfo) -> None:
    """By default, librdkafka commits a record while its handler still runs, so a shift would skip the next one."""
    if not info.share and any(info.classic is not None or member.subscription is not None for member in info.members):
        note(
            f"flyq: warning: {id_text(group)} has Kafka clients, which may have committed the record that they are "
            "handling; to skip that record, use --to-offset with its offset plus 1"
        )


async def plan_from_file(
    client: AdminClient, wanted: Mapping[bytes, Sequence[FileOffset]], topics: Topics
) -> list[GroupPlan]:
    """Plan each group's reset from a file. A missing topic or partition fails that group's whole plan."""
    reset_target = ResetTarget(ResetKind.FILE)
    infos = await client.admin._groups.describe(list(wanted))
    plans: list[GroupPlan] = []
    valid: dict[bytes, dict[TopicPartition, tuple[int, bytes]]] = {}
    for group, offsets in wanted.items():
        error = _blocking_error(infos[group], allow_missing=True) or _missing_partition_error(offsets, topics)
        if error is not None:
            plans.append(GroupPlan(group, error=error))
        else:
            valid[group] = {
                TopicPartition(entry.topic, entry.partition): (entry.offset, entry.metadata) for entry in offsets
            }
    bounds = await fetch_bounds(client, (tp for tps in valid.values() for tp in tps), reset_target)
    for group, file_offsets in valid.items():
        moves = plan(
            reset_target, {tp: bounds[tp] for tp in file_offsets}, committed_offsets(infos[group], topics), file_offsets
        )
        plans.append(GroupPlan(group, moves, members=len(infos[group].members)))
    order = list(wanted)
    return sorted(plans, key=lambda group_plan: order.index(group_plan.group))


def _blocking_error(info: GroupInfo, *, allow_missing: bool) -> FlyqError | None:
    """Return the error that prevents a reset, if any. With `allow_missing`, an unknown group is not an error."""
    error = group_error(info)
    return None if allow_missing and isinstance(error, UnknownGroup) else error


def refuse_if_running(group_plan: GroupPlan) -> GroupPlan:
    """Make the plan fail if its group has members. An import covers many groups, and must not move one by mistake."""
    if not group_plan.members:
        return group_plan
    members = note_count(group_plan.members, "member")
    message = f"the group has {members}; stop it first, or use reset-offsets --from-file, which pauses it"
    return GroupPlan(group_plan.group, error=GroupHasMembers(message))


def _missing_partition_error(offsets: Sequence[FileOffset], topics: Topics) -> FlyqError | None:
    for entry in offsets:
        if entry.topic not in topics.partitions:
            return UnknownTopic(f"there is no topic {entry.topic!r}")
        if entry.partition >= (count := topics.partitions[entry.topic]):
            size = note_count(count, "partition")
            return UnknownPartition(f"{entry.topic} has {size}; partition {entry.partition} does not exist")
    return None


# -- applying ---------------------------------------------------------------------------------------------


async def apply_plans(
    client: AdminClient,
    plans: Sequence[GroupPlan],
    topics: Topics,
    live: LiveReset | None = None,
    *,
    dry_run: bool,
    yes: bool,
) -> Results:
    """Confirm and apply the plans. A stopped group's reset fails if its offsets have changed since planning."""
    valid = [group_plan for group_plan in plans if group_plan.error is None]
    for group_plan in valid:
        if group_plan.group != group_plan.group.strip():
            note(f"flyq: warning: the group ID {id_text(group_plan.group)!r} starts or ends with white space")
        _print_counts(group_plan)
    if valid and not dry_run and not yes:
        _print_preview(valid)
        moves = sum(len(group_plan.moves) for group_plan in valid)
        confirm(f"Set {note_count(moves, 'committed offset')} of {note_count(len(valid), 'group')}?", yes=False)
    results = Results()
    for group_plan in plans:
        try:
            applied = group_plan if group_plan.error else await _apply(client, group_plan, topics, live, dry_run)
        except FlyqError as error:
            applied = GroupPlan(group_plan.group, error=_with_advice(error, live))
        _add_results(results, applied, dry_run=dry_run)
    return results


async def _apply(
    client: AdminClient, group_plan: GroupPlan, topics: Topics, live: LiveReset | None, dry_run: bool
) -> GroupPlan:
    """Send the reset, and return the moves as they were made."""
    is_running = group_plan.members > 0
    resets = [
        ResetPartition(
            topics.ids[move.tp.topic],
            move.tp.partition,
            move.after,
            metadata=move.metadata,
            # A stopped group's reset fails unless the latest commit still has the Raft index seen during planning.
            expected=None if is_running else move.commit_index,
            forward=is_running and move.is_skip,
        )
        for move in group_plan.moves
    ]
    request = ResetOffsetsRequest(group_plan.group, resets, client.settings.request_timeout_ms, dry_run)
    if live is not None:
        request = replace(request, pause=True, fence=live.fence, reason=live.reason)
        request.timeout_ms = live.wait_ms if is_running else request.timeout_ms
    before = await client.admin._groups.reset_in_parts(request)
    if len(before) != len(resets):
        return group_plan
    moves = [move.from_offset(offset) for move, offset in zip(group_plan.moves, before, strict=True)]
    for move, planned in zip(moves, group_plan.moves, strict=True):
        if move.after != planned.after:
            note(f"flyq: {move.tp} had already passed offset {planned.after}, so nothing was skipped")
    return group_plan._replace(moves=moves)


def _with_advice(error: FlyqError, live: LiveReset | None) -> FlyqError:
    is_held = error.details.get("waiting_for") or error.details.get("running_jobs")
    if isinstance(error, GroupHasMembers) and is_held and live is not None and not live.fence:
        return GroupHasMembers(f"{error.message} (see --wait and --fence)", error.details)
    return error


def _add_results(results: Results, group_plan: GroupPlan, *, dry_run: bool) -> None:
    name, error = id_text(group_plan.group), group_plan.error
    if error is not None:
        results.add(
            name, "reset", error, group=name, topic=None, partition=None, before=None, after=None, asked=None, lag=None
        )
        return
    for move in group_plan.moves:
        results.add(
            f"{name} {move.tp}",
            "would be reset" if dry_run else "reset",
            group=name,
            topic=move.tp.topic,
            partition=move.tp.partition,
            before=move.before,
            after=move.after,
            # `asked` is the requested offset, and `after` is that offset clamped to the log's range.
            asked=move.requested,
            lag=move.lag,
        )


def _print_counts(group_plan: GroupPlan) -> None:
    skipped, repeated = sum(move.skipped for move in group_plan.moves), sum(move.repeated for move in group_plan.moves)
    lag = sum(move.lag for move in group_plan.moves)
    moves = f"{note_count(skipped, 'record', number_format=',')} to skip, {repeated:,} to read again"
    note(f"{id_text(group_plan.group)}: {moves}; {lag:,} left to read")
    if group_plan.members:
        note(
            f"{id_text(group_plan.group)} is running; the reset pauses these partitions until its members release them"
        )


def _print_preview(plans: Sequence[GroupPlan]) -> None:
    lines = [
        f"{id_text(group_plan.group)} {move.tp}: {'nothing' if move.before is None else move.before} -> {move.after}"
        + (f" ({move.requested} is out of range)" if move.requested != move.after else "")
        for group_plan in plans
        for move in group_plan.moves
    ]
    print_preview_lines(lines)


def print_preview_lines(lines: Sequence[str]) -> None:
    for line in lines[:_MAX_PREVIEW_LINES]:
        note(line)
    if len(lines) > _MAX_PREVIEW_LINES:
        note(f"... and {len(lines) - _MAX_PREVIEW_LINES} more; --dry-run shows all")


MOVE_COLUMNS = (
    Column("GROUP", "group"),
    *PARTITION_ID_COLUMNS,
    Column("BEFORE", "before", number=True),
    Column("AFTER", "after", number=True),
    Column("ASKED", "asked", number=True),
    Column("LAG", "lag", number=True),
    Column("RESULT", "result"),
)


def print_results(results: Results, form: str) -> int:
    """Print each partition's result, and return the exit code."""
    if form == JSON:
        emit_json({"results": results.rows})
    else:
        rows: list[dict[str, Any]] = [row for row in results.rows if row["error"] is None]
        if rows:
            emit_table(rows, MOVE_COLUMNS)
    return results.report_errors()
