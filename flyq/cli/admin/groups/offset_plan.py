"""Compute each partition's target offset for a reset, without I/O."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import NamedTuple

from flyq.model.errors import UsageError
from flyq.model.ids import TopicPartition


class To(enum.Enum):
    EARLIEST = "earliest"
    LATEST = "latest"
    OFFSET = "offset"
    SHIFT = "shift"
    TIME = "time"
    FILE = "file"


class ResetTarget(NamedTuple):
    """`value` is an offset, a distance, or a time in ms."""

    kind: To
    value: int = 0


class CurrentOffset(NamedTuple):
    """A committed offset. `entry` identifies the commit, so that a reset can detect a concurrent change."""

    offset: int
    entry: int
    metadata: bytes = b""


class Bounds(NamedTuple):
    """A partition's offset range. `at_time` is the first offset at or after the target time, if there is one."""

    start: int
    end: int
    at_time: int | None = None


class Move(NamedTuple):
    """One partition's offset change.

    `after` is `asked` clamped to the log's range. `entry` identifies the current commit, or is 0 if there is none.
    """

    tp: TopicPartition
    before: int | None
    after: int
    asked: int
    end: int
    entry: int
    metadata: bytes = b""

    @property
    def lag(self) -> int:
        """The lag in records after the reset."""
        return self.end - self.after


def plan(
    goal: ResetTarget,
    bounds: Mapping[TopicPartition, Bounds],
    current: Mapping[TopicPartition, CurrentOffset],
    wanted: Mapping[TopicPartition, tuple[int, bytes]] | None = None,
) -> list[Move]:
    """Compute each partition's move, clamped to the log's range.

    `wanted` holds the offsets and metadata from a file. A shift skips partitions without a committed offset, and
    raises `UsageError` if that leaves none.
    """
    moves = []
    for tp, there in sorted(bounds.items()):
        now = current.get(tp)
        asked = _asked(goal, tp, there, now, wanted or {})
        if asked is None:
            continue
        after = min(max(asked, there.start), there.end)
        metadata = wanted[tp][1] if wanted is not None else b""
        moves.append(Move(tp, None if now is None else now.offset, after, asked, there.end, _entry(now), metadata))
    if bounds and not moves:
        raise UsageError("these partitions have no committed offsets to shift; use another reset option")
    return moves


def _entry(now: CurrentOffset | None) -> int:
    return 0 if now is None else now.entry


def _asked(
    goal: ResetTarget,
    tp: TopicPartition,
    there: Bounds,
    now: CurrentOffset | None,
    wanted: Mapping[TopicPartition, tuple[int, bytes]],
) -> int | None:
    if goal.kind is To.EARLIEST:
        return there.start
    if goal.kind is To.LATEST:
        return there.end
    if goal.kind is To.OFFSET:
        return goal.value
    if goal.kind is To.SHIFT:
        return None if now is None else now.offset + goal.value
    if goal.kind is To.TIME:
        return there.end if there.at_time is None else there.at_time
    return wanted[tp][0]
