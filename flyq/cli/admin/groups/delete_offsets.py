"""`flyq admin groups delete-offsets`: make a group forget topics that it no longer reads."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

import click

from flyq.cli.admin.groups.offset_moves import committed_offsets, fetch_bounds, fetch_topics, print_preview_lines
from flyq.cli.admin.groups.offset_plan import ResetKind, ResetTarget
from flyq.cli.common.options import change_options, confirm, partitions_option, regex_option, with_admin
from flyq.cli.common.output import note
from flyq.cli.common.results import Results
from flyq.cli.common.topic_names import find_partitions
from flyq.cli.state.groups import group_error
from flyq.model.dead_letters import DEAD_LETTER_GROUP
from flyq.model.errors import UnknownPartition, WrongGroupType
from flyq.model.ids import TopicPartition
from flyq.model.inputs.typed_names import group_bytes, id_text
from flyq.program.exit_codes import EXIT_CODES

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient


@click.command("delete-offsets", epilog=EXIT_CODES)
@click.argument("name", metavar="GROUP")
@click.argument("topics", nargs=-1, required=True, metavar="TOPIC...")
@partitions_option
@regex_option
@change_options
@with_admin
async def delete_offsets(
    client: AdminClient,
    name: str,
    topics: tuple[str, ...],
    partition_numbers: list[int] | None,
    regex: bool,
    dry_run: bool,
    yes: bool,
    form: str,
) -> int:
    """Delete a group's offsets in some topics.

    The group may be running, but no member may subscribe to these topics. If it reads them again, it starts where
    its auto_offset_reset says. With -r, each TOPIC is a regular expression.
    """
    group = group_bytes(name)
    offsets = await _offsets_in(client, group, await find_partitions(client, topics, partition_numbers, regex=regex))
    errors = await client.admin.delete_group_offsets(group, offsets, dry_run=True, raise_errors=False)
    valid = {tp: offset for tp, offset in offsets.items() if errors[tp] is None}
    bounds = await fetch_bounds(client, valid, ResetTarget(ResetKind.LATEST))
    unread = {tp: max(0, bounds[tp].end - max(offset, bounds[tp].start)) for tp, offset in valid.items()}
    if valid:
        _preview(group, valid, unread, each=not (dry_run or yes))
    if valid and not dry_run:
        confirm(f"Delete {len(valid)} committed offset(s) of group {id_text(group)}?", yes=yes)
        errors |= await client.admin.delete_group_offsets(group, valid, raise_errors=False)
    results, result = Results(), "would be deleted" if dry_run else "deleted"
    for tp, offset in offsets.items():
        results.add(str(tp), result, errors[tp], committed=offset, lag=unread.get(tp))
    return results.finish(form)


async def _offsets_in(client: AdminClient, group: bytes, partitions: list[TopicPartition]) -> dict[TopicPartition, int]:
    [info] = (await client.admin._groups.describe([group])).values()
    if (error := group_error(info)) is not None:
        raise error
    if info.share:
        advice = "to skip or repeat jobs, use flyq admin groups reset-offsets"
        raise WrongGroupType(f"{id_text(group)} is a queue, which needs its offsets; {advice}")
    committed = committed_offsets(info, await fetch_topics(client))
    offsets = {tp: committed[tp].offset for tp in partitions if tp in committed}
    if not offsets:
        raise UnknownPartition(f"group {id_text(group)} has no committed offset in these partitions")
    return offsets


def _preview(
    group: bytes, offsets: Mapping[TopicPartition, int], unread: Mapping[TopicPartition, int], *, each: bool
) -> None:
    if group == DEAD_LETTER_GROUP:
        note("flyq: warning: without these offsets, replayed and discarded letters wait again")
    note(f"{id_text(group)}: {len(offsets):,} offset(s) to delete, with a lag of {sum(unread.values()):,}")
    if each:
        print_preview_lines([f"{tp}: committed {offset}, lag {unread[tp]}" for tp, offset in offsets.items()])
