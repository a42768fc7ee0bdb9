"""The clock interface. State machines take `now` as an argument; only their drivers read a clock."""

from __future__ import annotations

import time
from typing import Protocol

stopwatch = time.perf_counter
"""Seconds for measuring what takes microseconds: an event loop's own time may be a millisecond old (uvloop)."""


class Clock(Protocol):
    """Two times: one for people and records, one for measuring."""

    def wall_ms(self) -> int:
        """Milliseconds since 1970, UTC; may jump."""
        ...

    def monotonic(self) -> float:
        """Seconds from an unknown start; never goes back and counts suspend (CLOCK_BOOTTIME where there is one)."""
        ...


_BOOTTIME = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


class SystemClock:
    """The machine's clock."""

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def monotonic(self) -> float:
        return time.clock_gettime(_BOOTTIME)


class ManualClock:
    """A clock that moves only when told to."""

    def __init__(self, wall_ms: int = 1_700_000_000_000, monotonic: float = 1000.0) -> None:
        self._wall_ms = wall_ms
        self._monotonic = monotonic

    def wall_ms(self) -> int:
        return self._wall_ms

    def monotonic(self) -> float:
        return self._monotonic

    def advance(self, seconds: float) -> None:
        """Both times move forward."""
        self._wall_ms += round(seconds * 1000)
        self._monotonic += seconds

    def step_wall(self, ms: int) -> None:
        """Somebody set the machine's time."""
        self._wall_ms += ms
