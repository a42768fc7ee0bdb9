"""A thread pool with one queue per owner (a topic), served in round-robin order. No owner can occupy all threads."""

from __future__ import annotations

import threading
from collections import Counter, deque
from collections.abc import Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from typing import Any, NamedTuple, ParamSpec, TypeVar

_P = ParamSpec("_P")
_T = TypeVar("_T")


class _Work(NamedTuple):
    future: Future[Any]
    call: Callable[[], Any]


class FairThreads:
    """Runs the owners' calls in turn, on threads that start on demand.

    `threads` must be at least 2, because each owner is limited to `threads - 1` of them.
    """

    def __init__(self, threads: int, name: str) -> None:
        self._pool = ThreadPoolExecutor(threads, thread_name_prefix=name)
        self._max_per_owner = threads - 1
        self._lock = threading.Lock()
        self._queues: dict[str, deque[_Work]] = {}
        """The non-empty queues by owner, in the order in which they are served."""
        self._running_by_owner: Counter[str] = Counter()

    def executor_for(self, owner: str) -> Executor:
        return _OwnerExecutor(self, owner)

    def add(self, owner: str, call: Callable[[], _T]) -> Future[_T]:
        """Queue `call` for the owner's next turn. Raises `RuntimeError` after `close`."""
        future: Future[_T] = Future()
        with self._lock:
            self._pool.submit(self._work)
            self._queues.setdefault(owner, deque()).append(_Work(future, call))
        return future

    def close(self) -> None:
        """Cancel the queued calls, without waiting for the running ones."""
        with self._lock:
            queues, self._queues = self._queues, {}
        for work in (work for queue in queues.values() for work in queue):
            work.future.cancel()
        self._pool.shutdown(wait=False, cancel_futures=True)

    def join(self) -> None:
        """After `close`, wait until the threads have exited."""
        self._pool.shutdown()

    def _work(self) -> None:
        """Run calls until none is eligible.

        A call delayed by its owner's thread limit is picked up when one of that owner's running calls finishes.
        """
        while (found := self._next()) is not None:
            owner, (future, call) = found
            if future.set_running_or_notify_cancel():
                try:
                    result = call()
                except BaseException as error:
                    future.set_exception(error)
                else:
                    future.set_result(result)
            with self._lock:
                self._running_by_owner[owner] -= 1
                if not self._running_by_owner[owner]:
                    del self._running_by_owner[owner]

    def _next(self) -> tuple[str, _Work] | None:
        with self._lock:
            for owner, queue in self._queues.items():
                if self._running_by_owner[owner] < self._max_per_owner:
                    self._running_by_owner[owner] += 1
                    work = queue.popleft()
                    del self._queues[owner]
                    if queue:
                        self._queues[owner] = queue
                    return owner, work
        return None


class _OwnerExecutor(Executor):
    def __init__(self, threads: FairThreads, owner: str) -> None:
        self._threads = threads
        self._owner = owner

    def submit(self, fn: Callable[_P, _T], /, *args: _P.args, **kwargs: _P.kwargs) -> Future[_T]:
        return self._threads.add(self._owner, lambda: fn(*args, **kwargs))
