"""Makes `Runner` faster for handlers in threads. It adds no rule.

A round trip to the event loop costs more than a short handler. After a first attempt that has succeeded, a thread
therefore takes the next record itself, and keeps its `Item`, task and place in `concurrency`. In every other case it
returns to the loop. The loop collects the successes before each of its decisions.

Short handlers gain nothing from further threads, which would only compete for the GIL. While calls are short, the loop
starts one thread, and it starts the others as soon as that thread is slow.
"""

from __future__ import annotations

import asyncio
from typing import Any

from flyq.client.group.assignment import AssignedPartition, CommitTracker
from flyq.client.group.backlog import BacklogRunner, Polled
from flyq.client.group.call_lengths import CallLengths
from flyq.client.group.item import Item
from flyq.client.group.runner import RunnerInputs
from flyq.client.group.unconfirmed import ReturnedRecords, Source
from flyq.client.handlers.call import Call
from flyq.client.handlers.callers import decodes_in_own_threads
from flyq.client.handlers.unconfirmed import Returned
from flyq.client.records import ConsumerRecord
from flyq.host.clock import boot_time

_REVIEW_SECONDS = 0.005
"""How long records wait for further threads if a call blocks after many short ones."""


class ThreadRunner(BacklogRunner):
    """A `Runner` whose threads take their next records."""

    def __init__(self, inputs: RunnerInputs) -> None:
        may_continue = inputs.settings.deserializer is None or decodes_in_own_threads(inputs.settings)
        super().__init__(inputs, self._take_next if may_continue else None)
        self._succeeded: list[ReturnedRecords] = []
        self._succeeded_count = 0
        self._has_withdrawn_start = False
        self._lengths = CallLengths()
        self._review_timer: asyncio.TimerHandle | None = None

    # -- in the event loop -----------------------------------------------------------------------------------

    def _abort(self) -> None:
        self.attempts.abandon_all()  # no thread takes another record after this
        self.collect()
        if self._review_timer is not None:
            self._review_timer.cancel()
        super()._abort()

    def collect(self) -> None:
        with self._lock:
            succeeded, self._succeeded, self._succeeded_count = self._succeeded, [], 0
            for returned in succeeded:
                if self._unconfirmed is None:
                    self.finish(returned.source, returned.items)
                else:
                    self._unconfirmed.add(returned)
                    self._capacity_freed.set()
            if self._has_withdrawn_start and self._session.rebalance is not None:
                self._has_withdrawn_start = False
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
            self._review_timer = self._loop.call_later(_REVIEW_SECONDS, self._review, self._lengths.total)
        return False

    def _review(self, total: int) -> None:
        self._review_timer = None
        if self._lengths.total == total and self._scheduler.running_count:
            self._lengths.note_blocked()
        self._dispatch()

    def _queue_one(self) -> bool:
        """Move the next record whose key is free to the scheduler. Return whether there was one."""
        if (polled := self._first_free(None)) is None:
            return False
        record = polled.records.popleft()
        self._scheduler.add(self._order_key(record), Item(polled.owned, polled.tracker, record))
        return True

    # -- in any thread, with the lock ------------------------------------------------------------------------

    def _first_free(self, own_key: Any) -> Polled | None:
        """Queue the leading records whose keys are busy, except `own_key`. Return the entry that then comes first."""
        backlog, busy_keys = self._backlog, self._scheduler.keys
        while backlog:
            owned, tracker, records = polled = backlog[0]
            while records:
                if (order_key := self._order_key(records[0])) not in busy_keys or order_key == own_key:
                    return polled
                self._scheduler.add(order_key, Item(owned, tracker, records.popleft()))
            backlog.popleft()
        return None

    # -- in a handler's thread -------------------------------------------------------------------------------

    def _take_next(self, call: Call) -> bool:
        """Keep the success of the call's record and give it the next, or return False and leave both to the loop."""
        now = boot_time()
        # Waiting for the lock could deadlock, because the loop may want `call.lock`.
        if not self._lock.acquire(False):
            return False
        try:
            self._lengths.add(now - call.started)
            item = call.item
            if item.attempts != 1 or item.overtaken is not None or self._stopping.is_set():
                return False
            unconfirmed = self._unconfirmed
            if unconfirmed is not None and not (call.may_defer and unconfirmed.has_room(self._succeeded_count + 1)):
                return False
            if (following := self._start_following(item)) is None:
                return False
            self._keep_success(item, call.sends)
            item.owned, item.tracker, item.record = following
            call.record, call.started = item.record, now
            return True
        finally:
            self._lock.release()

    def _start_following(self, item: Item) -> tuple[AssignedPartition, CommitTracker, ConsumerRecord] | None:
        """Do as `_free_key` for the item, and as `_start_queued` for the next record."""
        scheduler, own_key = self._scheduler, self._order_key(item.record)
        if scheduler.waiting and (queued := scheduler.peek_after(own_key)) is not None:
            if queued.attempts or not self._count_as_running(queued.owned, queued.tracker, queued.record):
                return None
            scheduler.done(own_key)
            scheduler.take()
            return queued.owned, queued.tracker, queued.record
        if (polled := self._first_free(own_key)) is None:
            return None
        owned, tracker, records = polled
        if not self._count_as_running(owned, tracker, record := records[0]):
            return None
        records.popleft()
        scheduler.done(own_key)
        scheduler.occupy(self._order_key(record))
        return owned, tracker, record

    def _count_as_running(self, owned: AssignedPartition, tracker: CommitTracker, record: ConsumerRecord) -> bool:
        """Return False, and change nothing, unless the record may start."""
        owned.running_count += 1  # before the checks, because a revocation does not take the lock
        # The loop learns of a pause in a handler's thread only later.
        is_paused = owned in self._pauses.partitions or (owned.state is not None and owned.state.paused)
        if is_paused or tracker is not owned.tracker or not self._session.may_deliver(owned):
            owned.running_count -= 1
            self._has_withdrawn_start = True
            return False
        if record.offset > owned.highest_started:
            owned.highest_started = record.offset
        return True

    def _keep_success(self, item: Item, sends: Any) -> None:
        succeeded = self._succeeded
        if not succeeded or succeeded[-1].source.tracker is not item.tracker:
            succeeded.append(Returned(Source(item.owned, item.tracker)))
        returned = succeeded[-1]
        returned.items.append(item.record)
        returned.sends.append(sends)
        self._succeeded_count += 1
