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
    """A `ThreadPoolExecutor` that starts its own daemon threads, at most `most` of them."""

    def __init__(self, most: int = 4, name: str = "flyq-sync") -> None:
        super().__init__(max_workers=most)
        self._most = most
        self._name = name
        self._work: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._free = threading.Semaphore(0)
        self._started = 0

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Run `fn` in a worker thread. Only the loop's thread may call this."""
        future: Future[T] = Future()

        def run() -> None:
            if not future.set_running_or_notify_cancel():
                return
            try:
                future.set_result(fn(*args, **kwargs))
            except BaseException as error:
                future.set_exception(_for_a_loop(error))

        self._work.put(run)
        if not self._free.acquire(blocking=False) and self._started < self._most:
            self._started += 1
            threading.Thread(target=self._serve, name=f"{self._name}-{self._started}", daemon=True).start()
        return future

    def _serve(self) -> None:
        free = self._free
        while (work := self._work.get()) is not None:
            work()
            free.release()

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> Any:
        """Stop the workers without waiting. They exit after the work already submitted, or with the process."""
        for _ in range(self._started):
            self._work.put(None)
        self._started = 0
        self._free = threading.Semaphore(0)


def _for_a_loop(error: BaseException) -> BaseException:
    """Wrap exceptions unsafe for an event loop: `SystemExit` and the like stop it; futures reject `StopIteration`."""
    if isinstance(error, Exception) and not isinstance(error, StopIteration):
        return error
    told = RuntimeError(f"a call in a worker thread raised {error!r}")
    told.__cause__ = error
    return told
