"""The calls of one pass for one backlog entry. See `passes.py`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from contextvars import Context
from typing import Any

from flyq.client.group.run.backlog import Polled
from flyq.client.group.run.item import Item
from flyq.client.group.run.scheduler import KeyedScheduler
from flyq.client.group.run.unconfirmed import Source, UnconfirmedRecords
from flyq.client.handlers.call import Call, Series, is_context_unchanged
from flyq.client.handlers.output.sends import shrink_last
from flyq.client.records import ConsumerRecord
from flyq.host import raw
from flyq.host.clock import BOOT_CLOCK


class PassSeries(Series):
    """Starts records while the `StartRule` that began the series still holds, and records their successes.

    Until a handler suspends, the partition can be lost only if the session expires or the heartbeat thread publishes a
    new `view` of `membership`. Only these are therefore checked for each record (O3).

    Attributes:
        running: The attempt in progress.
        has_finished_any: Whether an attempt has succeeded.
        is_open: Whether a further record may start.
    """

    def __init__(
        self,
        polled: Polled,
        scheduler: KeyedScheduler,
        order_key: Callable[[ConsumerRecord], Hashable],
        membership: Any,
        deadline: float,
        context: Context,
    ) -> None:
        """`context` has the variables that a handler must leave unchanged, unless its call has its own."""
        self.running: Call | None = None
        self.has_finished_any = False
        self.is_open = True
        self._owned, self._tracker, self._records = polled
        self._pop_record = polled.records.popleft
        self._scheduler = scheduler
        self._busy_keys = scheduler.keys
        self._order_key = order_key
        self._membership = membership
        self._view = None if membership is None else membership.view
        self._deadline = deadline if self._view is None else min(deadline, self._view.until)
        self._clock = BOOT_CLOCK
        self._context = context
        self._task = asyncio.current_task()
        assert self._task is not None
        self._cancelling = self._task.cancelling
        self._defers = False
        self._deferred_count = 0
        self._is_closed = False
        self._owned.running_count += 1  # stands for all of its records until `close`

    def defer_to(self, unconfirmed: UnconfirmedRecords) -> None:
        """Leave the sends of the attempts to `unconfirmed`."""
        returned = unconfirmed.open(Source(self._owned, self._tracker))
        self._defers = True
        self._unconfirmed_records, self._unconfirmed_sends = returned.items, returned.sends
        self._window, self._buffer = unconfirmed.window, unconfirmed.buffer
        self._needs_durations = unconfirmed.needs_durations

    def new_call(self, attempt_limit: int) -> Call | None:
        """Return the first attempt at the next record, or None if the series has ended."""
        call = Call(None, 1, attempt_limit, None, self._task, self._defers)  # type: ignore[arg-type]
        return call if self._start(call) else None

    def advance(self, call: Call) -> bool:
        self.keep(call)
        return self._start(call)

    def close(self) -> Call | None:
        """End the series, and return the attempt in progress, whose outcome is now the caller's."""
        call, self.running = self.running, None
        if not self._is_closed:
            self._owned.running_count += self._deferred_count - (1 if call is None else 0)
        self._is_closed, self.is_open = True, False
        return call

    def keep(self, call: Call) -> None:
        """Record the call's success, unless that is done or the series is closed."""
        if call is not self.running:
            return
        record = call.record
        if call.is_unconfirmed:
            self._keep_sends(call)
            self._unconfirmed_records.append(record)
            self._window.used += 1
            self._deferred_count += 1
        else:
            self._tracker.finished(record.offset, record.leader_epoch)
        self.running = None
        self.has_finished_any = True
        # The handler may have called seek, cancelled this task or set a context variable.
        context = self._context if call.context is None else call.context
        if self._tracker is not self._owned.tracker or self._cancelling() or not is_context_unchanged(context):
            self.is_open = False

    def _keep_sends(self, call: Call) -> None:
        self._unconfirmed_sends.append(call.sends)  # type: ignore[arg-type]
        if not self._needs_durations:
            call.sends = None
            shrink_last(self._unconfirmed_sends)

    def _start(self, call: Call) -> bool:
        """Give the call the next record whose key is free, and queue the records before that."""
        while self.is_open and self._records:
            now: float = raw.clock_seconds(self._clock)
            if not self._may_start(now):
                self.is_open = False
                break
            record = self._pop_record()
            if self._busy_keys and (order_key := self._order_key(record)) in self._busy_keys:
                self._scheduler.add(order_key, Item(self._owned, self._tracker, record))
                continue
            call.record, call.started, call.is_unconfirmed = record, now, False
            self.running = call
            if (offset := record.offset) > self._owned.highest_started:
                self._owned.highest_started = offset
            return True
        return False

    def _may_start(self, now: float) -> bool:
        if now >= self._deadline or (self._membership is not None and self._membership.view is not self._view):
            return False
        return not self._defers or self._window.has_room(0, self._buffer.buffered_bytes)
