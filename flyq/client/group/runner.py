"""Implements `consumer.run`: concurrent handlers, ordered by key or partition, with commits that skip no record.

One task polls while there is capacity. Polled records enter a backlog, and a *pass* calls their handlers one after the
other in a single task. If a handler suspends or raises, the pass ends: its task continues with that record only, which
is registered with the scheduler. The scheduler limits concurrency and runs one record per key at a time. Records that
must wait for an earlier record with the same key go to the scheduler too, and each gets its own task.

An unfinished record blocks only its partition's commits. `max_poll_interval_ms` applies to the oldest running handler,
so the consumer loses its partitions if one handler hangs, but not because of a series of slow handlers.
"""

from __future__ import annotations

import asyncio
import inspect
from collections import deque
from collections.abc import Awaitable, Callable, Hashable, Iterable
from contextvars import Context, copy_context
from dataclasses import dataclass
from functools import partial
from types import CoroutineType
from typing import Any, NamedTuple

from flyq.client import user_code
from flyq.client.cluster.cluster import Cluster
from flyq.client.coroutines import run_returned
from flyq.client.group.assignment import AssignedPartition, CommitTracker
from flyq.client.group.handling import HandlerRun
from flyq.client.group.handling import RunSettings as RunSettings
from flyq.client.group.scheduler import KeyedScheduler
from flyq.client.group.session import GroupSession
from flyq.client.records import ConsumerRecord, Handler
from flyq.host.clock import boot_time
from flyq.model.errors import ClientClosed, FlyqError, UsageError

_RECHECK_SECONDS = 0.05
"""How often to check again whether a partition's records may be handled, such as after the session expired."""
_COMMIT_SECONDS = 3.0
"""The timeout of the final commit when the run ends."""
_PASS_SECONDS = 0.002
"""A pass starts no more handlers after this many seconds, so that the event loop can run."""


@dataclass(eq=False, slots=True)
class _Item:
    owned: AssignedPartition
    tracker: CommitTracker
    record: ConsumerRecord

    @property
    def is_stale(self) -> bool:
        """Whether the partition was lost, or its position was moved, after the record was read."""
        return self.owned.is_removed or self.tracker is not self.owned.tracker


class _Polled(NamedTuple):
    """Records of one partition that have neither started nor been queued in the scheduler."""

    owned: AssignedPartition
    tracker: CommitTracker
    records: deque[ConsumerRecord]


@dataclass(slots=True)
class _Pass:
    """The progress of a task that handles records from the backlog."""

    started_at: float
    deadline: float
    finished_any: bool = False
    running: ConsumerRecord | None = None
    """The record whose handler is running. It belongs to the first backlog entry."""
    registered: _Item | None = None
    """Set once `running` has been registered with the scheduler, because its handler suspended or raised."""


class Runner(HandlerRun):
    """Runs a handler over the records from `poll(limit)`, which returns only records of assigned partitions."""

    def __init__(
        self,
        cluster: Cluster,
        session: GroupSession,
        poll: Callable[[int], Awaitable[dict[AssignedPartition, list[ConsumerRecord]]]],
        handler: Handler[Any, Any],
        settings: RunSettings,
    ) -> None:
        if settings.ordering not in ("key", "partition"):
            raise UsageError(f"ordering must be 'key' or 'partition', not {settings.ordering!r}")
        super().__init__(cluster, session.group_id, handler, settings)
        self._session = session
        self._poll = poll
        self._scheduler: KeyedScheduler[_Item] = KeyedScheduler(settings.concurrency)
        self._max_outstanding = max(1_000, 16 * settings.concurrency)
        """The limit on records that were polled but are not yet committable. It bounds redelivery after a crash."""
        self._backlog: deque[_Polled] = deque()
        self._pass: _Pass | None = None
        self._pass_scheduled = False
        self._handler_start_times: dict[_Item, float] = {}
        self._capacity_freed = asyncio.Event()
        self._abandoned_keys: set[tuple[CommitTracker, Hashable]] = set()
        """Ordering keys that have a record which will not finish in this run. Their later records must not start."""
        self._recheck_timer: asyncio.TimerHandle | None = None

    # -- lifecycle -------------------------------------------------------------------------------------------

    def _begin_run(self) -> None:
        self._session.set_auto_commits(True)
        self._session.start_committing()

    def _abort(self) -> None:
        if self._recheck_timer is not None:
            self._recheck_timer.cancel()
        super()._abort()

    def _running_records(self) -> Iterable[ConsumerRecord]:
        yield from (item.record for item in self._handler_start_times)
        if self._pass is not None and self._pass.running is not None:
            yield self._pass.running

    def _stop_without_committing(self, error: FlyqError) -> None:
        """End the run, and commit none of the records that are in flight."""
        if not self._ended.is_set():
            self._error = self._error or error
            for owned in self._session.assignments.by_key.values():
                owned.sync_with_tracker()
                owned.tracker = None
            self._abort()

    async def _end_run(self) -> None:
        await self._commit_at_end()
        await self._dead_letters.aclose()
        for owned in self._session.assignments.by_key.values():
            owned.sync_with_tracker()
            owned.tracker = None
        if self._session.rebalance is not None:
            self._session.rebalance.notify_changed()
        self._report_progress()

    async def _commit_at_end(self) -> None:
        try:
            async with asyncio.timeout(min(_COMMIT_SECONDS, self._cluster.settings.close_timeout_ms / 1000)):
                await self._session.commit_processed()
        except (TimeoutError, ClientClosed):
            pass  # the commit is retried when the consumer closes, and any failure is reported then
        # If the commit failed, auto-commit stays on to retry it, until the application reads or seeks.
        if not self._session.assignments.offsets_to_commit():
            self._session.restore_auto_commits()

    # -- hooks for exactly-once runs -------------------------------------------------------------------------

    def _new_tracker(self, owned: AssignedPartition) -> CommitTracker:
        return CommitTracker()

    def _handler_for(self, tracker: CommitTracker) -> Handler[Any, Any]:
        return self._handler

    async def _send_dead_letter(
        self, tracker: CommitTracker, record: ConsumerRecord, attempts: int, error: Exception
    ) -> None:
        await self._dead_letters.send(record, attempts, error)

    # -- records ---------------------------------------------------------------------------------------------

    async def _poll_loop(self) -> None:
        await self._dead_letters.check()
        while True:
            capacity = self._max_outstanding - self._outstanding()
            if capacity <= 0:
                self._capacity_freed.clear()
                await self._capacity_freed.wait()
                continue
            self._report_progress()
            for owned, records in (await self._poll(capacity)).items():
                self._add_to_backlog(owned, records)
            self._dispatch()

    def _outstanding(self) -> int:
        trackers = [owned.tracker for owned in self._session.assignments.by_key.values() if owned.tracker is not None]
        backlog = sum(len(polled.records) for polled in self._backlog)
        return max(backlog + self._scheduler.waiting + self._scheduler.running_count, sum(map(len, trackers)))

    def _add_to_backlog(self, owned: AssignedPartition, records: list[ConsumerRecord]) -> None:
        owned.resolve_pending_reset()
        tracker = owned.tracker
        if tracker is None or tracker.last >= records[0].offset:  # first poll, or the position moved back
            owned.set_default_start(records[0].offset)
            tracker = owned.tracker = self._new_tracker(owned)
            owned.highest_started = -1
        owned.has_uncommitted = True
        tracker.added(*[record.offset for record in records])
        self._backlog.append(_Polled(owned, tracker, deque(records)))

    def _queue_backlog(self) -> None:
        while self._backlog:
            owned, tracker, records = self._backlog.popleft()
            for record in records:
                self._scheduler.add(self._order_key(record), _Item(owned, tracker, record))

    async def _run_pass(self) -> None:
        self._loop.call_soon(self._after_pass)  # runs before a suspended handler can resume
        if not self._scheduler.has_room or self._stopping.is_set():
            return
        self._pass = current = _Pass(self._session.now(), boot_time() + _PASS_SECONDS)
        if not self._handler_start_times and self._session.membership is not None:
            self._session.membership.mark_busy(current.started_at)
        failures: list[BaseException] = []
        try:
            while self._backlog and await self._call_handlers(current, *self._backlog[0]):
                self._backlog.popleft()
        except BaseException as error:
            if current.running is None:
                raise
            failures.append(error)
        self._end_pass()
        if (item := current.registered) is not None:
            await self._handle(self._order_key(item.record), item, partial(_replay, failures))

    async def _call_handlers(
        self, current: _Pass, owned: AssignedPartition, tracker: CommitTracker, records: deque[ConsumerRecord]
    ) -> bool:
        """Handle the first backlog entry. Return whether the pass may continue with the next."""
        handler, session, scheduler = self._spans.wrap(self._handler_for(tracker), 1), self._session, self._scheduler
        others_running, task = scheduler.running_count, asyncio.current_task()
        assert task is not None
        # Until a handler suspends, the partition can be lost only if the session expires or the heartbeat thread
        # publishes a new assignment (`view`). The loop below therefore checks only `deadline` and `view` (O3).
        membership, context = session.membership, self._context
        view = None if membership is None else membership.view
        deadline = current.deadline if view is None else min(current.deadline, view.until)
        if tracker is not owned.tracker or not session.may_deliver(owned):
            self._queue_backlog()
            return False
        while records:
            if boot_time() >= deadline or (membership is not None and membership.view is not view):
                return False
            record = records.popleft()
            if others_running and (order_key := self._order_key(record)) in scheduler:
                scheduler.add(order_key, _Item(owned, tracker, record))
                continue
            current.running = record
            owned.running_count += 1
            owned.highest_started = record.offset
            result = handler(record)
            if type(result) is CoroutineType or (result is not None and inspect.isawaitable(result)):
                if (result := await result) is not None:
                    await run_returned(result)
                if current.registered is not None:
                    return False
            elif self._warn_if_not_async:
                self._warn_not_async()
            current.running = None
            current.finished_any = True
            owned.running_count -= 1
            tracker.finished(record.offset, record.leader_epoch)
            # The handler may have called seek, cancelled this task or set a context variable.
            if tracker is not owned.tracker or task.cancelling() or not _context_unchanged(context):
                return False
        return True

    def _end_pass(self) -> None:
        """Register the record whose handler suspended or raised in the latest pass, if any."""
        current, self._pass = self._pass, None
        if current is None:
            return
        if current.running is not None:
            owned, tracker, _ = self._backlog[0]
            current.registered = _Item(owned, tracker, current.running)
            self._scheduler.occupy(self._order_key(current.running))
            self._handler_start_times[current.registered] = current.started_at
        # If the first handler suspended, or one set a context variable, later records probably need a task each too.
        # Move them to the scheduler instead of starting another pass.
        if not current.finished_any or not _context_unchanged(self._context):
            self._queue_backlog()

    def _after_pass(self) -> None:
        self._pass_scheduled = False
        self._report_progress()
        self._capacity_freed.set()
        self._dispatch()

    def _order_key(self, record: ConsumerRecord) -> Hashable:
        partition = (record.topic, record.partition)
        if self._settings.ordering == "partition":
            return partition
        return (*partition, record.key) if record.key is not None else (*partition, record.offset, "no key")

    def _dispatch(self) -> None:
        """Start the records that may run. Records of lost partitions are dropped before a handler sees them (O3)."""
        if self._aborting:
            return
        self._end_pass()
        if self._stopping.is_set():
            self._queue_backlog()
        deferred: list[tuple[Hashable, _Item]] = []
        while (found := self._scheduler.take()) is not None:
            order_key, item = found
            owned = item.owned
            draining = self._stopping.is_set() or owned.revoked
            # While stopping, a record still runs if a later one has started, so that the commit can cover both.
            fills_gap = draining and item.record.offset < owned.highest_started
            if item.is_stale or (draining and (not fills_gap or (item.tracker, order_key) in self._abandoned_keys)):
                self._scheduler.done(order_key)
                self._capacity_freed.set()
            elif not (self._session.may_finish(owned) if fills_gap else self._session.may_deliver(owned)):
                deferred.append(found)
            else:
                owned.running_count += 1
                owned.highest_started = max(owned.highest_started, item.record.offset)
                self._spawn(self._handle(order_key, item))
        for order_key, item in deferred:
            self._scheduler.put_back(order_key, item)
        if deferred and self._recheck_timer is None:
            self._recheck_timer = self._loop.call_later(_RECHECK_SECONDS, self._dispatch_deferred)
        if deferred:
            self._queue_backlog()  # other partitions must not wait for the deferred records
        elif self._backlog and self._scheduler.has_room and not self._pass_scheduled:
            self._pass_scheduled = True
            self._spawn(self._run_pass())

    def _dispatch_deferred(self) -> None:
        self._recheck_timer = None
        self._dispatch()

    async def _handle(self, order_key: Hashable, item: _Item, replay: Handler | None = None) -> None:
        """Handle a record, including retries.

        If a pass has already made the first attempt, `replay` stands in for that call and repeats its outcome.
        """
        done = False
        try:
            await self._call_with_retries(item, replay)
            done = True
        except Exception as error:
            self._fail(item, error)
        except BaseException as error:
            if not self._aborting:  # the unfinished record would otherwise go unreported
                self._fail(item, error)
            # Nothing awaits this task, so asyncio would log any other exception as never retrieved.
            if isinstance(error, asyncio.CancelledError | GeneratorExit | KeyboardInterrupt | SystemExit):
                raise
        finally:
            self._handler_start_times.pop(item, None)
            item.owned.running_count -= 1
            if done:
                item.tracker.finished(item.record.offset, item.record.leader_epoch)
            elif not item.is_stale:  # the run is stopping
                self._abandoned_keys.add((item.tracker, order_key))
            self._scheduler.done(order_key)
            self._report_progress()
            self._capacity_freed.set()
            if item.owned.revoked and self._session.rebalance is not None:
                self._session.rebalance.notify_changed()
            self._dispatch()

    async def _before_attempt(self, item: _Item) -> None:
        while not (item.is_stale or self._session.may_finish(item.owned)):
            await self._pause(_RECHECK_SECONDS)  # the session has expired, but the partition is not yet marked as lost
        if item.is_stale or self._aborting:
            raise _Stopped
        self._end_pass()  # add the pass's record first, so that `_handler_start_times` stays ordered by start time
        self._handler_start_times[item] = self._session.now()
        self._report_progress()

    async def _call_with_retries(self, item: _Item, replay: Handler | None) -> None:
        attempt = 0
        while True:
            if replay is None:
                await self._before_attempt(item)
            attempt += 1
            handler, replay = replay or self._spans.wrap(self._handler_for(item.tracker), attempt), None
            try:
                if not await user_code.call(handler, item.record) and self._warn_if_not_async:
                    self._warn_not_async()
                return
            except user_code.ExecutorFailed:
                raise  # not the record's fault, so it must not go to the dead-letter topic
            except Exception as error:
                if item.owned.is_removed or self._aborting:
                    raise _Stopped from error  # the partition's next owner gets the record
                pause = self._retry_delay(item.record, attempt, error)
                if pause is None:
                    with self._spans.after_failure(item.record):
                        await self._send_dead_letter(item.tracker, item.record, attempt, error)
                    return
                self._handler_start_times.pop(item, None)
                self._report_progress()
            await self._pause(pause)

    async def _pause(self, seconds: float) -> None:
        """Wait between two attempts. Raises `_Stopped` as soon as the run is stopping."""
        try:
            async with asyncio.timeout(seconds):
                await self._stopping.wait()
        except TimeoutError:
            return
        raise _Stopped

    def _fail(self, item: _Item, error: BaseException) -> None:
        if not isinstance(error, _Stopped):
            self._stop_with_failure(item.record, error, "the record is not committed")

    def _report_progress(self) -> None:
        """Report the start time of the oldest running handler, for `max_poll_interval_ms` (O3)."""
        self._end_pass()
        membership = self._session.membership
        if membership is None:
            return
        oldest = next(iter(self._handler_start_times.values()), None)
        if oldest is None:
            membership.mark_waiting()
        else:
            membership.mark_busy(oldest)


async def _replay(failures: list[BaseException], record: ConsumerRecord) -> None:
    """Stand in for a handler call that a pass has already made: raise its exception, if there was one."""
    if failures:
        # Remove the exception from the list, which would otherwise form a reference cycle with its traceback.
        raise failures.pop()


def _context_unchanged(context: Context) -> bool:
    """Whether the context variables still have the values in `context`."""
    try:
        return copy_context() == context
    except Exception:  # a replaced value could not be compared
        return False


class _Stopped(Exception):
    """The record gets no further attempt, because the run is stopping or the record is stale."""
