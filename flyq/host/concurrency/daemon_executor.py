"""A pool of daemon threads that remains usable during interpreter shutdown.

Standard pools reject new work before exit handlers run, but a producer that flushes at exit may still need to resolve a
host name.
"""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


class DaemonExecutor(ThreadPoolExecutor):
    """A `ThreadPoolExecutor` that starts its own daemon threads, at most `max_workers` of them."""

    def __init__(self, max_workers: int = 4, name: str = "flyq-sync") -> None:
        super().__init__(max_workers=max_workers)
        self._max_threads = max_workers
        self._name = name
        self._work: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._idle_workers = threading.Semaphore(0)
        self._thread_count = 0

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Run `fn` in a worker thread. Only the event loop's thread may call this.

        Raises `RuntimeError` if there is no worker and none can start.
        """
        future: Future[T] = Future()

        def run() -> None:
            if not future.set_running_or_notify_cancel():
                return
            try:
                future.set_result(fn(*args, **kwargs))
            except BaseException as error:
                future.set_exception(_safe_for_event_loop(error))

        if not self._idle_workers.acquire(blocking=False) and self._thread_count < self._max_threads:
            try:
                self._start_thread()
            except RuntimeError:  # the interpreter is shutting down, or the thread limit is reached
                if not self._thread_count:
                    raise
        self._work.put(run)
        return future

    def start_worker(self) -> None:
        """Start an idle worker, so that `submit` also works once no more threads can start."""
        self._start_thread()
        self._idle_workers.release()

    def _start_thread(self) -> None:
        name = f"{self._name}-{self._thread_count + 1}"
        threading.Thread(target=self._serve, args=(self._idle_workers,), name=name, daemon=True).start()
        self._thread_count += 1

    def _serve(self, idle_workers: threading.Semaphore) -> None:
        while (work := self._work.get()) is not None:
            work()
            idle_workers.release()

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> Any:
        """Stop the workers without waiting. They exit after the work already submitted, or with the process."""
        for _ in range(self._thread_count):
            self._work.put(None)
        self._thread_count = 0
        self._idle_workers = threading.Semaphore(0)


def _safe_for_event_loop(error: BaseException) -> BaseException:
    """Wrap `error` in a `RuntimeError` if an event loop could not handle it.

    `SystemExit` and the like would stop the loop, and asyncio futures reject `StopIteration`.
    """
    if isinstance(error, Exception) and not isinstance(error, StopIteration):
        return error
    wrapper = RuntimeError(f"a call in a worker thread raised {error!r}")
    wrapper.__cause__ = error
    return wrapper
