"""Previews or refuses a replay that reaches groups in which its records did not fail."""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from flyq.cli.common.output import JSON, note
from flyq.dead_letters.reading import groups_by_topic
from flyq.dead_letters.replays import Destination, Replay, needing_choice, other_groups
from flyq.model.errors import FlyqError, NotAuthorized, UsageError
from flyq.model.inputs.typed_names import id_text
from flyq.model.units import counted

if TYPE_CHECKING:
    from flyq.client.api import Client


async def check_other_groups(client: Client, replays: Sequence[Replay], destination: Destination) -> None:
    """Raise `FlyqError` if other groups would or might handle the records again, unless the user has chosen."""
    if not (undecided := needing_choice(replays, destination)):
        return
    remedy = f"nothing was replayed; {_choices(destination)}"
    try:
        readers = await groups_by_topic(client, raise_errors=True)
        may_be_hidden = await _may_be_hidden(client)
    except FlyqError as error:
        raise type(error)(f"cannot check which groups would handle the records: {error.message}; {remedy}") from None
    if counts := other_groups(undecided, destination._replace(readers=readers)):
        raise UsageError(f"other groups would handle the records again: {_listed(counts)}; {remedy}")
    if may_be_hidden:
        raise UsageError(f"you may not describe every group, so others might handle the records again; {remedy}")


async def _may_be_hidden(client: Client) -> bool:
    """A listing omits groups without a sign. A user who may describe a random name has a grant for all groups."""
    groups = await client.admin.describe_groups([secrets.token_hex(16)], raise_errors=False)
    return any(isinstance(group.error, NotAuthorized) for group in groups.values())


def preview_groups(replays: Sequence[Replay], destination: Destination, form: str) -> dict[str, int]:
    """Name the groups that will fetch records on which they did not fail. Return their counts for JSON."""
    counts = other_groups(replays, destination)
    report = note if form == JSON else print
    if counts and destination.addressed:
        report(f"FlyQ's handlers in these groups will skip the replay: {_listed(counts)}")
        report("Kafka clients and consumer loops still receive it.")
    elif counts:
        report(f"Other groups will also receive the replay: {_listed(counts)}")
        if other_groups(needing_choice(replays, destination), destination):
            report(f"To replay, {_choices(destination)}.")
    return {id_text(group): count for group, count in sorted(counts.items())}


def _choices(destination: Destination) -> str:
    accept = "--all-groups to let every group handle the records"
    if destination.topic is not None:
        return f"pass {accept}"
    return f"pass --only-failed-groups to make other handlers skip the records, or {accept}"


def _listed(counts: Mapping[bytes, int]) -> str:
    return ", ".join(f"{id_text(group)} ({counted(count, 'record')})" for group, count in sorted(counts.items()))
