"""One timer for many requests that rarely time out. A timer for each would cost more CPU time.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

import asyncio
import math
import weakref
from collections.abc import Callable
from functools import partial
from typing import Generic, TypeVar

T = TypeVar("T")

_RESOLUTION_SECONDS = 0.02
"""The shortest interval between two searches for expired requests, because a search visits every request."""


class SharedTimer(Generic[T]):
    """Calls `time_out` for each request whose deadline passes. `deadlines` has those that still wait."""

    def __init__(self, loop: asyncio.AbstractEventLoop, time_out: Callable[[T], None]) -> None:
        self.deadlines: dict[T, float] = {}
        self.loop = loop
        self._now = loop.time
        self._time_out = time_out
        self._handle: asyncio.TimerHandle | None = None
        self._due = math.inf
        self._on_due = partial(self._expire)  # a compiled class cannot be the target of a weak reference

    def add(self, request: T, seconds: float) -> None:
        """Time the request out after `seconds`."""
        deadline = self.deadlines[request] = self._now() + seconds
        if deadline < self._due:
            self._start(deadline)

    def cancel(self, request: T) -> None:
        del self.deadlines[request]

    def _start(self, due: float) -> None:
        if self._handle is not None:
            self._handle.cancel()
        # The loop refers to this object weakly, so that it does not keep a stopped broker in memory.
        self._handle, self._due = self.loop.call_at(due, _on_timer, weakref.ref(self._on_due)), due

    def _expire(self) -> None:
        deadlines, now = self.deadlines, max(self.loop.time(), self._due)
        self._handle, self._due = None, math.inf
        try:
            for request in [request for request, deadline in deadlines.items() if deadline <= now]:
                if deadlines.pop(request, None) is not None:  # the response to one request may complete another
                    self._time_out(request)
        finally:
            if deadlines:
                self._start(max(min(deadlines.values()), now + _RESOLUTION_SECONDS))


def _on_timer(reference: weakref.ref[partial[None]]) -> None:
    if (on_due := reference()) is not None:
        on_due()
