"""A blocking call that runs a coroutine in the background event loop, with timeout and cancellation."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from typing import Any, Generic, TypeVar

from flyq.model.errors import ClientClosed
from flyq.sync.deadline import seconds_left

T = TypeVar("T")

_GRACE_SECONDS = 1.0
"""Seconds that a timed-out call waits for the loop to confirm whether the coroutine succeeded after all."""
_SIGNAL_CHECK_SECONDS = 1.0
"""Python runs signal handlers in the main thread, but does not wake it if the kernel gave the signal to another."""


class Call(Generic[T]):
    """One blocking call. `begin` and `abandon` run in the loop, and `wait` in the calling thread.

    If a result arrives after the caller stopped waiting, `on_late_result` receives it in the loop.
    """

    __slots__ = ("_abandoned", "_done", "_error", "_factory", "_on_late_result", "_result", "_task")

    def __init__(
        self, factory: Callable[[], Coroutine[Any, Any, T]], on_late_result: Callable[[T], None] | None = None
    ) -> None:
        self._factory = factory
        self._on_late_result = on_late_result
        self._done = threading.Lock()
        self._done.acquire()
        self._task: asyncio.Task[T] | None = None
        self._result: list[T] = []
        self._error: BaseException | None = None
        self._abandoned = False

    def begin(self) -> None:
        """Start the coroutine."""
        if not self._abandoned:
            self._task = asyncio.get_running_loop().create_task(self._factory())
            self._task.add_done_callback(self._on_done)

    def abandon(self) -> None:
        """Cancel the call, or pass its result to `on_late_result`, because the caller has stopped waiting."""
        if self._abandoned:
            return
        self._abandoned = True
        if self._result:
            self._report_late_result()
        elif self._task is not None:
            self._task.cancel()

    def _on_done(self, task: asyncio.Task[T]) -> None:
        if task.cancelled():
            self._error = ClientClosed("the call was cancelled")
        else:
            self._error = task.exception()
            if self._error is None:
                self._result.append(task.result())
                if self._abandoned:
                    self._report_late_result()
        self._done.release()

    def _report_late_result(self) -> None:
        if self._on_late_result is not None:
            self._on_late_result(self._result[0])

    def wait(self, schedule: Callable[[Callable[[], None]], None]) -> T:
        """Block until the call completes, and return its result or raise its exception.

        `schedule` schedules a function in the loop. Raises `TimeoutError` when the caller's enclosing
        `with flyq.sync.timeout(...)` block expires. A `KeyboardInterrupt` propagates immediately.
        """
        try:
            if not self._wait_until_done():
                self._cancel_after_timeout(schedule)
        except BaseException:
            # Abandon the call after a timeout too, because an overloaded event loop may still produce a result.
            schedule(self.abandon)
            raise
        if self._error is not None:
            try:
                raise self._error
            finally:
                self._error = None  # break the reference cycle of the error, its traceback and this frame
        return self._result[0]

    def _wait_until_done(self) -> bool:
        while not self._done.acquire(timeout=seconds_left(_SIGNAL_CHECK_SECONDS)):
            if seconds_left() == 0:
                return False
        return True

    def _cancel_after_timeout(self, schedule: Callable[[Callable[[], None]], None]) -> None:
        """Cancel a timed-out call and raise `TimeoutError`, unless the call has just succeeded."""
        schedule(self._abandon_unless_done)
        self._done.acquire(timeout=_GRACE_SECONDS)
        if not self._result or self._abandoned:
            raise TimeoutError("the call exceeded its flyq.sync.timeout")

    def _abandon_unless_done(self) -> None:
        if not self._result and self._error is None:
            self.abandon()
