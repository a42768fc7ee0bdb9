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
import signal
import threading
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Hashable
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context, copy_context
from dataclasses import dataclass
from functools import partial
from types import CoroutineType
from typing import Any, NamedTuple

from flyq.client import user_code
from flyq.client.cluster.cluster import Cluster
from flyq.client.events import log
from flyq.client.group.assignment import AssignedPartition, CommitTracker
from flyq.client.group.dead_letters import DeadLetters
from flyq.client.group.scheduler import KeyedScheduler
from flyq.client.group.session import GroupSession
from flyq.client.producer.misuse import affects_every_record, stop_current_run
from flyq.client.records import ConsumerRecord, Handler
from flyq.client.retry import Retry
from flyq.client.serialization import RecordDeserializer
from flyq.host.clock import boot_time
from flyq.model.errors import ClientClosed, FlyqError, HandlerFailed, UndecodableRecord, UsageError

_RECHECK_SECONDS = 0.05
"""How often to check again whether a partition's records may be handled, such as after the session expired."""
_COMMIT_SECONDS = 3.0
"""The timeout of the final commit when the run ends."""
_PASS_SECONDS = 0.002
"""A pass starts no more handlers after this many seconds, so that the event loop can run."""
_NOT_ASYNC_WARNING = (
    "run() was given a plain function, which blocks the event loop and handles one record at a time despite "
    "concurrency=%d; use a coroutine function, or pass executor= or concurrency=1"
)


class RunSettings(NamedTuple):
    """See `GroupConsumer.run`."""

    concurrency: int
    ordering: str
    retry: Retry
    dead_letter_topic: str | None
    shutdown_seconds: float
    handle_sigterm: bool
    executor: Executor | None = None
    deserializer: RecordDeserializer | None = None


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


class Runner:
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
        if type(settings.concurrency) is not int or settings.concurrency < 1:
            raise UsageError(f"concurrency must be a positive integer, not {settings.concurrency!r}")
        if settings.shutdown_seconds < 0:
            raise UsageError("shutdown_timeout_ms must be at least 0")
        if settings.executor is not None:
            if inspect.iscoroutinefunction(handler):
                raise UsageError("executor is for plain functions; a coroutine function runs on the event loop")
            if isinstance(settings.executor, ThreadPoolExecutor):
                handler = partial(self._call_in_thread, handler)
            handler = partial(user_code.call_in, settings.executor, handler)
        if settings.deserializer is not None:
            handler = partial(settings.deserializer.call, handler)
        self._cluster = cluster
        self._session = session
        self._poll = poll
        self._handler = handler
        self._settings = settings
        self._dead_letters = DeadLetters(cluster, settings.dead_letter_topic)
        self._scheduler: KeyedScheduler[_Item] = KeyedScheduler(settings.concurrency)
        self._max_outstanding = max(1_000, 16 * settings.concurrency)
        """The limit on records that were polled but are not yet committable. It bounds redelivery after a crash."""
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._backlog: deque[_Polled] = deque()
        self._pass: _Pass | None = None
        self._pass_scheduled = False
        self._context = copy_context()
        self._context.run(stop_current_run.set, self._on_lost_output)
        self._handler_start_times: dict[_Item, float] = {}
        self._capacity_freed = asyncio.Event()
        self._stopping = asyncio.Event()
        self._ended = asyncio.Event()
        self._error: BaseException | None = None
        self._aborting = False
        self._abandoned_keys: set[tuple[CommitTracker, Hashable]] = set()
        """Ordering keys that have a record which will not finish in this run. Their later records must not start."""
        self._warn_if_not_async = settings.concurrency > 1
        self._recheck_timer: asyncio.TimerHandle | None = None

    # -- lifecycle -------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Handle records until the run is stopped, is cancelled or fails."""
        self._start_committing()
        remove_sigterm_handler = self._on_sigterm() if self._settings.handle_sigterm else None
        poll_task = self._loop.create_task(self._poll_loop(), name="flyq-run")
        stopping = self._loop.create_task(self._stopping.wait())
        try:
            await asyncio.wait([poll_task, stopping], return_when=asyncio.FIRST_COMPLETED)
        finally:
            stopping.cancel()
            poll_task.cancel()
            end = self._loop.create_task(self._finish(poll_task), name="flyq-run-end")
            try:
                await asyncio.shield(end)
            except asyncio.CancelledError:
                self._abort()  # handlers must not outlive the run: the next run may handle the same keys
                await asyncio.shield(end)
                raise
            finally:
                if remove_sigterm_handler is not None:
                    remove_sigterm_handler()
        if self._error is not None:
            raise self._error

    def _start_committing(self) -> None:
        self._set_auto_commits(True)
        self._session.start_committing()

    def _set_auto_commits(self, enabled: bool) -> None:
        self._session.auto_commits = enabled
        if self._session.rebalance is not None:
            self._session.rebalance.auto_commits = enabled

    async def stop(self, deadline: float) -> None:
        """Stop the run and wait for it to end. At `deadline` (event loop time), cancel the remaining handlers."""
        self._stopping.set()
        try:
            async with asyncio.timeout_at(deadline):
                await self._ended.wait()
        except TimeoutError:
            # No handler may keep running, because the consumer is about to release its partitions.
            self._abort()

    def _abort(self) -> None:
        """Cancel the handlers in flight and start no others."""
        if self._aborting:
            return
        self._aborting = True
        self._stopping.set()
        if self._recheck_timer is not None:
            self._recheck_timer.cancel()
        for task in self._tasks:
            # Defer the cancellation, because a task that is cancelled before it starts skips its `finally` blocks.
            self._loop.call_soon(task.cancel)

    def _call_in_thread(self, handler: Handler[Any, Any], record: ConsumerRecord) -> Any:
        token = stop_current_run.set(self._on_lost_output)
        try:
            return handler(record)
        finally:
            stop_current_run.reset(token)

    def _on_lost_output(self, error: FlyqError) -> None:
        """End the run, because a handler's send was refused and the handler may still succeed. Thread-safe."""
        self._call_in_loop(self._stop_without_committing, error)

    def _call_in_loop(self, function: Callable[[FlyqError], None], error: FlyqError) -> None:
        if asyncio._get_running_loop() is self._loop:
            function(error)
        else:
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(function, error)

    def _stop_without_committing(self, error: FlyqError) -> None:
        """End the run, and commit none of the records that are in flight."""
        if not self._ended.is_set():
            self._error = self._error or error
            for owned in self._session.assignments.by_key.values():
                owned.sync_with_tracker()
                owned.tracker = None
            self._abort()

    def _on_sigterm(self) -> Callable[[], None] | None:
        """Stop on SIGTERM, unless the application has its own handler. Return a function that undoes this, or None."""
        if threading.current_thread() is not threading.main_thread():
            return None
        if signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
            return None
        self._loop.add_signal_handler(signal.SIGTERM, self._stopping.set)
        return lambda: (self._loop.remove_signal_handler(signal.SIGTERM), None)[1]

    async def _finish(self, poll_task: asyncio.Task[None]) -> None:
        """Let the handlers in flight finish within the shutdown timeout, then commit."""
        await asyncio.wait([poll_task])
        error = None if poll_task.cancelled() else poll_task.exception()
        if error is not None and not isinstance(error, ClientClosed):
            self._error = self._error or error
        self._stopping.set()
        self._dispatch()
        deadline = self._loop.time() + self._settings.shutdown_seconds
        while self._tasks and (remaining := deadline - self._loop.time()) > 0:
            await asyncio.wait(self._tasks, timeout=remaining, return_when=asyncio.FIRST_COMPLETED)
        self._abort()
        if self._tasks:
            await asyncio.wait(self._tasks)
        await self._commit_at_end()
        await self._dead_letters.aclose()
        for owned in self._session.assignments.by_key.values():
            owned.sync_with_tracker()
            owned.tracker = None
        if self._session.rebalance is not None:
            self._session.rebalance.notify_changed()
        self._report_progress()
        self._ended.set()

    async def _commit_at_end(self) -> None:
        try:
            async with asyncio.timeout(min(_COMMIT_SECONDS, self._cluster.settings.close_timeout_ms / 1000)):
                await self._session.commit_processed()
        except (TimeoutError, ClientClosed):
            pass  # the commit is retried when the consumer closes, and any failure is reported then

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
        handler, session, scheduler = self._handler_for(tracker), self._session, self._scheduler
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
                await result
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

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        # Not `create_task`: with an eager task factory, each handler would start the next one recursively.
        task = asyncio.Task(work, loop=self._loop, context=self._context.copy())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _warn_not_async(self) -> None:
        self._warn_if_not_async = False
        log.warning(_NOT_ASYNC_WARNING, self._settings.concurrency)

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
            handler, replay = replay or self._handler_for(item.tracker), None
            attempt += 1
            try:
                if not await user_code.call(handler, item.record) and self._warn_if_not_async:
                    self._warn_not_async()
                return
            except user_code.ExecutorFailed:
                raise  # not the record's fault, so it must not go to the dead-letter topic
            except Exception as error:
                if item.owned.is_removed or self._aborting:
                    raise _Stopped from error  # the partition's next owner gets the record
                undecodable = isinstance(error, UndecodableRecord) and error.record is item.record
                if undecodable or not self._settings.retry.may_follow(attempt, error):
                    if affects_every_record(error):
                        raise
                    await self._send_dead_letter(item.tracker, item.record, attempt, error)
                    return
                self._handler_start_times.pop(item, None)
                self._report_progress()
                pause = self._settings.retry.pause(attempt, self._cluster.random)
                self._cluster.events.emit(
                    "record_retried",
                    f"{item.owned.tp} offset {item.record.offset}: attempt {attempt} failed: {error!r}",
                    offset=item.record.offset, attempt=attempt, error=type(error).__name__,
                    topic=item.record.topic, partition=item.record.partition,
                )  # fmt: skip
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
        if isinstance(error, _Stopped):
            return
        if self._error is None:
            self._error = HandlerFailed(
                f"{item.owned.tp} offset {item.record.offset}: {error!r}; the record is not committed",
                {"topic": item.record.topic, "partition": item.record.partition, "offset": item.record.offset},
            )
            self._error.__cause__ = error
        self._stopping.set()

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
