"""One producer's failed records, and which of them a flush raises.

A flush raises every unread failure of any sender. Outside handlers, the failures of the records that the calling task,
or the main thread, has sent then count as read. Closing does the same for the failures that no call has raised.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any, Protocol
from weakref import WeakKeyDictionary

from flyq.client.events import log
from flyq.client.producer.batch import Batch
from flyq.client.producer.callers import Caller, current_caller
from flyq.client.producer.failures.misuse import stop_current_run
from flyq.client.producer.failures.unread import CallerFlushes, Failure, FailureLog, delivery_failed, raise_failures

_REPEAT_SECONDS = 10.0
"""Flushes repeat an unread failure for this long, because another task or thread may have sent for their caller."""


class _Registry(Protocol):
    """See `registry.ProducerRegistry`."""

    def add_failure(self, source: FailedRecords, failure: Failure) -> None: ...

    def note_read(self, task_or_thread: object) -> None: ...


class FailedRecords:
    """Any thread may call the methods, except `add`. A producer that raises its failures has a `registry`."""

    def __init__(self, registry: _Registry | None = None) -> None:
        self._registry = registry
        self._log = FailureLog()
        self._flushes: WeakKeyDictionary[Any, CallerFlushes] = WeakKeyDictionary()

    def add(self, batch: Batch) -> None:
        """Count the records of a failed batch."""
        spans: dict[CallerFlushes | None, list[tuple[int, int]]] = defaultdict(list)
        callers = {0: None} | batch.callers
        starts = list(callers)
        for start, stop in zip(starts, [*starts[1:], batch.count], strict=True):
            spans[self._flushes_of(callers[start])].append((start, stop))
        for flushes, own_spans in spans.items():
            self._log.add(failure := Failure(batch, own_spans, flushes))
            if self._registry is not None:
                self._registry.add_failure(self, failure)

    def _flushes_of(self, caller: Caller | None) -> CallerFlushes | None:
        if caller is None or self._registry is None or (task_or_thread := caller()) is None:
            return None
        return self._flushes.setdefault(task_or_thread, CallerFlushes(caller))

    @property
    def unread(self) -> list[Failure]:
        """The unread failures of a producer that raises them."""
        return [] if self._registry is None else self._log.unread()

    def end_flush(self, caller: Caller, began: float) -> None:
        """Raise the failures for a flush that has waited since `began`, on `boot_time`."""
        if not (unread := self.unread):
            return
        own = self._existing_flushes(caller)
        is_in_own_task = caller != current_caller()  # nothing may look at that task's exception
        due = [failure for failure in unread if _is_due(failure, own, began, is_in_own_task)]
        try:
            raise_failures(due)
        finally:
            if own is not None:
                own.raised_until = unread[-1].sequence
            if not is_in_own_task:
                self.read_own(due)

    def read_own(self, raised: list[Failure]) -> None:
        """Count the caller's own records as read, among the failures that a call raises to it."""
        own = self._existing_flushes(current_caller())
        if own is None or self._registry is None or not _may_read(own):
            return
        if sequences := [failure.sequence for failure in raised if failure.flushes is own]:
            self._registry.note_read(own.caller())  # first, because another thread may be about to commit
            own.read_until = max(sequences)

    def _existing_flushes(self, caller: Caller) -> CallerFlushes | None:
        return None if (task_or_thread := caller()) is None else self._flushes.get(task_or_thread)

    @property
    def unraised(self) -> list[Failure]:
        """The failures that closing raises."""
        return [failure for failure in self.unread if failure.raised_at is None]

    def log_unraised(self) -> None:
        if failures := [failure for failure in self._log.unread() if failure.raised_at is None]:
            log.error("a producer has closed, and %s", delivery_failed(failures).message)


def _may_read(own: CallerFlushes) -> bool:
    return own.can_read and stop_current_run.get() is None  # a run calls many handlers in one task


def _is_due(failure: Failure, own: CallerFlushes | None, began: float, is_in_own_task: bool) -> bool:
    if own is not None and failure.flushes is own:
        if failure.sequence > own.raised_until:
            return True
        if _may_read(own):
            return not is_in_own_task
    return failure.raised_at is None or began < failure.raised_at + _REPEAT_SECONDS
