"""Limits the attempts that wait for their sends without counting towards `concurrency`. No I/O."""

from __future__ import annotations

from flyq.model.limits import MIB

_PROMPT_SECONDS = 0.5


class Window:
    """Grows with prompt acknowledgements only, so that a quota or a slow link cannot queue sends until they expire."""

    __slots__ = ("_max_bytes", "_size", "used")

    def __init__(self, size: int, buffer_memory: int) -> None:
        self._size = size
        self.used = 0
        # Running handlers need the buffer, or their `send_nowait` would fail.
        self._max_bytes = min(buffer_memory // 8, MIB)

    def admit(self, buffered_bytes: int) -> bool:
        if self.used >= self._size or buffered_bytes >= self._max_bytes:
            return False
        self.used += 1
        return True

    @property
    def limits(self) -> tuple[int, int]:
        """`admit` refuses at this value of `used`, or at this many buffered bytes. Only `release` changes them."""
        return self._size, self._max_bytes

    def release(self, seconds: float, count: int = 1) -> None:
        """`seconds` is the longest duration of the `count` attempts, or infinity after a failure."""
        if seconds > _PROMPT_SECONDS:
            self._size = 1
        elif 2 * self.used >= self._size:  # a light load says nothing about a larger window
            self._size = min(self._size + count, 2 * self.used + 1)
        self.used -= count
