"""One producer's failed records, and which of them a flush raises.

A flush raises an unread failure if its caller, or one that the caller descends from, sent before it and has not got it.
While another such sender has not got it, that one may have sent for the caller. The flush then raises it too, unless
the caller is known to have started later, or has got it. Closing raises the failures that no call has raised.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from weakref import WeakKeyDictionary, ref

from flyq.client.events import log
from flyq.client.producer.batch import Batch
from flyq.client.producer.failures import Failure, FailureLog, delivery_failed, raise_failures
from flyq.client.producer.origins import Caller, Flusher, Task, current_flusher, note_flushed, sending_origin
from flyq.client.producer.send_notes import SendNotes
from flyq.client.producer.send_periods import Relation, SendPeriod, SendPeriods
from flyq.host.clock import boot_time

_UNKNOWN_AGE_SECONDS = 120.0
"""A flush for a request of unknown age gets the failures of this period."""


def _is_recent(failure: Failure) -> bool:
    return not failure.is_raised or failure.failed_at > boot_time() - _UNKNOWN_AGE_SECONDS


class FailedRecords:
    """Any thread may call the methods, except `add`. `on_failure` gets each failure of a producer that raises them."""

    def __init__(self, raise_errors: bool, on_failure: Callable[[Failure], None]) -> None:
        self._raise_errors = raise_errors
        self._on_failure = on_failure
        self._log = FailureLog()
        self._latest = 0
        self._flushes_at_latest = 0
        """The number of flushes that began before the latest failure."""
        self._periods = SendPeriods()
        self.notes = SendNotes(self.note_send if raise_errors else None)
        self._loops: set[ref[asyncio.AbstractEventLoop]] = set()
        self._has_new_sends = True
        self._started_after: WeakKeyDictionary[Caller, int] = WeakKeyDictionary()
        """For the threads and tasks that existed at a failure, the sequence of the last failure before their start."""
        self._raised_to: WeakKeyDictionary[Caller, int] = WeakKeyDictionary()

    def note_send(self) -> SendPeriod | None:
        """Call this in the sender's thread or task, before its record can fail."""
        if not self._raise_errors:
            return None
        self._has_new_sends = True
        task = None
        if (loop := asyncio._get_running_loop()) is not None:
            task = asyncio.current_task(loop)
            if ref(loop) not in self._loops:
                self._add_loop(loop)
        return self._periods.extend(sending_origin(task), self._latest)

    def note_sent(self, period: SendPeriod | None) -> None:
        """Follow `note_send` if another thread's flush may have begun before the record was queued."""
        if period is not None and period.flushes != self._periods.flushes:
            self._periods.renew(period)

    def _add_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        if self._latest:  # its tasks were not listed at the earlier failures
            old = [failure.sequence for failure in self._log.unread() if not _is_recent(failure)]
            for task in asyncio.all_tasks(loop):
                self._started_after.setdefault(task, max(old, default=0))
        self._loops.add(ref(loop, self._loops.discard))

    def add(self, batch: Batch) -> None:
        """Count the records of a failed batch."""
        failure = Failure(batch)
        if self._raise_errors and self._has_new_sends:
            self._has_new_sends = False
            self.notes.forget_context()
            self._list_callers()
        self._flushes_at_latest = self._periods.flushes
        self._latest = failure.sequence
        self._log.add(failure)
        if self._raise_errors:
            self._on_failure(failure)

    def _list_callers(self) -> None:
        callers: list[Caller] = [*threading.enumerate()]
        for reference in self._loops.copy():
            if (loop := reference()) is not None:
                callers += asyncio.all_tasks(loop)
        for caller in callers:
            self._started_after.setdefault(caller, self._latest)

    @property
    def has_unread(self) -> bool:
        return self._raise_errors and bool(self._log.unread())

    def begin_flush(self) -> int:
        """Return a number for `end_flush`."""
        self._periods.flushes = flush = self._periods.flushes + 1
        self.notes.forget_context()
        return flush

    def end_flush(self, flush: int, task: Task | None) -> None:
        """Raise the failures for a flush that has waited. `task` has called it, or else the current thread."""
        if not self._raise_errors:
            return
        unread = self._log.unread()
        self._periods.end(flush, unread[-1].sequence if unread else 0)
        failures = self._take(current_flusher(task), unread) if unread else []
        if not failures and unread and unread[-1].sequence == self._latest and flush <= self._flushes_at_latest:
            failures = unread[-1:]  # it failed while this flush waited, even if a concurrent one has raised it
        note_flushed(task)
        raise_failures(failures)

    def _take(self, flusher: Flusher, unread: list[Failure]) -> list[Failure]:
        failures = set()
        if flusher.own is not None:
            failures.update(self._periods.take(flusher.own, Relation.SAME, unread))
        relation = Relation.FLUSHING_CHILD if flusher.own is None else Relation.SENDING_CHILD
        for origin in flusher.inherited:
            failures.update(self._periods.take(origin, relation, unread))
        parent = self._only_parent(flusher)
        for failure in unread:
            if self._may_concern(flusher, failure):
                periods = self._periods.awaiting(failure)
                # A pool's thread may have got the failure in another job than the one that sent the record.
                has_delegated = flusher.own is None and self._is_new_to(flusher.caller, failure)
                if not periods and failure.is_raised and not has_delegated:
                    continue
                if parent is None or self._is_new_to(parent, failure) or any(each.is_detached for each in periods):
                    failures.add(failure)
        for caller in (flusher.caller, parent):
            if caller is not None:
                self._raised_to[caller] = unread[-1].sequence
        return list(failures)

    def _only_parent(self, flusher: Flusher) -> Task | None:
        """Return the task that a caller without sends flushes for, unless requests share it, like a server's."""
        if flusher.own is not None or not flusher.inherited or flusher.inherited[0].has_children:
            return None
        return flusher.inherited[0].task

    def _may_concern(self, flusher: Flusher, failure: Failure) -> bool:
        """Whether the flush may be for a request that is older than the failure, and has not got it."""
        caller = flusher.caller
        is_recent = _is_recent(failure)
        if flusher.own is None and flusher.is_pooled:
            return is_recent or self._is_new_to(caller, failure)
        # `threading` learns of a greenlet or a foreign thread only when it calls `current_thread`.
        has_known_age = flusher.own is not None and not isinstance(caller, threading._DummyThread)
        if is_recent and not has_known_age and caller not in self._raised_to:
            return True
        return self._is_new_to(caller, failure)

    def _is_new_to(self, caller: Caller, failure: Failure) -> bool:
        """Whether the caller existed at the failure, and has not got it."""
        latest = self._latest  # read first, because `add` lists the callers before it changes this
        return failure.sequence > (self._raised_to.get(caller) or self._started_after.get(caller, latest))

    @property
    def unraised(self) -> list[Failure]:
        """The failures that closing raises."""
        return self._unreported() if self._raise_errors else []

    def _unreported(self) -> list[Failure]:
        return [failure for failure in self._log.unread() if not failure.is_raised]

    def log_unraised(self) -> None:
        if failures := self._unreported():
            log.error("a producer has closed, and %s", delivery_failed(failures).message)
