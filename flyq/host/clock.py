"""The clock interface. State machines take `now` as an argument; only their drivers read a clock."""

from __future__ import annotations

import time
from functools import partial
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


BOOT_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
boot_time = partial(time.clock_gettime, BOOT_CLOCK)
"""`SystemClock.monotonic` without the cost of a Python call, for per-record loops."""


class SystemClock:
    """The machine's clock."""

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    def monotonic(self) -> float:
        return time.clock_gettime(BOOT_CLOCK)
