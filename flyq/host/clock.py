"""The clock interface. State machines take `now` as an argument; only the code that runs them reads a clock."""

from __future__ import annotations

import time
from functools import partial
from typing import Protocol

stopwatch = time.perf_counter
"""A precise timer, in seconds, for short durations. The event loop's time can be a millisecond old under uvloop."""
thread_time = time.thread_time
"""The CPU seconds of the calling thread, which other load on the machine does not inflate."""
process_time = time.process_time
"""The CPU seconds of all threads of this process."""


class Clock(Protocol):
    """Wall-clock time for timestamps, and monotonic time for durations."""

    def wall_ms(self) -> int:
        """Return the milliseconds since the Unix epoch. The value may jump."""
        ...

    def monotonic(self) -> float:
        """Return seconds from an arbitrary start. The value never decreases.

        On systems with CLOCK_BOOTTIME, it also advances while the machine is suspended.
        """
        ...


BOOT_CLOCK = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
boot_time = partial(time.clock_gettime, BOOT_CLOCK)
"""`SystemClock.monotonic`, which costs no Python call."""


class SystemClock:
    """The machine's clock."""

    def wall_ms(self) -> int:
        # An application's tests may mock this function, also for a broker's thread. Compiled code needs an int.
        try:
            now: object = time.time_ns()
            if type(now) is int:
                return now // 1_000_000
            if isinstance(now, int | float):
                return int(now) // 1_000_000
        except Exception:  # noqa: S110  # such as a mock that has run out of values
            pass
        return time.clock_gettime_ns(time.CLOCK_REALTIME) // 1_000_000

    monotonic = staticmethod(boot_time)
