"""Decides when to flush a log and when appends must wait (S2). No I/O; time is an argument.

- `group`: as soon as anything is unflushed; appends during a flush share the next one.
- `interval`: flush.ms after the oldest unflushed append, at flush.messages records, or at half of
  flush.max.unflushed.bytes, so that appends rarely reach that limit.
- `os`: never; the kernel decides, and appends do not wait.

With `group` and `interval`, an append waits while it would exceed flush.max.unflushed.bytes.
"""

from __future__ import annotations

from collections import deque

import msgspec

from flyq.model.topic_config import TopicConfig

MAX_MARKS = 256
"""Appends that are remembered one by one; further ones are merged, which counts their bytes as unflushed longer."""


class _Mark(msgspec.Struct, frozen=True, gc=False):
    """The log ended at `end_offset` after `total_bytes` had been appended, at `time` (s)."""

    end_offset: int
    total_bytes: int
    time: float


class FlushPolicy:
    """One log's flush state. Invariant: marks rise in all fields and stand above `flushed_offset`."""

    def __init__(self, config: TopicConfig, flushed_offset: int) -> None:
        self._flushed_offset = flushed_offset
        self._flushed_bytes = 0
        self._total_bytes = 0
        self._marks: deque[_Mark] = deque()
        self._urgent = False
        self.eager = False
        """Flush as under `group`, whatever the policy (A3)."""
        self.apply_config(config)

    def apply_config(self, config: TopicConfig) -> None:
        """Another policy or other limits, at once."""
        self.policy = config.flush_policy
        self._interval = config.flush_ms / 1000
        self._messages = config.flush_messages
        self._max_bytes = config.flush_max_unflushed_bytes

    @property
    def flushed_offset(self) -> int:
        """Everything below is on the disk."""
        return self._flushed_offset

    @property
    def unflushed_bytes(self) -> int:
        """Upper bound of the bytes that a power cut may take."""
        return self._total_bytes - self._flushed_bytes

    @property
    def unflushed_records(self) -> int:
        """Offsets that a power cut may take."""
        return self._marks[-1].end_offset - self._flushed_offset if self._marks else 0

    def appended(self, end_offset: int, size: int, now: float) -> None:
        """`size` bytes were appended; the log ends at `end_offset`."""
        self._total_bytes += size
        if len(self._marks) >= MAX_MARKS:
            now = self._marks.pop().time
        self._marks.append(_Mark(end_offset, self._total_bytes, now))

    def flushed(self, end_offset: int) -> None:
        """Everything below `end_offset` is on the disk."""
        while self._marks and self._marks[0].end_offset <= end_offset:
            self._flushed_bytes = self._marks.popleft().total_bytes
        self._flushed_offset = max(self._flushed_offset, end_offset)
        self._urgent = False

    def truncated(self, end_offset: int) -> None:
        """The log was cut to `end_offset`, and all that is left is on the disk (F5: ftruncate and fsync)."""
        self._marks.clear()
        self._flushed_bytes = self._total_bytes
        self._flushed_offset = end_offset
        self._urgent = False

    def hurry(self) -> None:
        """A writer waits: the next flush is due now."""
        self._urgent = True

    def due(self, now: float) -> bool:
        """Is it time to flush?"""
        if self.policy == "os" and not self.eager:
            return False
        deadline = self.deadline()
        return deadline is not None and now >= deadline

    def deadline(self) -> float | None:
        """When the next flush is due (s); None = not before something happens."""
        if not self._marks or (self.policy == "os" and not self.eager):
            return None
        oldest = self._marks[0].time
        if self.policy == "group" or self.eager or self._must_hurry():
            return oldest
        return oldest + self._interval

    def must_wait(self, size: int) -> bool:
        """Must an append of `size` bytes wait for a flush? Not when nothing is unflushed, however large it is. The
        caller then calls `hurry` and flushes."""
        if self.policy == "os" or not self._marks:
            return False
        return self.unflushed_bytes + size > self._max_bytes

    def _must_hurry(self) -> bool:
        return self._urgent or self.unflushed_records >= self._messages or self.unflushed_bytes * 2 >= self._max_bytes


def is_marked_unflushed(policy: str) -> bool:
    """B3: must a log under this policy stand in the `unflushed` marker before its first append? `group` need not:
    nothing that it acknowledges is unflushed."""
    return policy != "group"
