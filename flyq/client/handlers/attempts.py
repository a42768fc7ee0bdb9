"""Makes one attempt at a record: decodes it, calls the handler, limits its time, confirms its sends.

An attempt runs in its scheduler's task, because a task of its own would cost more than a short handler. At the time
limit, that task is cancelled. A handler that continues, as every thread does, is *hung*: its failure is reported
through `on_hung`, and its task keeps waiting for it.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import sys
import traceback
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from math import inf
from types import CoroutineType
from typing import Any

from flyq.client.coroutines import CANCELLED_OPERATION, run_returned
from flyq.client.events import log
from flyq.client.handlers.call import Call, Caller, Sends, Series, current_call
from flyq.client.handlers.callers import executor_caller, exit_fork
from flyq.client.handlers.failure import ExecutorFailed, Failure, after_return, assess
from flyq.client.handlers.output.sends import TrackedSends, Unconfirmed
from flyq.client.handlers.settings import RunSettings, Supervision
from flyq.client.handlers.signature import checked_handler
from flyq.client.handlers.thread_caller import ThreadCaller
from flyq.client.records import ConsumerRecord
from flyq.client.tracing.attempts import AttemptSpans
from flyq.host.clock import boot_time
from flyq.model.dead_letters import REPLAY_HEADER, skips_replay
from flyq.model.errors import FlyqError

CLEANUP_SECONDS = 5.0
"""How long a cancelled coroutine may continue, within another time limit, before it counts as hung."""
_MIN_CLEANUP_SECONDS = 1.0
_NOT_ASYNC_WARNING = (
    "run() was given a plain function, which blocks the event loop and handles one record at a time despite "
    "concurrency=%d; use a coroutine function, or pass executor= or concurrency=1"
)
_NOT_CALLED = " and is still running, so it was not called again"

_forks = 0
"""Differs between a process and its forks. Unlike the PID, it takes no system call to read."""


def _count_fork() -> None:
    global _forks
    _forks += 1


os.register_at_fork(after_in_child=_count_fork)


class Abandoned(Exception):
    """The handler's result does not count, because it was hung or its run was aborted."""


class Attempts:
    """The attempts of one run.

    Attributes:
        make: Makes an attempt, and returns its failure or None. It raises `Abandoned`, `ExecutorFailed`, or an
            exception that must end the run. After a success, it may continue with a `Series`. The outcome is then that
            of the last attempt.
        can_defer: Whether a call may set `may_defer`.
        running: The attempts in progress, including hung ones.
        hung: The hung calls.
        starved: The number of calls that have waited for a thread or the decoder for a whole time limit.
    """

    def __init__(
        self,
        handler: Callable[..., Any] | None,
        settings: RunSettings,
        group_id: bytes,
        spans: AttemptSpans,
        on_hung: Callable[[Call, Failure], None],
        stop_run: Callable[[FlyqError], None],
        take_next: Callable[[Call], bool] | None,
    ) -> None:
        self.running: dict[Call, None] = {}
        self.hung: set[Call] = set()
        self.starved = 0
        self._settings = settings
        self._group_id = group_id
        self._spans = spans
        self._on_hung = on_hung
        self._stop_run = stop_run
        self._take_next = take_next
        supervision = settings.supervision or Supervision()
        self._on_call = supervision.on_call
        self._is_isolated = supervision.children is not None
        self._tracked_producer = settings.producer if settings.exactly_once is None else None
        self._is_supervised = settings.supervision is not None
        # The run's context already describes a first attempt at a record. The default executor needs the call itself.
        self._publishes_calls = self._is_supervised or settings.batching is not None
        self._is_blocking = settings.has_blocking_producer
        self.can_defer = self._tracked_producer is not None and settings.batching is None
        # Threads, and under supervision a handler's leftover tasks, keep referring to their call.
        self._reuses_calls = settings.executor is None and not self._is_supervised
        self._handler = None if self._is_isolated else checked_handler(handler, settings)
        self._deserializer = settings.deserializer
        self._caller = supervision.children or self._new_caller()
        """None if the handler runs on the event loop."""
        self._warn_if_not_async = settings.concurrency > 1
        self._forks = _forks
        self.make = self._traced if spans.is_on else self._make

    def _new_caller(self) -> Caller | None:
        settings, handler = self._settings, self._handler
        assert handler is not None
        if settings.executor is None:
            return None
        if isinstance(settings.executor, ThreadPoolExecutor) or settings.producer or settings.exactly_once:
            return ThreadCaller(handler, settings, self._spans, self._take_next and self._continue_in_thread)
        return executor_caller(handler, settings, self._spans)

    # -- one attempt -----------------------------------------------------------------------------------------

    async def _traced(self, call: Call, series: Series | None = None) -> Failure | None:
        with self._spans.process(call.record, call.number):
            if (failure := await self._make(call)) is not None:
                self._spans.failed(call.record, failure.error, failure.summary)
            return failure

    async def _make(self, call: Call, series: Series | None = None) -> Failure | None:
        """Make the attempt and, after each success, the next one of `series`. See the attribute `make`."""
        failure = None
        self.running[call] = None
        token = current_call.set(call) if call.number > 1 or self._publishes_calls else None
        call.started = call.began = boot_time()
        try:
            while True:
                if self.is_for_other_groups(call.record):
                    return None
                if self.hung and self.is_hung(call.record):
                    return self._timeout(call, _NOT_CALLED)._replace(was_skipped=True)
                sends = None  # until the handler has returned
                try:
                    result = self._call_handler(call)
                    if self._is_awaitable(result) and (result := await result) is not None:
                        await run_returned(result)
                    if (sends := self._after_return(call)) is not None:
                        await sends.confirm()
                except BaseException as error:
                    if type(error) is GeneratorExit and not _is_current(call):
                        token = None  # the task is being garbage collected, in another context
                        raise
                    if not (outcome := await self._failure(call, error)).is_pending:
                        failure = after_return(outcome) if type(sends) is TrackedSends else outcome
                        break
                    await self._wait_for_schema(call, outcome)
                    continue
                if series is None or not self._reuses_calls or not series.advance(call):
                    break
        finally:
            del self.running[call]
            if token is not None:
                current_call.reset(token)
            if call.is_abandoned:
                self.hung.discard(call)
        if not call.is_unconfirmed:
            self._report(call, failure is None)
        return failure

    async def _wait_for_schema(self, call: Call, pending: Failure) -> None:
        call.started = inf  # the time limit does not pay for a slow registry
        await asyncio.sleep(pending.delay or 0)
        if call.is_abandoned:
            raise Abandoned
        call.started = boot_time()

    def _call_handler(self, call: Call) -> Any:
        """Return the handler's result, which may be awaitable."""
        if self._tracked_producer is not None:
            call.sends = TrackedSends(self._tracked_producer, self._is_blocking, call.started, task=call.task)
        if self._caller is not None:
            return self._caller(call)
        handler: Any = self._handler
        # Each attempt decodes again, so that it does not see an earlier attempt's changes.
        record = call.record if self._deserializer is None else self._deserializer.deserialize(call.record)
        if call.sends is None or (producer := call.sends.producer) is None:
            return handler(record)
        return handler(record, producer=producer)

    def _is_awaitable(self, result: object) -> bool:
        if type(result) is CoroutineType or (result is not None and inspect.isawaitable(result)):
            return True
        if self._warn_if_not_async:
            self._warn_if_not_async = False
            log.warning(_NOT_ASYNC_WARNING, self._settings.concurrency)
        return False

    def _after_return(self, call: Call) -> Sends | None:
        """Raise unless the handler's return counts. Return its sends, if the attempt must wait for them."""
        sends = call.sends
        if sends is not None and type(sends) is TrackedSends:
            sends.end_call()
        if _forks != self._forks:
            exit_fork(None)
        if call.lost_output is not None:
            self._stop_run(call.lost_output)
        if call.timed_out_at is not None or call.is_abandoned:
            raise Abandoned  # the handler may have swallowed its cancellation, so its return proves nothing
        if call.may_defer:
            call.is_unconfirmed = True
            return None
        if sends is None or not sends.needs_confirmation():
            return None
        # The producer's timeout applies from here, so that an outage is not taken for a hung handler.
        call.began, call.started = call.started, inf
        return sends

    def _report(self, call: Call, has_succeeded: bool) -> None:
        if self._on_call is not None:
            started = call.began if call.started == inf else call.started
            self._on_call(call.record.topic, has_succeeded, boot_time() - started)

    def count_stored(self, records: Iterable[ConsumerRecord], stored: list[Unconfirmed]) -> None:
        """Report the success of unconfirmed attempts, whose records `records` begins with."""
        if self._on_call is not None:
            now = boot_time()
            for sends, record in zip(stored, records, strict=False):
                assert type(sends) is TrackedSends  # see `UnconfirmedAttempts.needs_durations`
                self._on_call(record.topic, True, now - sends.started)

    async def confirm(self, call: Call) -> Failure | None:
        """Wait for the outcome of an unconfirmed attempt."""
        assert call.sends is not None
        call.task = asyncio.current_task()
        failure = None
        try:
            await call.sends.confirm()
        except (Exception, asyncio.CancelledError) as error:
            failure = after_return(await self._failure(call, error))
            with self._spans.process(call.record, call.number):  # the attempt's own span has ended with its handler
                self._spans.failed(call.record, failure.error, failure.summary)
        self._report(call, failure is None)
        return failure

    async def _failure(self, call: Call, error: BaseException) -> Failure:
        assert call.task is not None
        if _forks != self._forks:
            exit_fork(error)
        if type(call.sends) is TrackedSends:
            call.sends.end_call()
            call.sends.dismiss()
        if call.lost_output is not None:
            self._stop_run(call.lost_output)
        if call.timed_out_at is not None and (threads := list(call.blocking_calls or ())):
            self._give_up(call)
            await asyncio.gather(*map(asyncio.wrap_future, threads), return_exceptions=True)
        if call.is_abandoned:
            raise Abandoned from None
        if call.timed_out_at is not None:
            call.task.uncancel()
            shows_handler = type(error) is not Abandoned and not self._is_isolated
            return self._timeout(call, "", error if shows_handler else None)
        kind = type(error)
        if issubclass(kind, asyncio.CancelledError):
            if call.task.cancelling():
                raise error
            cause = error  # the handler has awaited something that was cancelled
            error = RuntimeError(CANCELLED_OPERATION)
            error.__cause__ = cause
        # On an application's own event loop, `SystemExit` and `KeyboardInterrupt` keep their meaning.
        elif kind is ExecutorFailed or (not issubclass(kind, Exception) and not self._is_supervised):
            raise error
        return assess(error, call, self._settings.retry)

    def is_for_other_groups(self, record: ConsumerRecord) -> bool:
        headers = record.headers
        for name, _ in headers:
            if name == REPLAY_HEADER:
                return skips_replay(self._group_id, headers, record.topic, record.timestamp, record.key, record.value)
        return False

    def _continue_in_thread(self, call: Call) -> bool:
        """In the handler's thread, finish the call's record and start the next in its place, if there is one.

        If the call has sends, `take_next` must keep them as an unconfirmed attempt.
        """
        assert self._take_next is not None
        record, started = call.record, call.started
        with call.lock:
            if call.is_abandoned or call.lost_output is not None or self.hung or not self._take_next(call):
                return False
            call.log_scope = nullcontext
            if call.sends is not None:
                call.sends = TrackedSends(self._tracked_producer, True, call.started)
        if self._on_call is not None and call.sends is None:
            self._on_call(record.topic, True, call.started - started)
        return not self.is_for_other_groups(call.record)

    # -- the time limit --------------------------------------------------------------------------------------

    def enforce_time_limit(self, now: float, lacks_threads: bool) -> None:
        """`lacks_threads` says that hung calls are filling the default executor."""
        limit = self._settings.time_limit.seconds
        cleanup_seconds = min(CLEANUP_SECONDS, max(limit, _MIN_CLEANUP_SECONDS))
        overdue = [call for call in self.running if now - call.started >= limit and not call.is_abandoned]
        self.starved = 0
        for call in overdue:
            with call.lock:
                assert call.task is not None
                if call.timed_out_at is None:
                    if call.is_queued or (lacks_threads and call.blocking_calls and not _holds_thread(call)):
                        self.starved += 1
                        continue
                    if now - call.started < limit:  # its thread has just started it, or the next job
                        continue
                    call.timed_out_at = now
                    if not call.in_executor:
                        call.task.cancel()
                if call.in_executor or now - call.timed_out_at >= cleanup_seconds:
                    self._give_up(call)

    def _give_up(self, call: Call) -> None:
        if call.is_abandoned:
            return
        call.is_abandoned = True
        self.hung.add(call)
        self._report(call, False)
        consequence = "; it cannot be cancelled, and counts towards concurrency until it returns"
        self._on_hung(call, self._timeout(call, consequence))

    def _timeout(self, call: Call, consequence: str, cause: BaseException | None = None) -> Failure:
        error = TimeoutError(f"the handler exceeded {self._settings.time_limit.setting}{consequence}")
        error.__cause__ = cause
        for hung in self.hung:
            if _is_same(hung.record, call.record) and (frame := sys._current_frames().get(hung.thread or 0)):
                error.add_note("Its thread is at:\n" + "".join(traceback.format_stack(frame, 10)).rstrip())
        # `outage_on` may name `OSError`, which includes this error, but a slow handler shows no outage.
        return assess(error, call, self._settings.retry)._replace(is_declared_outage=False, is_too_slow=True)

    def is_hung(self, record: ConsumerRecord) -> bool:
        return any(_is_same(call.record, record) for call in self.hung)

    def uses_default_executor(self) -> bool:
        """Whether an attempt without an outcome occupies one of its threads."""
        return any(_holds_thread(call) for call in self.running if not call.is_abandoned)

    def claim_failures(self) -> None:
        """Do as `TrackedSends.claim_failures` for the attempts in progress."""
        for call in self.running:
            if type(sends := call.sends) is TrackedSends:
                sends.claim_failures()

    def lose_output(self, error: FlyqError) -> None:
        """Mark the attempts in progress, any of which may lack a record. Any thread may call this."""
        for call in self.running.copy():
            call.lose_output(error)

    def abandon_all(self) -> None:
        """Ignore the results of the attempts in progress."""
        for call in self.running:
            with call.lock:
                call.is_abandoned = True


def _is_current(call: Call) -> bool:
    return asyncio._get_running_loop() is not None and asyncio.current_task() is call.task


def _holds_thread(call: Call) -> bool:
    return any(future.running() for future in list(call.blocking_calls or ()))


def _is_same(a: ConsumerRecord, b: ConsumerRecord) -> bool:
    return (a.offset, a.partition, a.topic) == (b.offset, b.partition, b.topic)
