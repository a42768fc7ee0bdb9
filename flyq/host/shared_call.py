"""Runs a blocking function in a thread of its own, so that it cannot occupy the application's executor."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import Generic, TypeVar

from flyq.host.threads import ModuleLock

T = TypeVar("T")


class SharedCall(Generic[T]):
    """Calls `function` once at a time. Callers in any event loop share the call that is in progress."""

    def __init__(self, thread_name: str, function: Callable[[], T]) -> None:
        self._thread_name = thread_name
        self._function = function
        self._lock = ModuleLock()
        self._call: Future[T] | None = None

    async def result(self) -> T:
        """Return or raise the function's result. If the caller is cancelled, the call continues."""
        with self._lock.get():
            call = self._call
            if is_new := call is None or call.done():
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
