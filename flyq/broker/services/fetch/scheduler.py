"""Runs the fetches that wake up or time out.

When many fetches wake together, only a few read in each event loop iteration, so that their responses are sent before
the others read.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Protocol, TypeAlias

from flyq.model.limits import KIB, MIB

_BYTES_PER_ITERATION = MIB
_WAKEUP_COST_BYTES = 8 * KIB
"""Each woken fetch adds this towards `_BYTES_PER_ITERATION`, so one event loop iteration serves at most 128 fetches."""
_TIMER_RESOLUTION_SECONDS = 0.001
_LATENESS, _MAX_LATENESS_SECONDS = 0.04, 0.1
"""A fetch may expire late by this fraction of its wait, up to this limit. Idle consumers then expire in groups, which
takes less CPU time than waking the process for each."""


class Sleeper(Protocol):
    """A waiting fetch."""

    def read_again(self) -> int:
        """Resume after a wakeup, and return the number of bytes read."""

    def time_out(self) -> None:
        """Respond, because the wait is over."""

    def respond_empty(self) -> None:
        """Respond now without records, discarding any that were read."""


Deadlines: TypeAlias = dict[Sleeper, float]


class FetchScheduler:
    """Fetches with the same wait expire in arrival order, so they share one timer. Most end before they expire."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, sharing_reads: Callable[[], AbstractContextManager[None]]
    ) -> None:
        """Fetches that wake together read within the context `sharing_reads`."""
        self._sharing_reads = sharing_reads
        self.loop = loop
        self.waiting: set[Sleeper] = set()
        """The fetches that have not responded yet."""
        self._woken: deque[Sleeper] = deque()
        self._resuming = False
        self._deadlines: dict[int, Deadlines] = {}
        """By wait in milliseconds. Each entry has a timer."""

    def wake(self, fetch: Sleeper) -> None:
        """Schedule a sleeping fetch to read again."""
        self._woken.append(fetch)
        if not self._resuming:
            self._resuming = True
            self.loop.call_soon(self._resume)

    def _resume(self) -> None:
        woken = self._woken
        read_bytes = 0
        try:
            with self._sharing_reads() if len(woken) > 1 else nullcontext():
                while woken and read_bytes < _BYTES_PER_ITERATION:
                    read_bytes += woken.popleft().read_again() + _WAKEUP_COST_BYTES
        finally:
            self._resuming = bool(woken)
            if woken:
                # Yield, so that these responses reach their connections before more data is read.
                self.loop.call_soon(self._resume)

    def set_timeout(self, fetch: Sleeper, wait_ms: int) -> Deadlines:
        """Call `fetch.time_out` after `wait_ms`. To cancel, remove the fetch from the returned mapping."""
        deadlines = self._deadlines.get(wait_ms)
        loop = self.loop
        if deadlines is None:
            deadlines = self._deadlines[wait_ms] = {}
            loop.call_later(wait_ms / 1000, self._expire, wait_ms)
        deadlines[fetch] = loop.time() + wait_ms / 1000
        return deadlines

    def _expire(self, wait_ms: int) -> None:
        loop = self.loop
        deadlines = self._deadlines[wait_ms]
        due = loop.time() + _TIMER_RESOLUTION_SECONDS / 2
        expired = []
        for fetch, deadline in deadlines.items():
            if deadline > due:
                break
            expired.append(fetch)
        try:
            for fetch in expired:
                if deadlines.pop(fetch, None) is not None:
                    fetch.time_out()
        finally:
            if deadlines:
                pause = min(wait_ms / 1000 * _LATENESS, _MAX_LATENESS_SECONDS)
                delay = max(next(iter(deadlines.values())) - loop.time(), pause, _TIMER_RESOLUTION_SECONDS)
                loop.call_later(delay, self._expire, wait_ms)
            else:
                del self._deadlines[wait_ms]
