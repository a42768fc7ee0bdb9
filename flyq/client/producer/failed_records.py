"""One producer's failed records, and which of them a flush raises.

The sender of a record is not known. A flush therefore raises each unread failure once to every thread or task that may
have sent it: those that existed when a flush first raised it. Closing raises the failures that no call has raised.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterable
from typing import TypeAlias
from weakref import WeakKeyDictionary

from flyq.client.events import log
from flyq.client.producer.batch import Batch
from flyq.client.producer.failures import Failure, FailureLog, delivery_failed, raise_failures
from flyq.host.clock import boot_time

Caller: TypeAlias = "asyncio.Task[object] | threading.Thread"

_UNLISTED_SECONDS = 120.0
"""A caller of unknown age gets the failures of this period."""


def current_task() -> asyncio.Task[object] | None:
    loop = asyncio._get_running_loop()
    return None if loop is None else asyncio.current_task(loop)


class FailedRecords:
    """Any thread may call the methods, except `add`. `on_failure` gets each failure of a producer that raises them."""

    def __init__(self, raise_errors: bool, on_failure: Callable[[Failure], None]) -> None:
        self._raise_errors = raise_errors
        self._on_failure = on_failure
        self._log = FailureLog()
        self._flushed = 0
        """The sequence of the latest failure that a flush has raised. A later thread or task starts from here."""
        self._flushed_by: WeakKeyDictionary[Caller, int] = WeakKeyDictionary()
        """The same for each caller."""

    def add(self, batch: Batch) -> None:
        """Count the records of a failed batch."""
        self._log.add(failure := Failure(batch))
        if self._raise_errors:
            self._on_failure(failure)

    @property
    def has_unread(self) -> bool:
        return self._raise_errors and bool(self._log.unread())

    def raise_in_task(self, task: asyncio.Task[object] | None) -> None:
        """End the flush of an asyncio producer, which `task` has called."""
        self._raise_to(task or threading.current_thread(), asyncio.all_tasks, is_listed=task is not None)

    def raise_in_thread(self) -> None:
        """End the flush of a synchronous producer."""
        thread = threading.current_thread()
        if (task := current_task()) is not None:  # its thread serves other tasks too
            self._raise_to(task, threading.enumerate, is_listed=False)
        elif thread.name.startswith("asyncio_"):  # each call of `asyncio.to_thread` may act for another task
            self._raise_to(None, threading.enumerate, is_listed=False)
        else:  # `threading` learns of a greenlet or a foreign thread only when it calls `current_thread`
            self._raise_to(thread, threading.enumerate, is_listed=not isinstance(thread, threading._DummyThread))

    def _raise_to(self, caller: Caller | None, list_callers: Callable[[], Iterable[Caller]], is_listed: bool) -> None:
        flushed = self._flushed
        if not self._raise_errors or not (unread := self._log.unread()):
            return
        if caller is not None and caller in self._flushed_by:
            failures = [each for each in unread if each.sequence > self._flushed_by[caller]]
        else:
            since = float("inf") if is_listed else boot_time() - _UNLISTED_SECONDS
            failures = [each for each in unread if each.sequence > flushed or each.failed_at > since]
        latest = unread[-1].sequence
        if latest > flushed:
            for other in list_callers():
                self._flushed_by.setdefault(other, flushed)
            self._flushed = latest
        if caller is not None:
            self._flushed_by[caller] = latest
        raise_failures(failures)

    @property
    def unraised(self) -> list[Failure]:
        """The failures that closing raises."""
        return self._unreported() if self._raise_errors else []

    def _unreported(self) -> list[Failure]:
        return [failure for failure in self._log.unread() if not failure.is_raised]

    def log_unraised(self) -> None:
        if failures := self._unreported():
            log.error("a producer has closed, and %s", delivery_failed(failures).message)
