"""`flyq admin groups pause` and `resume`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import click

from flyq.cli.common.options import dry_run_option, format_option, option_duration_ms, partitions_option, with_admin
from flyq.cli.common.output import JSON, note
from flyq.cli.common.results import Results
from flyq.model.errors import RequestTimedOut, UsageError
from flyq.model.ids import TopicPartition
from flyq.model.inputs.typed_names import group_bytes, id_text
from flyq.model.reports.limits import abbreviate
from flyq.model.reports.pauses import pause_document, pause_text, progress_text
from flyq.program.exit_codes import EXIT_CODES

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient

SELF_ASSIGNED_NOTE = "consumers that assign partitions themselves, or store their offsets elsewhere, are not affected"


@click.command(epilog=EXIT_CODES)
@click.argument("name", metavar="GROUP")
@click.argument("topics", nargs=-1, metavar="[TOPIC]...")
@partitions_option
@click.option("--reason", required=True, metavar="TEXT", help="Why. Workers log it, and describe shows it.")
@click.option("--for", "duration", metavar="DURATION", help="Resume by itself after this long: 20m, 2h.")
@click.option("--wait", default="30s", show_default=True, metavar="DURATION", help="How long to wait for the members.")
@dry_run_option
@format_option
@with_admin
async def pause(
    client: AdminClient,
    name: str,
    topics: tuple[str, ...],
    partition_numbers: list[int] | None,
    reason: str,
    duration: str | None,
    wait: str,
    dry_run: bool,
    form: str,
) -> int:
    """Pause a group or queue, while its members keep running.

    Without TOPIC, pauses the whole group. The command waits until no handler runs in the paused partitions. If that
    takes longer than --wait, it fails, but the pause stays. With --wait 0s, it returns at once.
    """
    group, wait_ms = group_bytes(name), option_duration_ms("--wait", wait)
    found = await client.admin.pause_group(
        group,
        _selected(topics, partition_numbers),
        reason=reason,
        duration_ms=None if duration is None else option_duration_ms("--for", duration),
        wait_ms=wait_ms,
        dry_run=dry_run,
        timeout_ms=client.settings.request_timeout_ms,
    )
    results, error = Results(), None
    if found.state == "pausing" and wait_ms and not dry_run:
        error = RequestTimedOut(f"the pause is stored, but it is still {progress_text(found)}")
    details = {"pause": pause_document(found)} if form == JSON else {}
    results.add(id_text(group), "would be paused" if dry_run else found.state, error, **details)
    if not dry_run:
        note(f"flyq: {pause_text(found)}")
    if topics:
        await _warn_of_unread_topics(client, group, topics)
    note(f"flyq: {SELF_ASSIGNED_NOTE}")
    return results.finish(form)


async def _warn_of_unread_topics(client: AdminClient, group: bytes, topics: Sequence[str]) -> None:
    """A pause of the wrong topic is complete at once, while the handlers keep running."""
    [described] = (await client.admin.describe_groups([group], raise_errors=False)).values()
    read = {tp.topic for tp in described.offsets}.union(*(member.topics for member in described.members))
    if described.error is None and (unread := [topic for topic in topics if topic not in read]):
        note(f"flyq: warning: the group does not read {abbreviate(unread)}, so pausing that stops no handler")


@click.command(epilog=EXIT_CODES)
@click.argument("name", metavar="GROUP")
@click.argument("topics", nargs=-1, metavar="[TOPIC]...")
@partitions_option
@click.option("--reason", default="", metavar="TEXT", help="Why, for the audit log.")
@dry_run_option
@format_option
@with_admin
async def resume(
    client: AdminClient,
    name: str,
    topics: tuple[str, ...],
    partition_numbers: list[int] | None,
    reason: str,
    dry_run: bool,
    form: str,
) -> int:
    """Resume a paused group or queue.

    Without TOPIC, ends all of the group's pauses. Otherwise, the rest of a wider pause stays.
    """
    group, results = group_bytes(name), Results()
    changed = await client.admin.resume_group(
        group,
        _selected(topics, partition_numbers),
        reason=reason,
        dry_run=dry_run,
        timeout_ms=client.settings.request_timeout_ms,
    )
    results.add(id_text(group), "not paused" if not changed else "would be resumed" if dry_run else "resumed")
    if not dry_run:
        [info] = (await client.admin._groups.describe([group])).values()
        for remaining in info.pauses:
            note(f"flyq: this pause stays: {pause_text(remaining)}")
    return results.finish(form)


def _selected(topics: Sequence[str], partition_numbers: list[int] | None) -> list[str | TopicPartition] | None:
    if partition_numbers is None:
        return list(topics) or None
    if not topics:
        raise UsageError("-p needs a TOPIC")
    return [TopicPartition(topic, number) for topic in topics for number in partition_numbers]
