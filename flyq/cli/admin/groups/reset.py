"""`flyq admin groups reset-offsets`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from flyq.cli.admin.groups.offset_files import FileOffset, parse_offsets, read_file
from flyq.cli.admin.groups.offset_moves import (
    LiveReset,
    apply_plans,
    fetch_topics,
    plan_from_file,
    plan_reset,
    print_results,
)
from flyq.cli.admin.groups.offset_plan import ResetKind, ResetTarget
from flyq.cli.admin.previews import describe_time
from flyq.cli.common.group_names import (
    NO_MATCHING_GROUP,
    select_groups,
)
from flyq.cli.common.options import (
    change_options,
    option_duration_ms,
    partitions_option,
    regex_option,
    target_options,
)
from flyq.cli.common.output import (
    note,
)
from flyq.cli.common.results import Results
from flyq.cli.common.topic_names import find_partitions
from flyq.host.clock import SystemClock
from flyq.model.errors import UnknownGroup, UsageError
from flyq.model.ids import TopicPartition
from flyq.model.inputs.times import parse_time_ms
from flyq.program.exit_codes import EXIT_CODES
from flyq.program.runtime import Target

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient


_MAX_OFFSET = 2**62
_WAIT, _WAIT_WITH_FENCE = "30s", "90s"
"""A fenced member that does not respond is removed when its session expires, by default after 45 s."""


@click.command("reset-offsets", epilog=EXIT_CODES)
@click.argument("name", metavar="GROUP")
@click.argument("topics", nargs=-1, metavar="[TOPIC]...")
@partitions_option
@click.option("--to-earliest", is_flag=True, help="Reset to the log start offset.")
@click.option("--to-latest", is_flag=True, help="Reset to the end of the log.")
@click.option(
    "--to-offset", type=click.IntRange(0, _MAX_OFFSET), metavar="N", help="Reset every partition to this offset."
)
@click.option(
    "--shift-by",
    type=click.IntRange(-_MAX_OFFSET, _MAX_OFFSET),
    metavar="N",
    help="Shift by N offsets; negative values rewind.",
)
@click.option("--by-duration", metavar="DURATION", help="Reset to this long ago: 90m, 1h, 7d.")
@click.option("--to-datetime", metavar="TIME", help="Reset to the first record at or after TIME.")
@click.option("--from-file", metavar="FILE", help="Read offsets from FILE (see export-offsets); - is standard input.")
@click.option("--reason", default="", metavar="TEXT", help="Why, for the audit log and the workers' logs.")
@click.option("--fence", is_flag=True, help="Remove members that have not released their partitions after 10 s.")
@click.option(
    "--wait",
    metavar="DURATION",
    help=f"How long to wait for a running group's members.  [default: {_WAIT}, or {_WAIT_WITH_FENCE} with --fence]",
)
@regex_option
@change_options
@target_options
def reset_offsets(
    target: Target,
    name: str,
    topics: tuple[str, ...],
    partition_numbers: list[int] | None,
    to_earliest: bool,
    to_latest: bool,
    to_offset: int | None,
    shift_by: int | None,
    by_duration: str | None,
    to_datetime: str | None,
    from_file: str | None,
    reason: str,
    fence: bool,
    wait: str | None,
    regex: bool,
    dry_run: bool,
    yes: bool,
    form: str,
) -> int:
    """Reset consumer group offsets.

    Without TOPIC, resets every partition for which GROUP has a committed offset. A missing group is created if TOPICs
    are given. Out-of-range offsets are clamped to the start or end of the log.

    If the group is running, the broker pauses the partitions, waits until the members have released them, resets and
    resumes them. A partition that has meanwhile passed the records to skip stays where it is.

    Use --dry-run to validate and preview the reset. With -r, GROUP and TOPIC are regular expressions.
    """
    candidates = [
        ResetTarget(ResetKind.EARLIEST) if to_earliest else None,
        ResetTarget(ResetKind.LATEST) if to_latest else None,
        None if to_offset is None else ResetTarget(ResetKind.OFFSET, to_offset),
        None if shift_by is None else ResetTarget(ResetKind.SHIFT, shift_by),
        None if by_duration is None else ResetTarget(ResetKind.TIME, _time_ago(by_duration)),
        None
        if to_datetime is None
        else ResetTarget(ResetKind.TIME, parse_time_ms(to_datetime.removeprefix("@"), SystemClock().wall_ms())),
        None if from_file is None else ResetTarget(ResetKind.FILE),
    ]
    selected = [reset_target for reset_target in candidates if reset_target is not None]
    if len(selected) != 1:
        raise UsageError(
            "specify exactly one of --to-earliest, --to-latest, --to-offset, --shift-by, --by-duration, "
            "--to-datetime, --from-file"
        )
    if selected[0].kind is ResetKind.TIME:
        note(f"the target time is {describe_time(selected[0].value)}")
    offsets = parse_offsets(read_file(from_file)) if from_file is not None else None
    live = LiveReset(reason, fence, option_duration_ms("--wait", wait or (_WAIT_WITH_FENCE if fence else _WAIT)))
    results = target.run_admin(
        _reset, name, topics, partition_numbers, selected[0], offsets, live, regex=regex, dry_run=dry_run, yes=yes
    )
    return print_results(results, form)


def _time_ago(duration: str) -> int:
    duration_ms = option_duration_ms("--by-duration", duration, could_mean_months=True)
    return max(0, SystemClock().wall_ms() - abs(duration_ms))


async def _reset(
    client: AdminClient,
    name: str,
    topics: Sequence[str],
    partition_numbers: list[int] | None,
    reset_target: ResetTarget,
    offsets: Sequence[FileOffset] | None,
    live: LiveReset,
    *,
    regex: bool,
    dry_run: bool,
    yes: bool,
) -> Results:
    existing_groups = [listing.group for listing in await client.admin.list_groups()] if regex else []
    groups = select_groups([name], existing_groups, regex=regex)
    if not groups:
        raise UnknownGroup(NO_MATCHING_GROUP)
    all_topics = await fetch_topics(client)
    # `for_update` keeps regular expressions from matching internal topics.
    selected = (
        await find_partitions(client, topics, partition_numbers, regex=regex, for_update=True) if topics else None
    )
    if offsets is not None:
        keep = None if selected is None else frozenset(selected)
        wanted = {group: _select_file_offsets(offsets, group, keep, partition_numbers) for group in groups}
        plans = await plan_from_file(client, wanted, all_topics)
    else:
        plans = await plan_reset(client, groups, selected, partition_numbers, reset_target, all_topics)
    return await apply_plans(client, plans, all_topics, live, dry_run=dry_run, yes=yes)


def _select_file_offsets(
    offsets: Sequence[FileOffset],
    group: bytes,
    selected_partitions: frozenset[TopicPartition] | None,
    partition_numbers: list[int] | None,
) -> list[FileOffset]:
    """Select the file's offsets for this group and these partitions. Raises `UsageError` if there are none."""
    found = [
        entry
        for entry in offsets
        if entry.group in (None, group)
        and (selected_partitions is None or TopicPartition(entry.topic, entry.partition) in selected_partitions)
        and (partition_numbers is None or entry.partition in partition_numbers)
    ]
    if not found:
        raise UsageError("the file has no offsets for this group and these partitions")
    return found
