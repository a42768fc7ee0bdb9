"""Clocks."""

from __future__ import annotations

import time

from flyq.host.clock import SystemClock
from tests.support.clock import ManualClock


def test_the_system_clock_gives_wall_time_and_never_goes_back() -> None:
    clock = SystemClock()
    assert abs(clock.wall_ms() - time.time() * 1000) < 5000
    times = [clock.monotonic() for _ in range(100)]
    assert times == sorted(times)


def test_a_manual_clock_moves_only_when_advanced() -> None:
    clock = ManualClock(wall_ms=1000, monotonic=5.0)
    assert (clock.wall_ms(), clock.monotonic()) == (1000, 5.0)
    clock.advance(1.5)
    assert (clock.wall_ms(), clock.monotonic()) == (2500, 6.5)
    clock.step_wall(-2000)  # the wall clock was set back; measuring continues
    assert (clock.wall_ms(), clock.monotonic()) == (500, 6.5)
