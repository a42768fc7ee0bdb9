"""`flyq admin groups reset-offsets`."""

from __future__ import annotations

from collections.abc import Sequence

import click

from flyq.cli.admin.groups.offset_files import FileOffset, parse_offsets, read_file
from flyq.cli.admin.groups.offset_plan import Goal, To
from flyq.cli.admin.previews import describe_time
from flyq.cli.common.group_names import groups_asked
from flyq.cli.common.options import (
    dry_run_option,
    format_option,
    numbers_option,
    parse_numbers,
    regex_option,
    target_options,
    yes_option,
)
from flyq.cli.common.output import note
from flyq.cli.common.results import Results
from flyq.cli.common.runtime import Target, run_async
from flyq.cli.consume.command import find_partitions
from flyq.cli.root import EXIT_CODES
from flyq.host.clock import SystemClock
from flyq.model.errors import ConfigError, UnknownGroup, UsageError
from flyq.model.ids import TopicPartition
from flyq.model.times import parse_time_ms
from flyq.model.units import parse_duration_ms

_LARGEST = 2**62


@click.command("reset-offsets", epilog=EXIT_CODES)
@click.argument("name", metavar="GROUP")
@click.argument("topics", nargs=-1, metavar="[TOPIC]...")
@numbers_option
@click.option("--to-earliest", is_flag=True, help="The first record that is there.")
@click.option("--to-latest", is_flag=True, help="Behind the last record.")
@click.option("--to-offset", type=click.IntRange(0, _LARGEST), metavar="N", help="This offset in every partition.")
@click.option("--shift-by", type=click.IntRange(-_LARGEST, _LARGEST), metavar="N", help="N records on, or back (-N).")
@click.option("--by-duration", metavar="DURATION", help="The first record that is not older: 90m, 1h, 7d.")
@click.option("--to-datetime", metavar="TIME", help="The first record that is not older than TIME.")
@click.option("--from-file", metavar="FILE", help="What FILE says of GROUP (see export-offsets); - is standard input.")
@regex_option
@dry_run_option
@yes_option
@format_option
@target_options
def reset_offsets(
    target: Target,
    name: str,
    topics: tuple[str, ...],
    numbers: str | None,
    to_earliest: bool,
    to_latest: bool,
    to_offset: int | None,
    shift_by: int | None,
    by_duration: str | None,
    to_datetime: str | None,
    from_file: str | None,
    regex: bool,
    dry_run: bool,
    yes: bool,
    form: str,
) -> int:
    """Let GROUP go on elsewhere in the partitions of TOPICs; none named = wherever it has committed. Only without
    members; a group that is not there is made when TOPICs are named. What the log does not have becomes its start or
    end.

    Look first with --dry-run: the brokers check everything, and nothing is changed. With -r, GROUP and TOPICs are
    expressions.
    """
    from flyq.cli.admin.groups.offset_moves import finish

    goals = [
        Goal(To.EARLIEST) if to_earliest else None,
        Goal(To.LATEST) if to_latest else None,
        None if to_offset is None else Goal(To.OFFSET, to_offset),
        None if shift_by is None else Goal(To.SHIFT, shift_by),
        None if by_duration is None else Goal(To.TIME, _ago(by_duration)),
        None
        if to_datetime is None
        else Goal(To.TIME, parse_time_ms(to_datetime.removeprefix("@"), SystemClock().wall_ms())),
        None if from_file is None else Goal(To.FILE),
    ]
    chosen = [goal for goal in goals if goal is not None]
    if len(chosen) != 1:
        raise UsageError(
            "say where to: one of --to-earliest, --to-latest, --to-offset, --shift-by, --by-duration, --to-datetime, "
            "--from-file"
        )
    if chosen[0].kind is To.TIME:
        note(f"the target time is {describe_time(chosen[0].value)}")
    offsets = parse_offsets(read_file(from_file)) if from_file is not None else None
    work = _work(
        target, name, topics, parse_numbers(numbers), chosen[0], offsets, regex=regex, dry_run=dry_run, yes=yes
    )
    return finish(run_async(work), form)


def _ago(duration: str) -> int:
    try:
        return max(0, SystemClock().wall_ms() - abs(parse_duration_ms(duration, months_plausible=True)))
    except ConfigError as error:
        raise UsageError(f"--by-duration: {error.message}") from None


async def _work(
    target: Target,
    name: str,
    topics: Sequence[str],
    numbers: list[int] | None,
    goal: Goal,
    offsets: Sequence[FileOffset] | None,
    *,
    regex: bool,
    dry_run: bool,
    yes: bool,
) -> Results:
    from flyq.cli.admin.groups.offset_moves import carry_out, plan_file, plan_goal, topics_of

    async with target.connect() as client:
        known = [listing.group for listing in await client.admin.list_groups()] if regex else []
        groups = groups_asked([name], known, regex=regex)
        if not groups:
            raise UnknownGroup("no group fits the expression; flyq admin groups list shows what there is")
        there = await topics_of(client)
        chosen = await find_partitions(client, topics, numbers, regex=regex, changing=True) if topics else None
        if offsets is not None:
            keep = None if chosen is None else frozenset(chosen)
            wanted = {group: _of_file(offsets, group, keep, numbers) for group in groups}
            plans = await plan_file(client, wanted, there)
        else:
            plans = await plan_goal(client, groups, chosen, numbers, goal, there)
        return await carry_out(client, plans, there, timeout_ms=target.settings.timeout_ms, dry_run=dry_run, yes=yes)


def _of_file(
    offsets: Sequence[FileOffset], group: bytes, keep: frozenset[TopicPartition] | None, numbers: list[int] | None
) -> list[FileOffset]:
    """What a file says of the group. Raises `UsageError` when that is nothing."""
    found = [
        at
        for at in offsets
        if at.group in (None, group)
        and (keep is None or TopicPartition(at.topic, at.partition) in keep)
        and (numbers is None or at.partition in numbers)
    ]
    if not found:
        raise UsageError("the file has no offsets of this group for these partitions")
    return found
