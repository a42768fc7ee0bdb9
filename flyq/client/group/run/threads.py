"""Makes `Runner` faster for handlers in threads. It adds no rule.

A round trip to the event loop costs more than a short handler. After a first attempt that has succeeded, a thread
therefore takes the next record itself, and keeps its `Item`, task and place in `concurrency`. In every other case it
returns to the loop. The loop collects the successes before each of its decisions.

Short handlers gain nothing from further threads, which would only compete for the GIL. While calls are short, the loop
starts one thread, and it starts the others as soon as that thread is slow.
"""

from __future__ import annotations

import asyncio

from flyq.client.group.run.backlog import BacklogRunner
from flyq.client.group.run.call_lengths import CallLengths
from flyq.client.group.run.item import Item
from flyq.client.group.run.runner import RunnerInputs
from flyq.client.group.run.thread_series import SharedWithThreads, ThreadSeries
from flyq.client.handlers.thread_caller import decodes_in_own_threads
from flyq.host.clock import thread_time

_REVIEW_SECONDS = 0.005
"""How long records wait for further threads if a call blocks after many short ones."""
_MAX_BUSY_REVIEWS = 3
"""A busy event loop holds the GIL, so that short calls do not return either. Up to this many reviews allow for that."""


class ThreadRunner(BacklogRunner):
    """A `Runner` whose threads take their next records."""

    def __init__(self, inputs: RunnerInputs) -> None:
        may_continue = inputs.settings.deserializer is None or decodes_in_own_threads(inputs.settings)
        self._series = ThreadSeries()
        super().__init__(inputs, self._series.advance if may_continue else None)
        self._lengths = CallLengths()
        shared = SharedWithThreads(
            self._lock,
            self._backlog,
            self._scheduler,
            self._start_rule,
            self._unconfirmed,
            self._lengths,
            self._stopping,
        )
        self._series.attach(shared, self._order_key)
        self._review_timer: asyncio.TimerHandle | None = None
        self._reviews_without_return = 0

    def _abort(self) -> None:
        self.attempts.abandon_all()  # no thread takes another record after this
        self.collect()
        if self._review_timer is not None:
            self._review_timer.cancel()
        super()._abort()

    def collect(self) -> None:
        with self._lock:
            for returned in self._series.take_succeeded():
                if self._unconfirmed is None:
                    self.finish(returned.source, returned.items)
                else:
                    self._unconfirmed.add(returned)
                    self._capacity_freed.set()
            if self._series.has_withdrawn_start and self._session.rebalance is not None:
                self._series.has_withdrawn_start = False
                self._session.rebalance.notify_changed()  # it may have seen the record as running

    def _dispatch(self) -> None:
        if self._aborting:
            return
        with self._lock:
            self.collect()
            if self._stopping.is_set():
                self._queue_backlog()
            is_deferred = self._start_queued()
            while not is_deferred and self._needs_thread() and self._queue_one():
                is_deferred = self._start_queued()
            if is_deferred:  # other partitions must not wait for the deferred records
                self._queue_backlog()
                self._start_queued()

    def _needs_thread(self) -> bool:
        if not self._backlog or not self._scheduler.has_room or not self._has_room():
            return False
        if not self._scheduler.running_count or not self._lengths.are_short():
            return True
        if self._review_timer is None:
            self._review_timer = self._loop.call_later(
                _REVIEW_SECONDS, self._review, self._lengths.total, thread_time()
            )
        return False

    def _review(self, total: int, loop_seconds: float) -> None:
        self._review_timer = None
        self._reviews_without_return = self._reviews_without_return + 1 if self._lengths.total == total else 0
        was_busy = thread_time() - loop_seconds > _REVIEW_SECONDS / 2
        if self._scheduler.running_count and self._reviews_without_return > (_MAX_BUSY_REVIEWS if was_busy else 0):
            self._lengths.note_blocked()
        self._dispatch()

    def _queue_one(self) -> bool:
        """Move the next record whose key is free to the scheduler. Return whether there was one."""
        if (order_key := self._series.next_free_key(None)) is None:
            return False
        owned, tracker, records = self._backlog[0]
        self._scheduler.add(order_key, Item(owned, tracker, records.popleft()))
        return True
