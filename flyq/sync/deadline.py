"""How a thread waits, and its time limit: `with flyq.sync.timeout(5): ...`, as `asyncio.timeout` is for awaits."""

from __future__ import annotations

import math
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

from flyq.client.arguments import to_seconds
from flyq.host.clock import SystemClock
from flyq.model.errors import UsageError
from flyq.sync.log_locks import refuse_deadlock

_clock = SystemClock()
_deadlines: dict[int, float] = {}
"""By thread or greenlet. All greenlets would share a `threading.local` that is older than gevent's patches, and
background tasks would inherit a context variable."""
_wait_limits: dict[int, float] = {}
_SIGNAL_CHECK_SECONDS = 1.0
"""Python runs signal handlers in the main thread, but does not wake it if the kernel gave the signal to another."""


class Waiter:
    """The only way to wait in this package: a bare lock, which one thread waits on and another releases once.

    An exception can leave the inner lock of a `threading.Event` held, and `set` would then block the event loop.
    """

    __slots__ = ("__weakref__", "_lock", "wake")

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()
        self.wake = self._lock.release

    def wait(self, seconds: float) -> bool:
        """Return whether `wake` was called within `seconds`. -1 means no limit."""
        deadline = math.inf if seconds < 0 else _clock.monotonic() + seconds
        while not self._lock.acquire(timeout=max(0.0, min(deadline - _clock.monotonic(), _SIGNAL_CHECK_SECONDS))):
            if _clock.monotonic() >= deadline:
                return False
            refuse_deadlock()
        return True


@contextmanager
def timeout(seconds: float | timedelta) -> Iterator[None]:
    """Limit the total time of this thread's blocking calls in a `with` block. If nested, the earliest deadline applies.

    Args:
        seconds: The time limit.

    Returns:
        A context manager.

    Raises:
        TimeoutError: A call was still waiting at the deadline. It is cancelled where possible.
        UsageError: `seconds` is not a non-negative number.
    """
    seconds = to_seconds(seconds)
    if isinstance(seconds, bool) or not isinstance(seconds, (int, float)) or not seconds >= 0:
        raise UsageError(f"timeout must be a non-negative number of seconds, not {seconds!r}")
    thread = threading.get_ident()
    outer_deadline = _deadlines.get(thread)
    deadline = _clock.monotonic() + seconds
    try:
        _deadlines[thread] = deadline if outer_deadline is None else min(outer_deadline, deadline)
        yield
    finally:
        if outer_deadline is not None:
            _deadlines[thread] = outer_deadline
        elif thread in _deadlines:
            del _deadlines[thread]


def limit_each_wait(seconds: float) -> None:
    """Limit each further wait of this thread, so that an unresponsive broker cannot delay the exit for minutes."""
    _wait_limits[threading.get_ident()] = seconds


def seconds_left(maximum: float | None = None) -> float:
    """Return the seconds until this thread's deadline, capped at `maximum`. -1 means no limit, as in `Lock.acquire`."""
    thread = threading.get_ident()
    remaining = min(_deadlines.get(thread, math.inf) - _clock.monotonic(), _wait_limits.get(thread, math.inf))
    remaining = remaining if maximum is None else min(remaining, maximum)
    return -1 if remaining == math.inf else max(0.0, remaining)


def _after_fork() -> None:
    """Drop the deadlines of the parent's other threads, whose identifiers the child reuses."""
    _wait_limits.clear()
    for thread in _deadlines.keys() - {threading.get_ident()}:
        del _deadlines[thread]


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
