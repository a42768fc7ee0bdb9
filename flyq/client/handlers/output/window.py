"""Limits the unconfirmed attempts of a run. No I/O; durations are arguments.

Every commit waits for all of their output, so a stop or a revocation can commit only if it is stored within seconds.
"""

from __future__ import annotations

from math import ceil

from flyq.host import raw

MAX_SIZE = 8_000
"""The buffer of the producer does not limit attempts that have sent nothing."""
_INITIAL_SIZE = 32
_TARGET_SECONDS = 1.0
_MAX_TARGET_SECONDS = 3.0
_GROWTH = 1.5
"""A quota lets a second of output pass at once. The two rounds after that must still fit into a stop."""


class Window:
    """Holds two rounds of attempts: one whose output is being stored, and one that fills meanwhile.

    Attributes:
        size: The number of attempts whose output takes about a second to store.
        used: The number of unconfirmed attempts.
        is_slow: Whether the latest round took so long that `size` follows the rate of the output.
        is_closed: Whether no attempt may start, because an earlier timeout could fail its sends.
    """

    def __init__(self, buffer_memory: float) -> None:
        self._target = _TARGET_SECONDS
        self.size = min(_INITIAL_SIZE, MAX_SIZE)
        self.used = 0
        self.is_slow = False
        self.is_closed = False
        self._max_bytes = buffer_memory / 4  # running handlers need the rest for `send_nowait`

    def has_room(self, uncollected: raw.i64, buffered_bytes: raw.i64) -> bool:
        """Whether an attempt may start, if `uncollected` others have returned but are not in `used` yet."""
        used: raw.i64 = self.used + uncollected
        return not self.is_closed and (used == 0 or (used < 2 * self.size and buffered_bytes < self._max_bytes))

    def confirmed(self, count: int, seconds: float, throttle_seconds: float = 0.0) -> None:
        """Learn from `count` attempts whose output took `seconds` to confirm, and delays the next write."""
        seconds += throttle_seconds
        if throttle_seconds > 0:
            self._target = _TARGET_SECONDS
        elif self.size == 1 and seconds > self._target:  # a smaller window cannot help, so the cause may be latency
            self._target = min(2 * seconds, _MAX_TARGET_SECONDS)
        self.is_slow = throttle_seconds > 0 or seconds > self._target / _GROWTH
        fitting = ceil(count * self._target / max(seconds, self._target / _GROWTH))
        self.size = min(self.size, fitting) if seconds > self._target else max(self.size, min(fitting, MAX_SIZE))
