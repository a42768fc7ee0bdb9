"""Slows down the threads of background work, so that they leave time and disk bandwidth for requests."""

from __future__ import annotations

import threading
from collections.abc import Callable

from flyq.host.clock import Clock
from flyq.model.token_bucket import Throttle
from flyq.storage.log.log import Log

SLICE_SECONDS = 0.002
"""How long a thread works between sleeps. Shorter than the 5 ms GIL switch interval, so that the event loop waits less.
Measured during compaction, a 1 ms timer fired every 2.6 ms with the sleeps and 6.7 ms without."""
MAX_WORKED_SECONDS = 0.05
"""The most work time that counts towards one sleep. It caps the sleep after a large batch or a machine suspend."""


class Stopped(Exception):
    """Abandons background work because the broker is stopping or the log is closed."""


class IoThrottle:
    """Slows down a worker thread. The thread calls this object with the number of bytes just read or written.

    The call sleeps so that the thread works for the fraction of the time that `time_share` returns, or longer if
    `throttle` requires it. Raises `Stopped`.
    """

    def __init__(
        self,
        clock: Clock,
        log: Log,
        stopping: threading.Event,
        throttle: Throttle | None = None,
        time_share: Callable[[], float] = lambda: 0.5,
    ) -> None:
        self._time_share = time_share
        self._clock = clock
        self._log = log
        self._stopping = stopping
        self._throttle = throttle
        self._last_slept_at = clock.monotonic()

    def continue_with(self, log: Log) -> None:
        """Work on another log. The time worked since the last sleep still counts."""
        self._log = log

    def __call__(self, size: int) -> None:
        if self._stopping.is_set() or self._log.closed:
            raise Stopped
        now = self._clock.monotonic()
        worked = min(now - self._last_slept_at, MAX_WORKED_SECONDS)
        wait = worked / self._time_share() - worked if worked >= SLICE_SECONDS else 0.0
        if self._throttle is not None:
            wait = max(wait, self._throttle.wait_until(now) - now)
            self._throttle.take(size)
        if wait > 0:
            if self._stopping.wait(wait):
                raise Stopped
            self._last_slept_at = self._clock.monotonic()
