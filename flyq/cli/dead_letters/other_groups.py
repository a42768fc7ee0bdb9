"""Previews or refuses a replay that reaches groups in which its records did not fail."""

from __future__ import annotations

from flyq.cli.common.output import JSON, note
from flyq.model.errors import UsageError
from flyq.model.messages.dead_letters import SettleDeadLettersRequest, Settlement
from flyq.model.units import counted


def check_choice(request: SettleDeadLettersRequest, preview: Settlement) -> None:
    """Raise `UsageError` if other groups would or might handle the records again, unless the user has chosen."""
    if preview.undecided:
        raise UsageError(f"{preview.undecided}; nothing was replayed; {_choices(request)}")


def preview_groups(request: SettleDeadLettersRequest, preview: Settlement, form: str) -> None:
    """Name the groups that will fetch records on which they did not fail."""
    listed = ", ".join(f"{group} ({counted(count, 'record')})" for group, count in preview.other_groups.items())
    report = note if form == JSON else print
    if listed and request.groups == "failed":
        report(f"FlyQ's handlers in these groups will skip the replay: {listed}")
        report("Kafka clients and consumer loops still receive it.")
        if preview.kafka_groups:
            report(f"These groups have Kafka clients: {', '.join(preview.kafka_groups)}")
    elif listed:
        report(f"Other groups will also receive the replay: {listed}")
        if preview.undecided:
            report(f"To replay, {_choices(request)}.")


def _choices(request: SettleDeadLettersRequest) -> str:
    accept = "--all-groups to let every group handle the records"
    if request.to is not None:
        return f"pass {accept}"
    return f"pass --only-failed-groups to make other handlers skip the records, or {accept}"
