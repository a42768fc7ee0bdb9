"""Background loops, whose failures are logged, counted and followed by a restart or a stop.

asyncio reports a task's exception only when the task is garbage collected, which its owner's reference prevents.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import TypeVarTuple
from weakref import WeakKeyDictionary

from flyq.model.errors import FlyqError

_log = logging.getLogger("flyq.tasks")

Args = TypeVarTuple("Args")

MIN_BACKOFF_SECONDS = 0.1
MAX_BACKOFF_SECONDS = 10.0
REPEATED_FAILURES = 3
"""A task fails repeatedly if it has failed this often within `WINDOW_SECONDS`."""
WINDOW_SECONDS = 600.0
LOG_INTERVAL_SECONDS = 10.0
"""The time between log entries for a task that fails repeatedly with the same type of error."""


class TaskFailures:
    """Recent failures by task name. `repeated` may be called from any thread."""

    def __init__(self) -> None:
        self._times: dict[str, deque[float]] = {}
        self._last_logged: dict[str, tuple[str, float]] = {}

    def record(self, name: str, error_type: str, now: float) -> bool:
        """Count a failure, and return whether to log it."""
        times = self._times.setdefault(name, deque(maxlen=REPEATED_FAILURES))
        was_repeated = self._is_repeated(name, now)
        times.append(now)
        if was_repeated:
            logged_type, logged_at = self._last_logged[name]
            if logged_type == error_type and now - logged_at < LOG_INTERVAL_SECONDS:
                return False
        self._last_logged[name] = error_type, now
        return True

    def repeated(self, now: float) -> dict[str, str]:
        """Return the tasks that fail repeatedly, each with the type of its last error."""
        return {name: error for name, (error, _) in self._last_logged.copy().items() if self._is_repeated(name, now)}

    def _is_repeated(self, name: str, now: float) -> bool:
        times = self._times[name]
        return len(times) == REPEATED_FAILURES and now - times[0] < WINDOW_SECONDS


_failures: WeakKeyDictionary[asyncio.AbstractEventLoop, TaskFailures] = WeakKeyDictionary()


def task_failures() -> TaskFailures:
    """Return the failures on the running event loop."""
    return _failures.setdefault(asyncio.get_running_loop(), TaskFailures())


def report_failure(name: str, error: BaseException, detail: str = "") -> None:
    """Log and count an unexpected error in background work. `name` must be a constant; `detail` is only logged."""
    if task_failures().record(name, type(error).__name__, asyncio.get_running_loop().time()):
        _log.error("the background task %s failed%s", name, detail and f" ({detail})", exc_info=error)


@contextmanager
def reporting_failures(name: str) -> Iterator[None]:
    """Report and suppress an error in one tick of a timer, so that the next tick is still scheduled."""
    try:
        yield
    except Exception as error:
        report_failure(name, error)


def start_loop(
    name: str,
    run: Callable[[*Args], Awaitable[object]],
    *args: *Args,
    on_failure: Callable[[FlyqError], object] | None = None,
) -> asyncio.Task[None]:
    """Run `run(*args)` in a task until it returns or the task is cancelled. The caller must keep the task.

    Args:
        name: A constant that names the task in logs and health reports.
        run: If it raises, the error is reported and `run` is called again, with exponential backoff.
        on_failure: Called instead of restarting, to stop a component whose state a failure leaves unknown. The
            original exception is the `__cause__` of its argument.
    """
    # Not `create_task`: an eager task factory would run the work before the caller has stored the task.
    return asyncio.Task(_supervise(name, lambda: run(*args), on_failure), loop=asyncio.get_running_loop(), name=name)


async def _supervise(
    name: str, run: Callable[[], Awaitable[object]], on_failure: Callable[[FlyqError], object] | None
) -> None:
    loop, task, backoff = asyncio.get_running_loop(), asyncio.current_task(), MIN_BACKOFF_SECONDS
    assert task is not None
    while True:
        started_at = loop.time()
        try:
            await run()
            return
        except (Exception, asyncio.CancelledError) as error:
            # Awaiting a cancelled future also raises `CancelledError`, although the owner has not stopped this task.
            if isinstance(error, asyncio.CancelledError) and task.cancelling():
                raise
            restarts = on_failure is None and not task.cancelling()
            report_failure(name, error, "restarting" if restarts else "stopping")
            if on_failure is not None:
                failure = FlyqError(f"the background task {name} failed with {type(error).__name__}: {error}")
                failure.__cause__ = error
                with reporting_failures(name):
                    on_failure(failure)
            if not restarts:
                return
        if loop.time() - started_at > MAX_BACKOFF_SECONDS:
            backoff = MIN_BACKOFF_SECONDS
        await asyncio.sleep(backoff)
        backoff = min(2 * backoff, MAX_BACKOFF_SECONDS)
