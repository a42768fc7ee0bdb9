"""Decides when to flush a log and when appends must wait (S2). No I/O; time is an argument.

The topic's flush.policy decides when a flush is due:
- `group`: as soon as any append is unflushed.
- `interval`: flush.ms after the oldest unflushed append, at flush.messages records, or at half of
  flush.max.unflushed.bytes, so that appends rarely reach that limit.
- `os`: never; the kernel decides, and appends do not wait.

With `group` and `interval`, an append waits while it would exceed flush.max.unflushed.bytes.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from flyq.model.settings.topic_config import TopicConfig

MAX_MARKS: Final = 256
"""The most unflushed appends that are tracked individually, each with a `_Mark`. Later appends are merged into the last
mark, so their bytes count as unflushed for longer."""


class _Mark:
    """An unflushed append: the log end offset and cumulative bytes after it, and its time in seconds."""

    __slots__ = ("end_offset", "time", "total_bytes")

    def __init__(self, end_offset: int, total_bytes: int, time: float) -> None:
        self.end_offset = end_offset
        self.total_bytes = total_bytes
        self.time = time


class FlushPolicy:
    """The flush state of one log. Invariant: `_marks` is in append order and covers only unflushed offsets."""

    def __init__(self, config: TopicConfig, flushed_offset: int) -> None:
        self._flushed_offset = flushed_offset
        self._flushed_bytes = 0
        self._total_bytes = 0
        self._marks: deque[_Mark] = deque()
        self._urgent = False
        self.eager = False
        """Whether to flush as with flush.policy=group. Set while a reassignment is adding this replica (A3)."""
        self.apply_config(config)

    def apply_config(self, config: TopicConfig) -> None:
        """Apply a new flush policy and limits immediately."""
        self.policy = config.flush_policy
        self._interval = config.flush_ms / 1000
        self._flush_messages = config.flush_messages
        self._max_bytes = config.flush_max_unflushed_bytes

    @property
    def flushed_offset(self) -> int:
        """The offset below which all records are durable."""
        return self._flushed_offset

    @property
    def unflushed_bytes(self) -> int:
        """An upper bound on the bytes that a power failure could lose."""
        return self._total_bytes - self._flushed_bytes

    @property
    def unflushed_records(self) -> int:
        """The number of offsets that a power failure could lose."""
        return self._marks[-1].end_offset - self._flushed_offset if self._marks else 0

    def appended(self, end_offset: int, size: int, now: float) -> None:
        """Record an append of `size` bytes that ends at `end_offset`."""
        self._total_bytes += size
        if len(self._marks) >= MAX_MARKS:
            now = self._marks.pop().time
        self._marks.append(_Mark(end_offset, self._total_bytes, now))

    def flushed(self, end_offset: int) -> None:
        """Record that all records below `end_offset` are durable."""
        while self._marks and self._marks[0].end_offset <= end_offset:
            self._flushed_bytes = self._marks.popleft().total_bytes
        self._flushed_offset = max(self._flushed_offset, end_offset)
        self._urgent = False

    def truncated(self, end_offset: int) -> None:
        """Record a truncation to `end_offset`. A truncation syncs the log, so nothing is unflushed (F5)."""
        self._marks.clear()
        self._flushed_bytes = self._total_bytes
        self._flushed_offset = end_offset
        self._urgent = False

    def request_immediate_flush(self) -> None:
        """Make the next flush due now, because an append is waiting for it."""
        self._urgent = True

    def due(self, now: float) -> bool:
        """Return whether a flush is due."""
        if not self._marks or (self.policy == "os" and not self.eager):
            return False
        deadline = self.deadline()
        return deadline is not None and now >= deadline

    def deadline(self) -> float | None:
        """Return when the next flush is due, in seconds, or None if no flush is scheduled."""
        if not self._marks or (self.policy == "os" and not self.eager):
            return None
        oldest = self._marks[0].time
        if self.policy == "group" or self.eager or self._must_flush_now():
            return oldest
        return oldest + self._interval

    def must_wait(self, size: int) -> bool:
        """Return whether an append of `size` bytes must wait.

        If so, the caller must call `request_immediate_flush` and flush the log.
        An append of any size may proceed when nothing is unflushed.
        """
        if self.policy == "os" or not self._marks:
            return False
        return self.unflushed_bytes + size > self._max_bytes

    def _must_flush_now(self) -> bool:
        return (
            self._urgent
            or self.unflushed_records >= self._flush_messages
            or self.unflushed_bytes * 2 >= self._max_bytes
        )


def needs_unflushed_marker(policy: str) -> bool:
    """Return whether a log must be listed in the `unflushed` marker file before its first append (B3).

    After a crash, that file identifies the logs that may have lost acknowledged records. flush.policy=group is exempt
    because it acknowledges only flushed records.
    """
    return policy != "group"
