"""`flyq admin groups`: list, describe, delete, remove members."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import click

from flyq.cli.common.durations import short_seconds
from flyq.cli.common.group_names import (
    group_bytes,
    groups_asked,
    id_text,
    member_bytes,
    member_text,
    unknown_group,
    unknown_member,
)
from flyq.cli.common.lazy import LazyGroup
from flyq.cli.common.options import confirm, dry_run_option, format_option, regex_option, target_options, yes_option
from flyq.cli.common.output import JSON, Column, emit, emit_json, emit_table
from flyq.cli.common.results import Results
from flyq.cli.common.runtime import Target, run_async
from flyq.cli.root import EXIT_CODES
from flyq.host.clock import SystemClock
from flyq.model.errors import FlyqError, UnknownGroup, UsageError, error_from_code

if TYPE_CHECKING:
    from flyq.client.api import Client
    from flyq.protocol.messages.offset import GroupInfo, GroupListing

COMMANDS = {
    "list": ("flyq.cli.admin.groups.command:list_", "All groups: state, members, partitions, coordinator."),
    "describe": ("flyq.cli.admin.groups.command:describe", "Members, assignment, offsets, lag in records and seconds."),
    "delete": ("flyq.cli.admin.groups.command:delete", "Delete groups without members, with their offsets."),
    "remove-members": ("flyq.cli.admin.groups.command:remove_members", "Take members out of a group."),
    "reset-offsets": ("flyq.cli.admin.groups.reset:reset_offsets", "Let groups go on elsewhere."),
    "export-offsets": ("flyq.cli.admin.groups.import_export:export_offsets", "Write committed offsets as CSV or JSON."),
    "import-offsets": ("flyq.cli.admin.groups.import_export:import_offsets", "Commit the offsets of such a file."),
}

groups_argument = click.argument("names", nargs=-1, required=True, metavar="GROUP...")


@click.group(cls=LazyGroup, commands_at=COMMANDS, epilog=EXIT_CODES)
def groups() -> None:
    """Consumer groups: members, offsets, lag.

    Ids are bytes of any kind. What is no printable text, and a backslash, is shown and typed as \\xNN.
    """


# -- list -------------------------------------------------------------------------------------------------


@click.command("list", epilog=EXIT_CODES)
@click.argument("names", nargs=-1, metavar="[GROUP]...")
@regex_option
@format_option
@target_options
def list_(target: Target, names: tuple[str, ...], regex: bool, form: str) -> int:
    """Print groups. Without members a group is `empty` and has only committed offsets."""

    async def work() -> list[GroupListing]:
        async with target.connect() as client:
            return await client.admin.list_groups()

    found = {listing.group: listing for listing in run_async(work())}
    wanted = groups_asked(names, found, regex=regex) if names else list(found)
    results = Results()
    for group in wanted:
        results.add(id_text(group), "listed", None if group in found else unknown_group(group))
    rows = [listing_row(found[group]) for group in wanted if group in found]
    columns = (
        Column("GROUP", "group"),
        Column("STATE", "state"),
        Column("MEMBERS", "members", number=True),
        Column("PARTITIONS", "partitions", number=True),
        Column("COORDINATOR", "coordinator", number=True),
    )
    emit(form, {"groups": rows, "errors": results.failed()}, rows, columns)
    return results.finish_quietly()


def listing_row(listing: GroupListing) -> dict[str, Any]:
    """A group in a list; `partitions` are those with a committed offset."""
    return {
        "group": id_text(listing.group),
        "state": listing.state,
        "members": listing.members,
        "partitions": listing.partitions,
        "coordinator": None if listing.coordinator < 0 else listing.coordinator,
    }


# -- describe ---------------------------------------------------------------------------------------------


@click.command(epilog=EXIT_CODES)
@groups_argument
@click.option("--members", is_flag=True, help="Only the members.")
@click.option("--offsets", is_flag=True, help="Only the offsets.")
@regex_option
@format_option
@target_options
def describe(target: Target, names: tuple[str, ...], members: bool, offsets: bool, regex: bool, form: str) -> int:
    """Print members, what is assigned to them, committed offsets and how far they are behind. LAG TIME is how long the
    next record to read has been there."""
    documents, results = run_async(_describe(target, names, lag=offsets or not members, regex=regex))
    if form == JSON:
        emit_json({"groups": documents, "errors": results.failed()})
        return results.finish_quietly()
    tables = [
        (members == offsets, documents, GROUP_COLUMNS),
        (members or not offsets, list(_of_groups(documents, "members")), MEMBER_COLUMNS),
        (offsets or not members, list(_of_groups(documents, "offsets")), OFFSET_COLUMNS),
    ]
    for at, (rows, columns) in enumerate([(rows, columns) for wanted, rows, columns in tables if wanted and rows]):
        if at:
            print()
        emit_table(rows, columns)
    return results.finish_quietly()


async def _describe(
    target: Target, names: Sequence[str], *, lag: bool, regex: bool
) -> tuple[list[dict[str, Any]], Results]:
    from flyq.cli.admin.groups.view import group_document, group_standings, topic_names

    results = Results()
    async with target.connect() as client:
        infos = await infos_asked(client, names, regex=regex)
        topics = await topic_names(client)
        there = [info for info in infos if not info.error]
        found = await group_standings(client, there, topics) if lag else {}
    now_ms = SystemClock().wall_ms()
    for info in infos:
        results.add(id_text(info.group), "described", info_error(info))
    return [group_document(info, topics, found, now_ms) for info in there], results


async def infos_asked(client: Client, names: Sequence[str], *, regex: bool) -> list[GroupInfo]:
    """The groups asked for, those too that are not there. Raises `UnknownGroup` when an expression fits none."""
    from flyq.client.admin.group_calls import GroupCalls

    expected: Mapping[bytes, int] | Iterable[bytes]
    if regex:
        listed = {listing.group: listing.partitions for listing in await client.admin.list_groups()}
        expected = {group: listed[group] for group in groups_asked(names, listed, regex=True)}
        if not expected:
            raise UnknownGroup("no group fits the expression; flyq admin groups list shows what there is")
    else:
        expected = groups_asked(names, (), regex=False)
    return list((await GroupCalls.of(client.admin).describe(expected)).values())


def info_error(info: GroupInfo) -> FlyqError | None:
    """What hinders describing it."""
    if info.error == UnknownGroup.code:
        return unknown_group(info.group)
    return error_from_code(info.error, info.message, info.details) if info.error else None


def _of_groups(documents: Iterable[Mapping[str, Any]], what: str) -> Iterable[dict[str, Any]]:
    for document in documents:
        for row in document[what]:
            yield {"group": document["group"], **row}


def assigned_cell(assigned: Sequence[Mapping[str, Any]]) -> str:
    """In one cell."""
    from flyq.cli.admin.groups.view import assigned_text

    return assigned_text(assigned)


GROUP_COLUMNS = (
    Column("GROUP", "group"),
    Column("STATE", "state"),
    Column("COORDINATOR", "coordinator", number=True),
    Column("MEMBERS", "members", lambda members: str(len(members)), number=True),
    Column("PARTITIONS", "offsets", lambda offsets: str(len(offsets)), number=True),
    Column("LAG", "lag_records", number=True),
    Column("LAG TIME", "lag_seconds", short_seconds, number=True),
)
MEMBER_COLUMNS = (
    Column("GROUP", "group"),
    Column("MEMBER", "member"),
    Column("CLIENT", "client_id"),
    Column("HOST", "host"),
    Column("INSTANCE", "instance"),
    Column("EPOCH", "epoch", number=True),
    Column("STATE", "away", lambda away: "away" if away else "here"),
    Column("ASSIGNED", "assigned", assigned_cell),
)
OFFSET_COLUMNS = (
    Column("GROUP", "group"),
    Column("TOPIC", "topic"),
    Column("PARTITION", "partition", number=True),
    Column("COMMITTED", "committed", number=True),
    Column("END", "end", number=True),
    Column("LAG", "lag_records", number=True),
    Column("LAG TIME", "lag_seconds", short_seconds, number=True),
    Column("MEMBER", "member"),
    Column("CLIENT", "client_id"),
    Column("METADATA", "metadata"),
)


# -- delete -----------------------------------------------------------------------------------------------


@click.command(epilog=EXIT_CODES)
@groups_argument
@regex_option
@click.option("--if-exists", is_flag=True, help="A group that is not there is no error.")
@dry_run_option
@yes_option
@format_option
@target_options
def delete(
    target: Target, names: tuple[str, ...], regex: bool, if_exists: bool, dry_run: bool, yes: bool, form: str
) -> int:
    """Delete groups with all their committed offsets. Only those without members; see remove-members."""

    async def work() -> Results:
        results = Results()
        async with target.connect() as client:
            known = [listing.group for listing in await client.admin.list_groups()] if regex else []
            wanted = groups_asked(names, known, regex=regex)
            if regex and not wanted and not if_exists:
                raise UnknownGroup("no group fits the expression; flyq admin groups list shows what there is")
            if wanted and not dry_run:
                confirm(f"Delete {_named(wanted)} with all committed offsets?", yes=yes)
            done = await client.admin.delete_groups(
                wanted, timeout_ms=target.settings.timeout_ms, dry_run=dry_run, raise_errors=False
            )
        for group in wanted:
            error = done.get(group)
            missing = isinstance(error, UnknownGroup)
            if missing and if_exists:
                results.add(id_text(group), "not there")
            else:
                word = "would be deleted" if dry_run else "deleted"
                results.add(id_text(group), word, unknown_group(group) if missing else error)
        return results

    return run_async(work()).finish(form)


def _named(groups: Sequence[bytes]) -> str:
    shown = ", ".join(map(id_text, groups[:5]))
    return f"{'group' if len(groups) == 1 else f'{len(groups)} groups:'} {shown}{' ...' if len(groups) > 5 else ''}"


# -- remove-members ---------------------------------------------------------------------------------------


@click.command("remove-members", epilog=EXIT_CODES)
@click.argument("name", metavar="GROUP")
@click.argument("members", nargs=-1, metavar="[MEMBER]...")
@click.option("--all", "everyone", is_flag=True, help="All members.")
@dry_run_option
@yes_option
@format_option
@target_options
def remove_members(
    target: Target,
    name: str,
    members: tuple[str, ...],
    everyone: bool,
    dry_run: bool,
    yes: bool,
    form: str,
) -> int:
    """Take MEMBERs, named by their ids, out of GROUP. They hear of it with their next heartbeat and give up their
    partitions; a consumer that still runs joins again under a new id."""
    group, wanted = group_bytes(name), [member_bytes(member) for member in dict.fromkeys(members)]
    if everyone == bool(wanted):
        raise UsageError("name the members, or say --all")

    async def work() -> Results:
        results = Results()
        async with target.connect() as client:
            [info] = await infos_asked(client, [name], regex=False)
            if (error := info_error(info)) is not None:
                raise error
            there = [member.member for member in info.members]
            going = there if everyone else [member for member in wanted if member in there]
            if going and not dry_run:
                confirm(f"Remove {len(going)} of {len(there)} members of group {id_text(group)}?", yes=yes)
                await client.admin.remove_group_members(group, going, timeout_ms=target.settings.timeout_ms)
        for member in there if everyone else wanted:
            missing = unknown_member(group, member) if member not in there else None
            results.add(member_text(member), "would be removed" if dry_run else "on its way out", missing)
        return results

    return run_async(work()).finish(form)
