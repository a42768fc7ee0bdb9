"""What a handler's thread does between two records of a group. See `threads.py`."""

from __future__ import annotations

import asyncio
import threading
from collections import deque
from collections.abc import Callable, Hashable
from typing import Any, NamedTuple

from flyq.client.group.membership.assignment import AssignedPartition
from flyq.client.group.membership.commit_tracker import CommitTracker
from flyq.client.group.run.backlog import Polled
from flyq.client.group.run.call_lengths import CallLengths
from flyq.client.group.run.item import Item
from flyq.client.group.run.scheduler import KeyedScheduler
from flyq.client.group.run.start_rule import StartRule
from flyq.client.group.run.unconfirmed import ReturnedRecords, Source, UnconfirmedRecords
from flyq.client.handlers.call import Call, Series
from flyq.client.handlers.output.sends import shrink_last
from flyq.client.handlers.unconfirmed import Returned
from flyq.client.records import ConsumerRecord
from flyq.host import raw
from flyq.host.clock import BOOT_CLOCK


class SharedWithThreads(NamedTuple):
    """The parts of a runner that its threads use. They change these only while they hold `lock`."""

    lock: threading.RLock
    backlog: deque[Polled]
    scheduler: KeyedScheduler
    start_rule: StartRule
    unconfirmed: UnconfirmedRecords | None
    lengths: CallLengths
    stopping: asyncio.Event


class ThreadSeries(Series):
    """One object serves all threads. Except for `advance`, the caller must hold the lock.

    Attributes:
        has_withdrawn_start: Whether a record has counted as running for a moment, although it did not start.
    """

    def attach(self, shared: SharedWithThreads, order_key: Callable[[ConsumerRecord], Hashable]) -> None:
        """Complete the object. Its runner needs `advance` before it has the shared parts."""
        self.has_withdrawn_start = False
        lock, self._backlog, self._scheduler, self._start_rule, self._unconfirmed, self._lengths, stopping = shared
        self._acquire, self._release = lock.acquire, lock.release
        if shared.unconfirmed is not None:
            self._window = shared.unconfirmed.window
            self._needs_durations = shared.unconfirmed.needs_durations
        self._is_stopping = stopping.is_set
        self._busy_keys = shared.scheduler.keys
        self._order_key = order_key
        self._clock = BOOT_CLOCK
        self._succeeded: list[ReturnedRecords] = []
        self._succeeded_count = 0
        self._forget_latest()

    def _forget_latest(self) -> None:
        """These are the fields of the last entry in `_succeeded`, which are faster to reach here."""
        self._latest_tracker: CommitTracker | None = None
        self._latest_records: list[ConsumerRecord] = []
        self._latest_sends: list[Any] = []

    def take_succeeded(self) -> list[ReturnedRecords]:
        succeeded, self._succeeded, self._succeeded_count = self._succeeded, [], 0
        if succeeded:
            self._forget_latest()
        return succeeded

    def next_free_key(self, own_key: Hashable) -> Hashable:
        """Queue the backlog's leading records whose keys are busy, except `own_key`. Return the next key, or None."""
        while self._backlog:
            polled = self._backlog[0]
            records = polled.records
            while records:
                if (order_key := self._order_key(records[0])) not in self._busy_keys or order_key == own_key:
                    return order_key
                self._scheduler.add(order_key, Item(polled.owned, polled.tracker, records.popleft()))
            self._backlog.popleft()
        return None

    def advance(self, call: Call) -> bool:
        """If this returns False, the call's success is not kept, but left to the event loop."""
        now: float = raw.clock_seconds(self._clock)
        # Waiting for the lock could deadlock, because the loop may want `call.lock`.
        if not self._acquire(False):
            return False
        try:
            self._lengths.add(now - call.started)
            item = call.item
            if item.attempts != 1 or self._is_stopping():
                return False
            if self._unconfirmed is not None and not (call.may_defer and self._has_room(self._unconfirmed.buffer)):
                return False
            owned, tracker, record = item.owned, item.tracker, item.record
            if not self._start_following(item):
                return False
            self._keep(owned, tracker, record, call.sends)
            call.record, call.started = item.record, now
            return True
        finally:
            self._release()

    def _has_room(self, buffer: Any) -> bool:
        return self._window.has_room(self._succeeded_count + 1, buffer.buffered_bytes)

    def _start_following(self, item: Item) -> bool:
        """Free the item's key, and give the item the scheduler's next record, or else the backlog's."""
        own_key = self._order_key(item.record)
        if self._scheduler.waiting and (queued := self._scheduler.peek_after(own_key)) is not None:
            if queued.attempts or not self._start(item, queued.owned, queued.tracker, queued.record):
                return False
            self._scheduler.done(own_key)
            self._scheduler.take()
            return True
        if (order_key := self.next_free_key(own_key)) is None:
            return False
        polled = self._backlog[0]
        records = polled.records
        if not self._start(item, polled.owned, polled.tracker, records[0]):
            return False
        records.popleft()
        self._scheduler.move(own_key, order_key)
        return True

    def _start(self, item: Item, owned: AssignedPartition, tracker: CommitTracker, record: ConsumerRecord) -> bool:
        """Put the record into the item, or change nothing and return False if it may not start."""
        owned.running_count += 1  # before the checks, because a revocation does not take the lock
        # The loop learns of a pause in a handler's thread only later.
        is_paused = (state := owned.state) is not None and state.paused
        if is_paused or not self._start_rule.allows(owned, tracker, False):
            owned.running_count -= 1
            self.has_withdrawn_start = True
            return False
        if (offset := record.offset) > owned.highest_started:
            owned.highest_started = offset
        item.owned, item.tracker, item.record = owned, tracker, record
        return True

    def _keep(self, owned: AssignedPartition, tracker: CommitTracker, record: ConsumerRecord, sends: Any) -> None:
        if self._latest_tracker is not tracker:
            returned: ReturnedRecords = Returned(Source(owned, tracker))
            self._succeeded.append(returned)
            self._latest_tracker, self._latest_records, self._latest_sends = tracker, returned.items, returned.sends
        elif sends is not None and not self._needs_durations:
            shrink_last(self._latest_sends)  # the new sends cannot shrink yet, because their call still has them
        self._latest_records.append(record)
        self._latest_sends.append(sends)
        self._succeeded_count += 1
