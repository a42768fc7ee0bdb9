"""The failed records that the application has not read, and the `DeliveryFailed` that reports them.

The event loop adds failures while any thread reads them. There is no lock, because a signal handler may flush.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass
from itertools import count
from weakref import ref

from flyq.client.producer.batch import Batch, copy_without_traceback
from flyq.client.producer.callers import Caller
from flyq.host.clock import boot_time
from flyq.model.errors import DeliveryFailed, FlyqError

_MIN_FAILURES_TO_MERGE = 100
_sequence = count(1)


@dataclass(eq=False, slots=True)
class CallerFlushes:
    """What the flushes of one task or thread have done about the failures of its own records in one producer.

    Attributes:
        raised_until: The `sequence` of the latest failure that they have raised.
        read_until: The same for the failures that count as read.
    """

    caller: Caller
    raised_until: int = 0
    read_until: int = 0

    @property
    def can_read(self) -> bool:
        """Whether a flush can still read. Another thread may be a pool's, whose next flush is for another request."""
        caller = self.caller()
        return not caller.done() if isinstance(caller, asyncio.Future) else caller is threading.main_thread()


class Failure:
    """The records of a failed batch that one task or thread has sent. `spans` are their ranges of indexes.

    Attributes:
        sequence: Orders the failures of the process by time.
        flushes: Those of the records' sender, or None if it has ended.
        failed_at: The time on `boot_time`.
        raised_at: When a `DeliveryFailed` first reported the records, or None. That does not make them read.
    """

    __slots__ = ("_batch", "_merged", "_spans", "_unread", "error", "failed_at", "flushes", "raised_at", "sequence")

    def __init__(self, batch: Batch, spans: list[tuple[int, int]], flushes: CallerFlushes | None) -> None:
        assert batch.error is not None
        self.error: FlyqError = batch.error
        self.sequence = next(_sequence)
        self.flushes = flushes
        self.failed_at = boot_time()
        self.raised_at: float | None = None
        self._batch = ref(batch)
        self._spans = spans
        self._unread = batch.unread
        self._merged = 0

    @property
    def unread(self) -> int:
        """The number of records whose error the application has not read."""
        if self.flushes is not None and self.sequence <= self.flushes.read_until:
            return 0
        return self._merged + sum([self._unread.count(1, start, stop) for start, stop in self._spans])

    @property
    def has_deliveries(self) -> bool:
        """Whether a delivery or result is left from which the error could be read."""
        return self._batch() is not None

    @property
    def can_be_read(self) -> bool:
        return self.has_deliveries or (self.flushes is not None and self.flushes.can_read)

    def merged_with(self, later: Failure) -> Failure:
        """Return one failure for two without deliveries, with the first error and the position of the later one."""
        merged = copy(later)
        merged.error = self.error
        merged._merged += self.unread
        return merged


class FailureLog:
    """Failures in the order of their occurrence. Memory grows only with the deliveries and senders that still exist."""

    def __init__(self) -> None:
        self._failures: list[Failure] = []
        self._merge_at = _MIN_FAILURES_TO_MERGE

    def add(self, failure: Failure) -> None:
        if len(self._failures) >= self._merge_at:
            self._merge()
        self._failures.append(failure)

    def unread(self) -> list[Failure]:
        return [failure for failure in self._failures.copy() if failure.unread]

    def _merge(self) -> None:
        separate = []
        merged: dict[tuple[CallerFlushes | None, bool], Failure] = {}
        for failure in self.unread():
            if failure.has_deliveries:
                separate.append(failure)
                continue
            has_sender = failure.flushes is not None and failure.flushes.caller() is not None
            kind = failure.flushes if has_sender else None, failure.raised_at is None
            merged[kind] = merged[kind].merged_with(failure) if kind in merged else failure
        self._failures = sorted([*merged.values(), *separate], key=_by_sequence)
        self._merge_at = _MIN_FAILURES_TO_MERGE + 2 * len(self._failures)


def _by_sequence(failure: Failure) -> int:
    return failure.sequence


def failure_of(records: int, cause: FlyqError, consequence: str = "") -> DeliveryFailed:
    """Return the error for some failed records. Its message ends with `consequence`."""
    subject = "1 record" if records == 1 else f"{records} records"
    message = f"the delivery of {subject} failed; first cause: {type(cause).__name__}: {cause.message}{consequence}"
    error = DeliveryFailed(message, {"records": records, "error": type(cause).__name__})
    error.__cause__ = copy_without_traceback(cause)
    return error


def delivery_failed(failures: Sequence[Failure], consequence: str = "") -> DeliveryFailed:
    """Like `failure_of`, for at least one failure."""
    records = sum(failure.unread for failure in failures)
    return failure_of(records, min(failures, key=_by_sequence).error, consequence)


def raise_failures(failures: Sequence[Failure], consequence: str = "") -> None:
    """Raise one `DeliveryFailed` if there are any failures."""
    for failure in failures:
        failure.raised_at = failure.raised_at or boot_time()
    if failures:
        raise delivery_failed(failures, consequence)
