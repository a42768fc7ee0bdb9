"""Runs a blocking function in a thread of its own, so that it cannot occupy the application's executor."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Generic, TypeVar

from flyq.host.clock import boot_time
from flyq.host.concurrency.threads import ModuleLock

T = TypeVar("T")

_HUNG_SECONDS, _MAX_HUNG_SECONDS = 30.0, 600.0
"""After how long a call counts as hung. It doubles for consecutive ones, because each keeps its thread."""


class SharedCall(Generic[T]):
    """Calls `function`. Callers in any event loop share the call that is in progress, unless it is hung."""

    def __init__(self, thread_name: str, function: Callable[[], T]) -> None:
        self._thread_name = thread_name
        self._function = function
        self._lock = ModuleLock()
        self._call: Future[T] | None = None
        self._started = 0.0
        self._hung_seconds = _HUNG_SECONDS

    async def result(self, min_hung_seconds: float = 0.0) -> T:
        """Return or raise the function's result. If the caller is cancelled, the call continues."""
        with self._lock.get():
            call, now = self._call, boot_time()
            is_idle = call is None or call.done()
            if is_new := is_idle or now - self._started >= max(self._hung_seconds, min_hung_seconds):
                self._hung_seconds = _HUNG_SECONDS if is_idle else min(2 * self._hung_seconds, _MAX_HUNG_SECONDS)
                self._started = now
                call = self._call = Future()
                call.set_running_or_notify_cancel()  # so that one cancelled caller cannot cancel the shared future
        assert call is not None
        if is_new:
            try:
                threading.Thread(target=self._run, args=(call,), name=self._thread_name, daemon=True).start()
            except RuntimeError:  # the interpreter is shutting down, or the thread limit is reached
                self._run(call)
        return await asyncio.wrap_future(call)

    def _run(self, call: Future[T]) -> None:
        try:
            call.set_result(self._function())
        except Exception as error:
            call.set_exception(error)
