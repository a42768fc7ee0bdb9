"""Handles the requests that arrive in one event loop iteration together.

The first request of an iteration is served at once, so a lone request never waits. Requests that other connections
receive in the same iteration are served after all sockets have been read, and their responses are written after the
last of them. This lets the broker combine their appends. It also saves CPU time, because system calls no longer
alternate with Python code and a client is woken once for several responses.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Final

from flyq.model.limits import KIB

_MAX_OUTBOX_BYTES: Final = 64 * KIB
"""An `Outbox` that contains more than this is sent at once."""
_MAX_GROUP_CONNECTIONS: Final = 64
_MAX_GROUP_SECONDS: Final = 0.02
"""At either limit, the responses so far are written before more requests are served. Those clients can then prepare
their next requests while the broker serves the others."""


class Scheduler:
    """Decides when the connections of one broker serve their requests and write their responses."""

    def __init__(self, combining: Callable[[], AbstractContextManager[object]]) -> None:
        self.combining = combining
        """Returns the context in which several connections are served. Work that is deferred within the context must be
        done when it ends."""
        self.is_serving_group = False
        """Whether several connections are being served. They must then leave their responses in their outboxes."""
        self._is_scheduled = False
        self._deferred: list[Callable[[], None]] = []
        self._outboxes: list[Outbox] = []
        self._running_loop: asyncio.AbstractEventLoop | None = None

    @property
    def _loop(self) -> asyncio.AbstractEventLoop:
        if self._running_loop is None:  # kept, because Python 3.11 makes a system call for each lookup
            self._running_loop = asyncio.get_running_loop()
        return self._running_loop

    def serve(self, serve: Callable[[], None]) -> None:
        """Call `serve` now if it is the first call in this iteration, and otherwise at the end of the iteration."""
        if self._is_scheduled:
            self._deferred.append(serve)
        else:
            self._schedule()
            serve()

    def send_later(self, outbox: Outbox) -> None:
        """Send `outbox` at the end of this iteration."""
        self._outboxes.append(outbox)
        if not self._is_scheduled:
            self._schedule()

    def _schedule(self) -> None:
        self._is_scheduled = True
        self._loop.call_soon(self._finish_iteration)

    def _finish_iteration(self) -> None:
        try:
            while self._deferred or self._outboxes:
                if self._deferred:
                    self._serve_group()
                outboxes, self._outboxes = self._outboxes, []
                for outbox in outboxes:
                    try:
                        outbox.send()
                    except Exception as error:
                        self._report(error)
        finally:
            self._is_scheduled = False

    def _serve_group(self) -> None:
        deferred = self._deferred
        now = self._loop.time
        served = 0
        ends_at = now() + _MAX_GROUP_SECONDS
        self.is_serving_group = True
        try:
            with self.combining() if len(deferred) > 1 else nullcontext():
                for serve in deferred[:_MAX_GROUP_CONNECTIONS]:
                    served += 1
                    try:
                        serve()
                    except Exception as error:
                        self._report(error)
                    if now() > ends_at:
                        break
        finally:
            self.is_serving_group = False
            del deferred[:served]

    def _report(self, error: Exception) -> None:
        """Log a bug in one connection, which must not leave the others unserved."""
        self._loop.call_exception_handler({"message": "a connection failed", "exception": error})


class Outbox:
    """Collects small frames and passes them to `write` together, to save system calls."""

    __slots__ = ("_frames", "_scheduler", "_size", "_write")

    def __init__(self, scheduler: Scheduler, write: Callable[[bytes], None]) -> None:
        self._scheduler = scheduler
        self._write = write
        self._frames: list[bytes] = []
        self._size = 0

    def add(self, frame: bytes) -> None:
        """Queue a frame. It is sent at the end of this event loop iteration, unless `send` is called earlier."""
        if not self._frames:
            self._scheduler.send_later(self)
        self._frames.append(frame)
        self._size += len(frame)
        if self._size > _MAX_OUTBOX_BYTES:
            self.send()

    def send(self) -> None:
        """Write the queued frames."""
        if self._frames:
            data = b"".join(self._frames)
            self._frames.clear()
            self._size = 0
            self._write(data)
