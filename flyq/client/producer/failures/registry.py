"""The producers of a process that raise their failures. Every commit, every accept and the exit status depend on them.

They run in any thread and event loop, so all functions here are thread-safe.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet

from flyq.client.producer.batch import Batch
from flyq.client.producer.failures.failed_records import FailedRecords
from flyq.client.producer.failures.unread import Failure, FailureLog, delivery_failed, failure_of
from flyq.model.errors import ClientClosed

_MAX_FAILED_PRODUCERS = 100
_NEVER_CLOSED = "the producer was not closed, and its event loop has ended; use `async with`, or await aclose()"


class OpenProducer(NamedTuple):
    """How other threads reach a producer.

    Attributes:
        flush: Waits, in `loop`, for the outcomes of the earlier sends.
        is_idle: Whether `flush` would have nothing to wait for, and all failures are reported.
        undelivered: Returns the number of records without an outcome. The loop must not be running.
    """

    loop: asyncio.AbstractEventLoop
    failures: FailedRecords
    flush: Callable[[], Coroutine[Any, Any, None]]
    is_idle: Callable[[], bool]
    undelivered: Callable[[], int]


class ProducerRegistry:
    """`open` has each open producer by its writer. It keeps those that the application drops, with their records."""

    def __init__(self) -> None:
        self.open: dict[object, OpenProducer] = {}
        self._failed: dict[FailedRecords, None] = {}
        """The latest producers, open or not, that may have failures which no call has raised."""
        self._logs: WeakSet[FailureLog] = WeakSet()
        self._lock = threading.RLock()
        self.read_count = 0
        """The number of calls that have read failures by raising them."""
        self._latest_reads: WeakKeyDictionary[Any, int] = WeakKeyDictionary()

    def new_log(self) -> FailureLog:
        """Return a log that gets the failures of all producers from now on."""
        self.remove_abandoned()
        with self._lock:
            self._logs.add(log := FailureLog())
        return log

    def add_failure(self, source: FailedRecords, failure: Failure) -> None:
        with self._lock:
            if source not in self._failed:
                earlier = [each for each in self._failed if each.unraised]
                self._failed = dict.fromkeys([*earlier[-_MAX_FAILED_PRODUCERS:], source])
            for log in self._logs:
                log.add(failure)

    def note_read(self, task_or_thread: object) -> None:
        with self._lock:
            self.read_count += 1
            self._latest_reads[task_or_thread] = self.read_count

    def has_read_since(self, task_or_thread: object, read_count: int) -> bool:
        return self._latest_reads.get(task_or_thread, 0) > read_count

    def remove_abandoned(self) -> None:
        """Count the records of the producers whose event loops are closed as failed."""
        for writer, producer in self.open.copy().items():
            if producer.loop.is_closed():
                with self._lock:  # a commit that no longer finds the producer must find its failure
                    if writer in self.open and (count := producer.undelivered()):
                        producer.failures.add(Batch.failed("", count, ClientClosed(_NEVER_CLOSED)))
                    self.open.pop(writer, None)

    def losses(self) -> list[str]:
        """Describe the records that are lost if the process exits now. A frozen daemon thread may hold the lock."""
        errors = [delivery_failed(failures) for source in self._failed if (failures := source.unraised)]
        if count := sum(producer.undelivered() for producer in self.open.copy().values()):
            errors.append(failure_of(count, ClientClosed(_NEVER_CLOSED)))
        return [error.message for error in errors]


_by_process: dict[int, ProducerRegistry] = {}


def process_producers() -> ProducerRegistry:
    """Return this process's registry. The producers that a fork has inherited send nothing in it."""
    return _by_process.get(os.getpid()) or _by_process.setdefault(os.getpid(), ProducerRegistry())
