"""Compute each partition's target offset for a reset, without I/O."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import NamedTuple

from flyq.model.errors import UsageError
from flyq.model.ids import TopicPartition
from flyq.model.messages.offset import ShareState


class ResetKind(enum.Enum):
    EARLIEST = "earliest"
    LATEST = "latest"
    OFFSET = "offset"
    SHIFT = "shift"
    TIME = "time"
    FILE = "file"


class ResetTarget(NamedTuple):
    """The position to reset to. Depending on `kind`, `value` is an offset, a shift, or a time in ms."""

    kind: ResetKind
    value: int = 0


class CurrentOffset(NamedTuple):
    """A committed offset. `commit_index` is the commit's Raft index, used to detect a concurrent commit."""

    offset: int
    commit_index: int
    metadata: bytes = b""
    queue: ShareState | None = None


class Bounds(NamedTuple):
    """A partition's offset range. `at_time` is the first offset at or after the target time, if there is one."""

    start: int
    end: int
    at_time: int | None = None


class Move(NamedTuple):
    """One partition's offset change.

    `before` is the committed offset, if any. `after` is `requested` clamped to the log's range, which ends at `end`.
    `commit_index` is the Raft index at which `before` was committed, or 0 if there is no committed offset.
    `is_skip` marks a move that only leaves records out, and so must not rewind a group that has passed them.
    """

    tp: TopicPartition
    before: int | None
    after: int
    requested: int
    end: int
    commit_index: int
    metadata: bytes = b""
    queue: ShareState | None = None
    is_skip: bool = False

    def from_offset(self, committed: int) -> Move:
        """Return the move as it is made once a running group has released its partition at `committed`, or -1."""
        after = max(self.after, committed) if self.is_skip else self.after
        return self._replace(before=None if committed < 0 else committed, after=after, end=max(self.end, after))

    @property
    def skipped(self) -> int:
        """The unfinished records before the new offset. An upper bound if it is among a queue's delivered jobs."""
        if self.before is None or self.after <= self.before:
            return 0
        if self.queue is None:
            return self.after - self.before
        return min(self.after - self.before, self.queue.unfinished + max(0, self.after - self.queue.next))

    @property
    def repeated(self) -> int:
        """The finished records from the new offset on. An upper bound in the same case."""
        if self.before is None:
            return 0
        if self.queue is None:
            return max(0, self.before - self.after)
        finished = self.queue.next - min(self.before, self.after) - self.queue.unfinished
        return max(0, min(finished, self.queue.next - self.after))

    @property
    def lag(self) -> int:
        """The lag in records after the reset."""
        return self.end - self.after


def plan(
    target: ResetTarget,
    bounds: Mapping[TopicPartition, Bounds],
    current: Mapping[TopicPartition, CurrentOffset],
    file_offsets: Mapping[TopicPartition, tuple[int, bytes]] | None = None,
) -> list[Move]:
    """Compute each partition's move, clamped to the log's range.

    `file_offsets` holds the offsets and metadata from a file. A shift skips partitions without a committed offset, and
    raises `UsageError` if it skips every partition.
    """
    moves = []
    for tp, log_bounds in sorted(bounds.items()):
        committed = current.get(tp)
        requested = _requested_offset(target, tp, log_bounds, committed, file_offsets or {})
        if requested is None:
            continue
        after = min(max(requested, log_bounds.start), log_bounds.end)
        metadata = file_offsets[tp][1] if file_offsets is not None else b""
        moves.append(
            Move(
                tp,
                None if committed is None else committed.offset,
                after,
                requested,
                log_bounds.end,
                _commit_index(committed),
                metadata,
                None if committed is None else committed.queue,
                is_skip=target.kind in (ResetKind.SHIFT, ResetKind.LATEST) and _is_ahead(target, committed, after),
            )
        )
    if bounds and not moves:
        raise UsageError("these partitions have no committed offsets to shift; use another reset option")
    return moves


def _is_ahead(target: ResetTarget, committed: CurrentOffset | None, after: int) -> bool:
    return target.value >= 0 and (committed is None or committed.offset <= after)


def _commit_index(committed: CurrentOffset | None) -> int:
    return 0 if committed is None else committed.commit_index


def _requested_offset(
    target: ResetTarget,
    tp: TopicPartition,
    log_bounds: Bounds,
    committed: CurrentOffset | None,
    file_offsets: Mapping[TopicPartition, tuple[int, bytes]],
) -> int | None:
    if target.kind is ResetKind.EARLIEST:
        return log_bounds.start
    if target.kind is ResetKind.LATEST:
        return log_bounds.end
    if target.kind is ResetKind.OFFSET:
        return target.value
    if target.kind is ResetKind.SHIFT:
        return None if committed is None else committed.offset + target.value
    if target.kind is ResetKind.TIME:
        return log_bounds.end if log_bounds.at_time is None else log_bounds.at_time
    return file_offsets[tp][0]
