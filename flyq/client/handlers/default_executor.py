"""Notices coroutine handlers that hang in `asyncio.to_thread`, whose threads outlive their cancellation."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import ParamSpec, TypeVar

from flyq.client.handlers.call import current_call
from flyq.host.clock import boot_time

P = ParamSpec("P")
T = TypeVar("T")


class DefaultExecutor(ThreadPoolExecutor):
    """An event loop's default executor that adds its unfinished calls to the attempt that made them."""

    def __init__(self) -> None:
        super().__init__(thread_name_prefix="asyncio")
        self._started: dict[int, float] = {}
        self._outside_attempts = ThreadPoolExecutor(thread_name_prefix="asyncio")
        """The client needs threads to log in and to close, even when handlers have used up theirs."""

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        def run() -> T:
            self._started[threading.get_ident()] = boot_time()
            try:
                return fn(*args, **kwargs)
            finally:
                del self._started[threading.get_ident()]

        if (call := current_call.get()) is None:
            return self._outside_attempts.submit(fn, *args, **kwargs)
        future = super().submit(run)
        if call.blocking_calls is None:
            call.blocking_calls = set()
        call.blocking_calls.add(future)
        future.add_done_callback(call.blocking_calls.discard)
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        self._outside_attempts.shutdown(wait, cancel_futures=cancel_futures)
        super().shutdown(wait, cancel_futures=cancel_futures)

    def busy_seconds(self, now: float) -> float:
        """Return for how long every thread has been in one call."""
        started = self._started.copy().values()
        return now - max(started) if len(started) >= self._max_workers else 0.0
