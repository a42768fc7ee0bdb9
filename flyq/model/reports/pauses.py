"""The wording of a group's pauses, which logs, commands, health checks and the audit log share."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from flyq.model.messages.pause import Pause, PauseInfo, PauseState
from flyq.model.names import member_text
from flyq.model.reports.limits import abbreviate


def scope_names(scope: Mapping[str, Sequence[int]]) -> list[str]:
    """Return `orders` for a whole topic, and `orders-3` for a partition."""
    return [name for topic, numbers in scope.items() for name in [f"{topic}-{n}" for n in numbers] or [topic]]


def scope_text(pause: Pause) -> str:
    """Return what a pause applies to."""
    text = abbreviate(scope_names(pause.topics)) or "the whole group"
    return f"{text} except {abbreviate(scope_names(pause.resumed))}" if pause.resumed else text


def pause_text(pause: Pause) -> str:
    """Return a sentence such as `ann paused orders-3 until 2027-01-09 14:30:00 UTC: provider down`."""
    until = f" until {datetime.fromtimestamp(pause.until_ms / 1000, UTC):%F %T} UTC" if pause.until_ms else ""
    purpose = " to reset offsets" if pause.for_reset else until
    return f"{pause.user} paused {scope_text(pause)}{purpose}" + (f": {pause.reason}" if pause.reason else "")


def overall_state(pauses: Iterable[PauseInfo]) -> PauseState | None:
    """Return `pausing` if any pause is, `paused` if all are, or None without pauses."""
    states = {pause.state for pause in pauses}
    return "pausing" if "pausing" in states else "paused" if states else None


def progress_text(pause: PauseInfo) -> str:
    """Return `paused`, or what a pause that is `pausing` waits for."""
    if pause.waiting_for:
        return f"waiting for {abbreviate([f'member {member_text(member)}' for member in pause.waiting_for])}"
    if pause.running_jobs:
        return f"waiting for {pause.running_jobs} running job{'' if pause.running_jobs == 1 else 's'}"
    return pause.state


def pause_document(pause: PauseInfo) -> dict[str, Any]:
    """Return a pause as commands and the HTTP API show it in JSON."""
    return {
        "state": pause.state,
        "topics": {topic: list(numbers) for topic, numbers in pause.topics.items()},
        "resumed": {topic: list(numbers) for topic, numbers in pause.resumed.items()},
        "user": pause.user,
        "reason": pause.reason,
        "since_ms": pause.since_ms,
        "until_ms": pause.until_ms or None,
        "for_reset": pause.for_reset,
        "waiting_for": [member_text(member) for member in pause.waiting_for],
        "running_jobs": pause.running_jobs,
    }
