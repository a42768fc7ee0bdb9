"""Limits the attempts whose output awaits confirmation with `confirm="commit"`. No I/O; durations are arguments.

Every commit waits for all of that output, so a stop or a revocation can commit only if it is stored within seconds.
"""

from __future__ import annotations

from math import ceil

_INITIAL_SIZE = 32
_TARGET_SECONDS = 1.0
_MAX_TARGET_SECONDS = 3.0
_GROWTH = 3
"""A window grows only gradually, because a quota lets the first bytes pass at once."""


class CommitWindow:
    """`size` is the number of attempts whose output takes about a second to store, up to `max_size`."""

    def __init__(self, max_size: int) -> None:
        self._max_size = max_size
        self._target = _TARGET_SECONDS
        self.size = min(_INITIAL_SIZE, max_size)

    def confirmed(self, count: int, seconds: float, throttle_seconds: float = 0.0) -> None:
        """Learn from `count` attempts whose output took `seconds` to confirm, and delays the next write."""
        seconds += throttle_seconds
        if throttle_seconds > 0:
            self._target = _TARGET_SECONDS
        elif self.size == 1 and seconds > self._target:  # a smaller window cannot help, so the cause may be latency
            self._target = min(2 * seconds, _MAX_TARGET_SECONDS)
        fitting = ceil(count * self._target / max(seconds, self._target / _GROWTH))
        self.size = min(self.size, fitting) if seconds > self._target else max(self.size, min(fitting, self._max_size))
