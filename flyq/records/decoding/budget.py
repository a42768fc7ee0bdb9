"""The memory budget for decompressing and decoding batches, shared by all threads of a broker.

Work on a small batch takes a few MiB and never waits; the number of threads bounds the total memory of such work. All
other work must hold one of two locks, `MEDIUM` or `LARGE`, depending on the decompressed size of the batch's body (its
records). With two locks, medium batches do not queue behind large ones. The holder of `MEDIUM` may wait for `LARGE` but
not the reverse, and every holder has a thread to run on, so there is no deadlock.

Dedicated threads, such as the compactor's, may block in `hold`. The event loop and shared thread pools must use `run`.
"""

from __future__ import annotations

import asyncio
import threading
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future
from contextlib import contextmanager
from typing import TypeVar

from flyq.model.errors import BrokerBusy

_T = TypeVar("_T")


class BudgetLock:
    """A lock that produce requests and other work get in turn, each in order of arrival.

    A waiter is a callback, which returns False if it no longer wants the lock.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._locked = False
        self._producers: deque[Callable[[], bool]] = deque()
        self._others: deque[Callable[[], bool]] = deque()
        self._producer_was_last = False

    @property
    def waiting(self) -> int:
        """The number of waiters."""
        return len(self._producers) + len(self._others)

    def request(self, granted: Callable[[], bool], *, produce: bool = False) -> None:
        """Call `granted` when the lock is free, in this thread or in the one that releases it."""
        with self._lock:
            (self._producers if produce else self._others).append(granted)
            if self._locked:
                return
            self._locked = True
        self.release()

    def release(self) -> None:
        """Pass the lock to the next waiter."""
        while True:
            with self._lock:
                preferred = self._others if self._producer_was_last else self._producers
                waiters = preferred or self._producers or self._others
                if not waiters:
                    self._locked = False
                    return
                granted, self._producer_was_last = waiters.popleft(), waiters is self._producers
            if granted():
                return


MEDIUM = BudgetLock()
"""Permits holding a decompressed body of up to `MEDIUM_BODY_BYTES` in memory, and the decoded records of one slice
(a run of the batch's records that is decoded at once; see `flyq.records.decoding.slices`)."""
LARGE = BudgetLock()
"""Like `MEDIUM`, for a body of up to `MAX_DECOMPRESSED_BYTES`."""


class _ThreadState(threading.local):
    held: BudgetLock | None = None
    may_block = True


class _LockNeeded(BaseException):
    """Aborts `attempt`. Not an `Exception`, so that `except Exception` in the work does not catch it."""

    def __init__(self, lock: BudgetLock) -> None:
        self.lock = lock


_thread = _ThreadState()


@contextmanager
def hold(lock: BudgetLock) -> Iterator[None]:
    """Hold a budget lock, blocking until it is free. Reentrant. Do not sleep or wait for I/O while holding it."""
    already_held = _thread.held
    if already_held is lock or already_held is LARGE:
        yield
        return
    if not _thread.may_block:
        raise _LockNeeded(lock)
    granted = threading.Event()

    def wake() -> bool:
        granted.set()
        return True

    lock.request(wake)
    granted.wait()
    _thread.held = lock
    try:
        yield
    finally:
        _thread.held = already_held
        lock.release()


def is_held() -> bool:
    """Return whether this thread holds a budget lock."""
    return _thread.held is not None


async def run(executor: Executor | None, work: Callable[[], _T], *, produce: bool = False) -> _T:
    """Run `work` in `executor`, without ever blocking one of its threads on the budget.

    If `work` needs a budget lock, `work` is aborted and, once the lock is free, run again from the start in a new
    thread. So `work` must be repeatable. The lock is held until `work` returns, so `work` should process at most one
    large batch, and must not use the disk. Set `produce` if a produce request waits for `work`.

    Raises:
        BrokerBusy: No thread can be started.
    """
    outcome = await asyncio.get_running_loop().run_in_executor(executor, attempt, work)
    while isinstance(outcome, BudgetLock):
        outcome = await run_holding(outcome, work, produce=produce)
    return outcome


def run_holding(lock: BudgetLock, work: Callable[[], _T], *, produce: bool = False) -> asyncio.Future[_T | BudgetLock]:
    """One step of `run`: wait for `lock`, then call `attempt` in a new thread."""
    return asyncio.wrap_future(_submit(work, lock, produce))


def release_frames(error: BaseException | None) -> None:
    """Clear the local variables in an error's traceback, which would keep a decompressed body alive."""
    while error is not None:
        traceback.clear_frames(error.__traceback__)
        error = error.__context__


def attempt(work: Callable[[], _T], held: BudgetLock | None = None) -> _T | BudgetLock:
    """Call `work` without waiting for the budget. `held` is the lock that the caller has acquired for it, if any.

    If `work` needs a lock that `held` does not cover, abort `work` and return the needed lock. `LARGE` covers `MEDIUM`.
    """
    _thread.held, _thread.may_block = held, False
    try:
        return work()
    except _LockNeeded as needed:
        return needed.lock
    except Exception as error:
        release_frames(error)
        raise
    finally:
        _thread.held, _thread.may_block = None, True


def _submit(work: Callable[[], _T], lock: BudgetLock, produce: bool) -> Future[_T | BudgetLock]:
    future: Future[_T | BudgetLock] = Future()

    def main() -> None:
        try:
            future.set_result(attempt(work, lock))
        except BaseException as error:
            future.set_exception(error)
        finally:
            lock.release()

    def start() -> bool:
        if not future.set_running_or_notify_cancel():
            return False
        try:
            threading.Thread(target=main, name="flyq-decode").start()
        except RuntimeError as error:
            future.set_exception(BrokerBusy(f"records cannot be decoded now: {error}"))
            return False
        return True

    lock.request(start, produce=produce)
    return future
