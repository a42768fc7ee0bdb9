"""A schedule's stored state, and how ticks and deploys change it. No I/O."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from flyq.client.periodic.schedule import Schedule

CLOCK_TOLERANCE_MS = 60_000
FUTURE_TICK = "its last tick is in the future; correct the clocks, then rename the schedule"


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

    def has_future_tick(self, now_ms: int) -> bool:
        return (self.last_ms or 0) > now_ms + CLOCK_TOLERANCE_MS


def adopt(
    schedules: Mapping[str, Schedule], stored: Mapping[str, State], since_ms: int, now_ms: int
) -> dict[str, State]:
    """Return the states under a newly elected worker, whose new and changed rules count from its start, `since_ms`."""
    states = {name: replace(state, removed=name not in schedules) for name, state in stored.items()}
    since_ms = min(since_ms, now_ms)
    for name, schedule in schedules.items():
        state = states.get(name) or State(schedule.rule, schedule._tick_after(since_ms))
        next_ms, last_ms = state.next_ms, state.last_ms or 0
        if state.rule != schedule.rule and next_ms > now_ms:  # a due tick survives the change
            next_ms = schedule._tick_after(max(since_ms, last_ms))
        elif next_ms > schedule._tick_after(max(now_ms + CLOCK_TOLERANCE_MS, last_ms)):  # a clock was ahead
            next_ms = schedule._tick_after(max(now_ms, last_ms))
        states[name] = replace(state, rule=schedule.rule, next_ms=next_ms)
    return states


def after_tick(schedule: Schedule, state: State, now_ms: int) -> State:
    """Return the state once the due tick is sent. Its job also stands for the ticks that were missed since."""
    return State(schedule.rule, schedule._tick_after(max(now_ms, state.next_ms)), state.next_ms)
