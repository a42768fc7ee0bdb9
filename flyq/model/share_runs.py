"""The stored form of a share group's unfinished records in one partition (Q1).

`ShareState.runs` is a CBOR array with five integers for each run: its distance from the previous run (or from the
group's offset), its length, delivery count and flags, and its token if it is locked or else its due time. A token or
due time is stored as the difference from the previous one of its kind.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from flyq.model import cbor
from flyq.model.errors import InvalidRequest
from flyq.model.limits import MAX_UNFINISHED_RECORDS
from flyq.model.messages.offset import ShareState

LOCKED = 1
SESSION = 2
"""The lock belongs to a Kafka share session."""
UNANSWERED = 4
"""The last attempt ended without a native worker's release, so the record may have killed its process (Q6)."""
DEAD = 8
REJECTED = 16
PROVISIONAL = 32
"""The lock uses no attempt if it ends unanswered, because another job may be the cause (Q6)."""
MAX_DELIVERY_COUNT = 2**31 - 1


class Run(msgspec.Struct, eq=False):
    """The unfinished records from `first` up to `end`, which are in the same state. `due_ms` is a wall clock time."""

    first: int
    end: int
    count: int = 0
    flags: int = 0
    token: int = 0
    due_ms: int = 0

    def give_back(self) -> None:
        """End the lock without using an attempt."""
        self.count, self.flags, self.token = max(self.count - 1, 0), self.flags & UNANSWERED, 0


def encode_runs(runs: Sequence[Run], next_offset: int) -> tuple[int, ShareState]:
    """Return the group's offset and state, for runs in offset order."""
    offset = end = runs[0].first if runs else next_offset
    token = due_ms = running = retrying = dead = 0
    numbers: list[int] = []
    for run in runs:
        length = run.end - run.first
        if run.flags & LOCKED:
            difference, token = run.token - token, run.token
            running += length
        else:
            difference, due_ms = run.due_ms - due_ms, run.due_ms
            if run.flags & DEAD:
                dead += length
            else:
                retrying += length
        numbers += (run.first - end, length, run.count, run.flags, difference)
        end = run.end
    return offset, ShareState(next_offset, running, retrying, dead, runs=cbor.encode(numbers) if numbers else b"")


def decode_runs(offset: int, state: ShareState) -> list[Run]:
    """The inverse of `encode_runs`. Raises `MalformedCbor` or `InvalidRequest`."""
    numbers = cbor.decode(state.runs) if state.runs else []
    if type(numbers) is not list or len(numbers) % 5 or not all(type(number) is int for number in numbers):
        raise InvalidRequest("the unfinished records of a share group must be an array of five integers per run")
    runs, end, token, due_ms, total = [], offset, 0, 0, 0
    for start in range(0, len(numbers), 5):
        gap, length, count, flags, difference = numbers[start : start + 5]
        run = Run(end + gap, end + gap + length, count, flags)
        if flags & LOCKED:
            run.token = token = token + difference
        else:
            run.due_ms = due_ms = due_ms + difference
        in_range = 0 <= count <= MAX_DELIVERY_COUNT and 0 <= flags < 2 * PROVISIONAL and 0 <= token | due_ms < 2**63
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


def restored_state(offset: int, state: ShareState, log_end: int) -> tuple[int, ShareState]:
    """Return an offset and state without locks, for a copy of the log that ends at `log_end` (Q12)."""
    runs = runs_below(decode_runs(offset, state), log_end)
    for run in runs:
        if run.flags & LOCKED:
            run.give_back()
    return encode_runs(runs, min(state.next, log_end))
