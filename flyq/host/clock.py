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
