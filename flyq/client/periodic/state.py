"""A schedule's stored state, and how ticks and deploys change it. No I/O."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from flyq.client.periodic.schedule import Schedule


class State(msgspec.Struct, frozen=True, omit_defaults=True):
    """The JSON value of the record whose key is the schedule's name.

    Attributes:
        next_ms: The first tick that has not been sent.
        last_ms: The tick of the last job.
        error: Why the tick at `next_ms` could not be sent.
        removed: The elected worker lacks the schedule. The state is kept, because its successor may have it.
    """

    rule: str
    next_ms: int
    last_ms: int | None = None
    error: str = ""
    removed: bool = False


def adopt(schedules: Mapping[str, Schedule], stored: Mapping[str, State], now_ms: int) -> dict[str, State]:
    """Return the states under a newly elected worker. A tick that is due survives a change of its rule."""
    states = {name: replace(state, removed=name not in schedules) for name, state in stored.items()}
    for name, schedule in schedules.items():
        if (state := states.get(name)) is None:
            states[name] = State(schedule.rule, schedule._tick_after(now_ms))
        elif state.rule != schedule.rule:
            is_due = state.next_ms <= now_ms
            next_ms = state.next_ms if is_due else schedule._tick_after(max(now_ms, state.last_ms or 0))
            states[name] = replace(state, rule=schedule.rule, next_ms=next_ms)
    return states


def after_tick(schedule: Schedule, state: State, now_ms: int) -> State:
    """Return the state once the due tick is sent. Its job also stands for the ticks that were missed since."""
    return State(schedule.rule, schedule._tick_after(max(now_ms, state.next_ms)), state.next_ms)
