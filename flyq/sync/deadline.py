"""Time limits for blocking calls, as `asyncio.timeout` is for awaits: `with flyq.sync.timeout(5): ...`."""

from __future__ import annotations

import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

from flyq.client.arguments import to_seconds
from flyq.host.clock import SystemClock
from flyq.model.errors import UsageError

_clock = SystemClock()
_deadlines: dict[int, float] = {}
"""By thread or greenlet. All greenlets would share a `threading.local` that is older than gevent's patches, and
background tasks would inherit a context variable."""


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
    _deadlines[thread] = deadline if outer_deadline is None else min(outer_deadline, deadline)
    try:
        yield
    finally:
        if outer_deadline is None:
            _deadlines.pop(thread, None)
        else:
            _deadlines[thread] = outer_deadline


def seconds_left(maximum: float | None = None) -> float:
    """Return the seconds until this thread's deadline, capped at `maximum`. -1 means no limit, as in `Lock.acquire`."""
    deadline = _deadlines.get(threading.get_ident())
    if deadline is None:
        return -1 if maximum is None else max(0.0, maximum)
    remaining = deadline - _clock.monotonic()
    return max(0.0, remaining if maximum is None else min(remaining, maximum))


def _after_fork() -> None:
    """Drop the deadlines of the parent's other threads, whose identifiers the child reuses."""
    for thread in _deadlines.keys() - {threading.get_ident()}:
        del _deadlines[thread]


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork)
