"""`flyq admin store`: verify and give-up."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import click

from flyq.cli.admin.partitions import with_partitions
from flyq.cli.common.options import (
    change_options,
    confirm,
    format_option,
    partitions_option,
    progress_option,
    regex_option,
    topics_argument,
    with_admin,
)
from flyq.cli.common.output import JSON, Column, emit, note, result_count, to_dict
from flyq.cli.common.progress import Progress
from flyq.cli.common.results import Results
from flyq.model.errors import UsageError
from flyq.model.messages.remote import BEYOND_END
from flyq.model.settings.tiered_config import is_tiered
from flyq.model.units import format_size
from flyq.program.exit_codes import EXIT_CODES, OK, UNHEALTHY

if TYPE_CHECKING:
    from flyq.client.admin.client import AdminClient
    from flyq.client.admin.remote_store import RemoteCheck
    from flyq.model.messages.cluster import PartitionDescription

_COLUMNS = (
    Column("TOPIC", "topic"),
    Column("PARTITION", "partition", number=True),
    Column("FAULT", "kind"),
    Column("FIRST OFFSET", "from_offset", number=True),
    Column("LAST OFFSET", "to_offset", lambda offset: str(offset - 1), number=True),
    Column("OBJECTS", "objects", number=True),
    Column("FIRST OBJECT", "first_object"),
)


class _Progress(Progress):
    """Counts objects instead of records, and also partitions."""

    def __init__(self, partitions: int, *, enabled: bool) -> None:
        super().__init__("verifying:", enabled=enabled)
        self._finished, self._partitions = 0, partitions

    def advance(self, partitions: int, objects: int, size: int) -> None:
        self._finished += partitions
        self.add(objects, size)

    def line(self) -> str:
        read = f", {format_size(self.size)} read" if self.size else ""
        return f"{self._finished:,} of {self._partitions:,} partitions, {self.records:,} objects{read}"


@click.group(epilog=EXIT_CODES)
def store() -> None:
    """Verify or give up the remote store of tiered topics."""


@store.command(epilog=EXIT_CODES)
@topics_argument
@partitions_option
@regex_option
@click.option("--contents", is_flag=True, help="Also download every object, and verify its checksums.")
@progress_option
@format_option
@with_partitions
async def verify(
    client: AdminClient, states: list[PartitionDescription], contents: bool, no_progress: bool, form: str
) -> int:
    """Check that the store has every object of the tiered topics.

    Each leader compares its store with the metadata, and changes nothing. Exits with 10 if an object is missing or
    damaged, or a partition could not be verified. Objects beyond the end of a log are only listed.
    """
    states = await _tiered(client, states)
    if click.get_current_context().params["names"] and not states:
        raise UsageError("no selected topic is tiered")
    with (progress := _Progress(len(states), enabled=not no_progress)):
        checks = await client.admin.verify_remote_store(states, contents=contents, on_progress=progress.advance)
    faults = [_names(check) | to_dict(fault) for check in checks for fault in check.faults]
    errors = [_names(check) | {"error": check.error.message} for check in checks if check.error is not None]
    is_complete = not errors and all(fault["kind"] == BEYOND_END for fault in faults)
    objects, size = sum(check.objects for check in checks), sum(check.size for check in checks)
    if form == JSON or faults:
        totals = {"partitions": len(checks), "objects": objects, "size_bytes": size, "healthy": is_complete}
        emit(form, totals | {"faults": faults, "errors": errors}, faults, _COLUMNS)
    for error in errors:
        note(f"flyq: {error['topic']}-{error['partition']} was not verified: {error['error']}")
    if is_complete and form != JSON:
        partitions = result_count(len(checks), "partitions", "partition")
        checked = f"{result_count(objects, 'objects', 'object')} of {partitions} checked"
        print(f"{checked}: all are {'intact' if contents else 'present'}")
    return OK if is_complete else UNHEALTHY


def _names(check: RemoteCheck) -> dict[str, Any]:
    return {"topic": check.topic, "partition": check.partition}


async def _tiered(client: AdminClient, states: Sequence[PartitionDescription]) -> list[PartitionDescription]:
    names = sorted({state.topic for state in states})
    topics = await client.admin.describe_topics(names) if names else {}
    tiered = {name for name, it in topics.items() if is_tiered({key: c.value for key, c in it.configs.items()})}
    return [state for state in states if state.topic in tiered]


@store.command("give-up", epilog=EXIT_CODES)
@change_options
@with_admin
async def give_up(client: AdminClient, dry_run: bool, yes: bool, form: str) -> int:
    """Stop waiting for a store that is lost for good.

    Brokers otherwise keep trying to remove the objects of former tiered topics from it, and accept no other store.
    No topic may still be tiered. Nothing is removed: if the store comes back, empty it yourself.
    """
    results, timeout_ms = Results(), client.settings.request_timeout_ms
    partitions = await client.admin.give_up_remote_store(timeout_ms=timeout_ms, validate_only=True)
    if partitions and not dry_run:
        confirm(f"Give up the remote store, and leave the objects of {partitions} former partition(s) in it?", yes=yes)
        await client.admin.give_up_remote_store(timeout_ms=timeout_ms)
    result = "not in use" if not partitions else "would be given up" if dry_run else "given up"
    results.add("remote store", result, partitions=partitions)
    return results.finish(form)
