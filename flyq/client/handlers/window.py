"""Limits the unconfirmed attempts of a run. No I/O; durations are arguments.

Every commit waits for all of their output, so a stop or a revocation can commit only if it is stored within seconds.
"""

from __future__ import annotations

from math import ceil

MAX_SIZE = 8_000
"""The buffer of the producer does not limit attempts that have sent nothing."""
_INITIAL_SIZE = 32
_TARGET_SECONDS = 1.0
_MAX_TARGET_SECONDS = 3.0
_GROWTH = 3
"""A window grows only gradually, because a quota lets the first bytes pass at once."""


class Window:
    """Holds two rounds of attempts: one whose output is being stored, and one that fills meanwhile.

    Attributes:
        size: The number of attempts whose output takes about a second to store.
        used: The number of unconfirmed attempts.
        max_bytes: The limit on the producer's buffered bytes. Running handlers need the rest for `send_nowait`.
    """

    __slots__ = ("_target", "max_bytes", "size", "used")

    def __init__(self, buffer_memory: int) -> None:
        self._target = _TARGET_SECONDS
        self.size = min(_INITIAL_SIZE, MAX_SIZE)
        self.used = 0
        self.max_bytes = buffer_memory // 4

    @property
    def limit(self) -> int:
        """No attempt starts while `used` is this high."""
        return 2 * self.size

    def confirmed(self, count: int, seconds: float, throttle_seconds: float = 0.0) -> None:
        """Learn from `count` attempts whose output took `seconds` to confirm, and delays the next write."""
        seconds += throttle_seconds
        if throttle_seconds > 0:
            self._target = _TARGET_SECONDS
        elif self.size == 1 and seconds > self._target:  # a smaller window cannot help, so the cause may be latency
            self._target = min(2 * seconds, _MAX_TARGET_SECONDS)
        fitting = ceil(count * self._target / max(seconds, self._target / _GROWTH))
        self.size = min(self.size, fitting) if seconds > self._target else max(self.size, min(fitting, MAX_SIZE))

    def failed(self) -> None:
        """Begin again with the smallest size, because each further failure can repeat a whole window of records."""
        self.size = 1
