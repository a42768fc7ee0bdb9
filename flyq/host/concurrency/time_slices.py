"""Spreads a burst of callbacks over iterations of the event loop."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any

SLICE_SECONDS = 0.01


class TimeSlices:
    """Runs calls in order, and yields to the event loop whenever they have taken `SLICE_SECONDS` in all.

    The loop itself runs every ready callback before its timers and sockets. Worker threads make more callbacks ready
    during a long iteration, which makes the next one longer still.
    """

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic, self._loop = monotonic, asyncio.get_running_loop()
        self._waiting: deque[tuple[Callable[..., None], tuple[Any, ...]]] = deque()
        self._spent = 0.0

    def run(self, function: Callable[..., None], *args: Any) -> None:
        """Call `function` now or, if the slice has ended, in a later iteration. It must not call `run` itself."""
        if self._waiting:
            self._waiting.append((function, args))
        elif self._spent >= SLICE_SECONDS:
            self._waiting.append((function, args))
            self._loop.call_soon(self._run_waiting)
        else:
            self._call(function, args)

    def _call(self, function: Callable[..., None], args: tuple[Any, ...]) -> None:
        started = self._monotonic()
        function(*args)
        self._spent += self._monotonic() - started

    def _run_waiting(self) -> None:
        self._spent = 0.0
        try:
            while self._waiting and self._spent < SLICE_SECONDS:
                self._call(*self._waiting.popleft())
        finally:
            if self._waiting:
                self._loop.call_soon(self._run_waiting)
