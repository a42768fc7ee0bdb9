"""The stored form of a share group's unfinished records in one partition (Q1).

`ShareState.runs` is a CBOR array with five integers for each run: its distance from the previous run (or from the
group's offset), its length, delivery count and state, and its token if it is locked or else its due time. A token or
due time is stored as the difference from the previous one of its kind.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum

import msgspec

from flyq.model import cbor
from flyq.model.errors import InvalidRequest
from flyq.model.limits import MAX_UNFINISHED_RECORDS
from flyq.model.messages.offset import ShareState

MAX_DELIVERY_COUNT = 2**31 - 1


class RunState(IntEnum):
    """The state of an unfinished record. The values are stored."""

    AVAILABLE = 0
    """It awaits another delivery."""
    LOCKED = 1
    """A native worker holds it."""
    SESSION_LOCKED = 3
    """A Kafka share session holds it."""
    PROVISIONAL = 33
    """Like `LOCKED`, but it uses no attempt if the lock ends unanswered, because another job may be the cause (Q6)."""
    EXHAUSTED = 8
    """It awaits its dead letter, after its last attempt in a Kafka session (Q7)."""
    REJECTED = 24
    """It awaits its dead letter, after a rejection."""


NATIVE_LOCK_STATES = frozenset({RunState.LOCKED, RunState.PROVISIONAL})
LOCK_STATES = NATIVE_LOCK_STATES | {RunState.SESSION_LOCKED}
DEAD_STATES = frozenset({RunState.EXHAUSTED, RunState.REJECTED})
_UNANSWERED = 4
"""Added to the stored state of a run that is `unanswered`."""
_STORED_STATES = {state + _UNANSWERED * each: (state, each) for state in RunState for each in (False, True)}


class Run(msgspec.Struct, eq=False):
    """The unfinished records from `first` up to `end`, which are in the same state.

    Attributes:
        due_ms: The wall clock time of the next delivery.
        unanswered: The last attempt ended without a native worker's release, so it may have killed its process (Q6).
    """

    first: int
    end: int
    count: int = 0
    state: RunState = RunState.AVAILABLE
    token: int = 0
    due_ms: int = 0
    unanswered: bool = False

    def is_scheduled(self, wall_ms: int) -> bool:
        """Return whether the records have used no attempt, and wait for a future time."""
        return self.state is RunState.AVAILABLE and not self.count and self.due_ms > wall_ms

    def give_back(self) -> None:
        """End the lock without using an attempt."""
        self.count, self.state, self.token = max(self.count - 1, 0), RunState.AVAILABLE, 0


def encode_runs(
    runs: Sequence[Run], next_offset: int, parked: int = 0, first_parked: int | None = None
) -> tuple[int, ShareState]:
    """Return the group's offset and state, for runs in offset order. The caller adds the pages."""
    offset = end = runs[0].first if runs else next_offset
    if first_parked is not None:
        offset = end = min(offset, first_parked)
    token = due_ms = running = retrying = dead = 0
    numbers: list[int] = []
    for run in runs:
        length = run.end - run.first
        if run.state in LOCK_STATES:
            difference, token = run.token - token, run.token
            running += length
        else:
            difference, due_ms = run.due_ms - due_ms, run.due_ms
            if run.state in DEAD_STATES:
                dead += length
            else:
                retrying += length
        numbers += (run.first - end, length, run.count, run.state + _UNANSWERED * run.unanswered, difference)
        end = run.end
    data = cbor.encode(numbers) if numbers else b""
    return offset, ShareState(next_offset, running, retrying + parked, dead, runs=data, parked=parked)


def decode_runs(offset: int, state: ShareState) -> list[Run]:
    """The inverse of `encode_runs`. Raises `MalformedCbor` or `InvalidRequest`."""
    numbers = cbor.decode(state.runs) if state.runs else []
    if type(numbers) is not list or len(numbers) % 5 or not all(type(number) is int for number in numbers):
        raise InvalidRequest("the unfinished records of a share group must be an array of five integers per run")
    runs, end, token, due_ms, total = [], offset, 0, 0, 0
    for start in range(0, len(numbers), 5):
        gap, length, count, stored, difference = numbers[start : start + 5]
        run = Run(end + gap, end + gap + length, count)
        if stored not in _STORED_STATES:
            raise InvalidRequest(f"the share group's run at offset {run.first} has an unknown state")
        run.state, run.unanswered = _STORED_STATES[stored]
        if run.state in LOCK_STATES:
            run.token = token = token + difference
        else:
            run.due_ms = due_ms = due_ms + difference
        in_range = 0 <= count <= MAX_DELIVERY_COUNT and 0 <= token | due_ms < 2**63
        if gap < 0 or length < 1 or not in_range:
            raise InvalidRequest(f"the share group's run at offset {run.first} has a value out of range")
        runs.append(run)
        end, total = run.end, total + length
    if end > state.next or total > MAX_UNFINISHED_RECORDS:
        raise InvalidRequest(f"a share group cannot have {total} unfinished records up to {end} before {state.next}")
    return runs


def runs_below(runs: Sequence[Run], end: int) -> list[Run]:
    """Return the runs without the records from `end` on."""
    return [msgspec.structs.replace(run, end=min(run.end, end)) for run in runs if run.first < end]


def delayed_runs(state: ShareState) -> list[tuple[int, int]]:
    """Return the due time and length of each available run with a delay. It trusts the state, unlike `decode_runs`."""
    numbers = cbor.decode(state.runs) if state.runs and state.retrying > state.parked else []
    found, due_ms = [], 0
    for length, stored, difference in zip(numbers[1::5], numbers[3::5], numbers[4::5], strict=True):
        if (run_state := _STORED_STATES[stored][0]) not in LOCK_STATES:
            due_ms += difference
            if due_ms and run_state not in DEAD_STATES:
                found.append((due_ms, length))
    return found
