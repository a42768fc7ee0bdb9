"""Connects one client's producers to the `OutputGate` of each of its consumers and workers.

In a worker process, the gates also watch the producers of all other clients, which may run in other threads.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Protocol
from weakref import WeakSet, ref

Flush = Callable[[], Coroutine[Any, Any, None]]

_LOOP_CHECK_SECONDS = 0.1
_registries: set[ref[ProducerRegistry]] = set()
"""Unlike a `WeakSet`, this can be copied while another thread changes it."""


class FailureSink(Protocol):
    """Receives the producers' `Failure` objects, whose package builds on this one."""

    def add(self, failure: Any, /) -> None: ...


class ProducerRegistry:
    """The producers of one client that raise their failures.

    Attributes:
        flushes: For each open producer, a function that waits for the outcomes of its earlier sends.
        watches_process: Whether the client's gates also consider the producers of the process's other clients.
    """

    def __init__(self) -> None:
        self.flushes: dict[object, Flush] = {}
        self.watches_process = False
        self._sinks: WeakSet[FailureSink] = WeakSet()
        self._sinks_lock = threading.RLock()
        self._loop = asyncio._get_running_loop()
        self._pid = os.getpid()
        _registries.add(ref(self, _registries.discard))

    def add_sink(self, sink: FailureSink) -> None:
        """Add the failure log of a gate. It keeps a failure after its producer has closed."""
        with self._sinks_lock:
            self._sinks.add(sink)

    def add_failure(self, failure: object) -> None:
        for registry in (self, *(other for other in self._others() if other.watches_process)):
            with registry._sinks_lock:
                for sink in registry._sinks:
                    sink.add(failure)

    def watched_flushes(self) -> list[Flush]:
        """Return a flush for each producer that the client's gates wait for. Thread-safe."""
        flushes = list(self.flushes.copy().values())
        if self.watches_process:
            for other in self._others():
                flushes += [partial(other._flush_from_any_loop, flush) for flush in other.flushes.copy().values()]
        return flushes

    def _others(self) -> list[ProducerRegistry]:
        """The clients that a forked process has inherited send nothing in it."""
        pid = os.getpid()
        found = (reference() for reference in _registries.copy())
        return [other for other in found if other is not None and other is not self and other._pid == pid]

    async def _flush_from_any_loop(self, flush: Flush) -> None:
        """Wait only while the client's event loop runs, because it may never run again."""
        loop = self._loop
        if loop is asyncio.get_running_loop():
            await flush()
        elif loop is not None and loop.is_running():
            flushing = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(flush(), loop))
            try:
                while not flushing.done() and loop.is_running():
                    await asyncio.wait([flushing], timeout=_LOOP_CHECK_SECONDS)
            finally:
                if not loop.is_closed():
                    flushing.cancel()
            if flushing.done() and not flushing.cancelled():
                flushing.result()
