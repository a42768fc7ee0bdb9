"""What all runs share: reporting failures, watching for hung handlers, and shutting down."""

from __future__ import annotations

import asyncio
import signal
import threading
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from contextvars import ContextVar, copy_context
from math import inf
from typing import Any, TypeVar

from flyq.client import tracing
from flyq.client.closing import TaskVariable, start_closing, wait_until_closed
from flyq.client.cluster.cluster import Cluster
from flyq.client.events import Notifier, log
from flyq.client.handlers.attempts import CLEANUP_SECONDS, Attempts
from flyq.client.handlers.call import Call, attempt_limit, current_call, name_of, position_of
from flyq.client.handlers.dead_letters import DeadLetters
from flyq.client.handlers.default_executor import DefaultExecutor
from flyq.client.handlers.failure import Failed, Failure, describe
from flyq.client.handlers.rate_limit import RateLimit
from flyq.client.handlers.settings import RunSettings
from flyq.client.handlers.unconfirmed import UnconfirmedAttempts, UnconfirmedInputs
from flyq.client.output_gate import OutputGate
from flyq.client.producer.failures.misuse import stop_current_run
from flyq.client.records import ConsumerRecord
from flyq.client.tracing.attempts import AttemptSpans
from flyq.host.clock import boot_time
from flyq.host.concurrency.tasks import start_loop
from flyq.host.concurrency.threads import in_loop_thread
from flyq.host.console.signals import SignalHandler
from flyq.model.errors import ClientClosed, DeliveryFailed, FlyqError, HandlerFailed, UsageError

T = TypeVar("T")

_MAX_NAMED_RECORDS = 100
_OUTAGE_WARNING_SECONDS = 60.0
_OUTAGE_REPORT_SECONDS = 5.0
"""A producer reports an outage more often than this, for as long as it lasts."""
_CHECK_SECONDS = 0.5
_HAND_OVER_SECONDS = 1.0
"""How long a task that a handler has started waits for that handler when it closes its reader."""
_MIN_HUNG_SECONDS = 60.0
"""A run that nothing restarts waits for hung handlers for another time limit, and at least this long."""
_BUSY_FRACTION = 0.8
"""The default executor lacks threads once all have been busy for this part of the time limit. It is less than 1,
because their calls may have started a little later than the attempts that wait for a thread."""

HUNG = "hung_handlers"
"""A detail of `HandlerFailed`: only a new process can continue."""
DEAD_LETTER_RETRY_SECONDS = 10.0
PASS_SECONDS = 0.002
"""A task calls one handler after another for at most this long, so that the event loop can run."""

_handler_task: TaskVariable = ContextVar("flyq_handler_task", default=lambda: None)


class HandlerRun(ABC):
    """One call of `run`. A subclass gets the records, schedules them and records their outcomes."""

    def __init__(
        self,
        cluster: Cluster,
        group_id: bytes,
        handler: Callable[..., Any] | None,
        settings: RunSettings,
        gate: OutputGate,
        take_next: Callable[[Call], bool] | None = None,
    ) -> None:
        if type(settings.concurrency) is not int or settings.concurrency < 1:
            raise UsageError(f"concurrency must be a positive integer, not {settings.concurrency!r}")
        if settings.shutdown_seconds < 0:
            raise UsageError("shutdown_timeout_ms must be at least 0")
        self._is_supervised = settings.supervision is not None
        is_isolated = settings.supervision is not None and settings.supervision.children is not None
        self._spans = AttemptSpans(None if is_isolated else tracing.active(), group_id, cluster.settings.client_id)
        self.attempts = Attempts(
            handler, settings, group_id, self._spans, self._on_hung, self._stop_without_committing, take_next
        )
        self.stall: str | None = None
        """Why the run cannot make progress until an operator acts."""
        self._cluster = cluster
        self._settings = settings
        self._rate_limit = None if settings.rate is None else RateLimit(settings.rate)
        self._dead_letters = DeadLetters(cluster, settings.dead_letter_topic, group_id)
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._context = copy_context()
        self._context.run(stop_current_run.set, self.on_lost_output)
        self._context.run(attempt_limit.set, settings.retry.attempts)
        self._context.run(current_call.set, None)
        self._stopping = asyncio.Event()
        self._ended = asyncio.Event()
        self._closing_tasks: set[asyncio.Task[None]] = set()
        """Those for which handlers could not wait. `run` does, because the program may end once it returns."""
        self._error: BaseException | None = None
        self._aborting = False
        self._is_dispatch_due = False
        self._default_executor = DefaultExecutor() if self._is_supervised else None
        self._unblocked_at = boot_time()
        self._gate = gate
        self._unread_failure: object = None
        """The first failed send for which the gate refuses."""
        self._possible_readers: list[ConsumerRecord] = []
        """The records that have been running since that was noticed. Their handlers may still read the failure."""
        self._unconfirmed: UnconfirmedAttempts[Any, Any] | None = None
        self._outage_reported_at = self._outage_logged_at = -inf

    @abstractmethod
    def _begin_run(self) -> None: ...

    @abstractmethod
    async def _poll_loop(self) -> None:
        """Get records until cancelled."""

    @abstractmethod
    def _dispatch(self) -> None:
        """Start the handlers that may run."""

    @abstractmethod
    def _running_records(self) -> Iterable[ConsumerRecord]: ...

    @abstractmethod
    def _stop_without_committing(self, error: FlyqError) -> None:
        """End the run, and count none of the records in flight as finished."""

    @abstractmethod
    def _continue_without(self, call: Call, failure: Failure) -> None:
        """Deal with a failure in a new task, because the call's own task waits for its hung handler."""

    @abstractmethod
    def _is_blocked(self, lacks_threads: bool) -> bool:
        """Whether hung handlers prevent progress. `lacks_threads` says that they fill the default executor."""

    @abstractmethod
    async def _end_run(self) -> None:
        """Store the outcomes. No handler's task is left."""

    # -- lifecycle -------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Handle records until the run is stopped, is cancelled or fails."""
        self._gate.raise_if_refused()
        self._begin_run()
        if self._default_executor is not None:
            self._loop.set_default_executor(self._default_executor)
        checks = start_loop("flyq-run-checks", self._check_periodically, on_failure=self._stop_without_committing)
        remove_sigterm_handler = self._on_sigterm() if self._settings.handle_sigterm else None
        poll_task = self._loop.create_task(self._poll_loop(), name="flyq-run")
        stopping = self._loop.create_task(self._stopping.wait())
        producer = self._settings.producer
        producer_runs = set() if producer is None else producer._timeout_fence.runs
        producer_runs.add(self._awaits_output)
        try:
            await asyncio.wait([poll_task, stopping], return_when=asyncio.FIRST_COMPLETED)
        finally:
            stopping.cancel()
            poll_task.cancel()
            end = start_closing(self._finish(poll_task), "flyq-run-end")
            try:
                await wait_until_closed(end, cluster=self._cluster)
            except asyncio.CancelledError:
                self._abort()  # handlers must not outlive the run: the next run may handle the same keys
                await wait_until_closed(end, cluster=self._cluster)
                raise
            finally:
                checks.cancel()
                producer_runs.discard(self._awaits_output)
                if remove_sigterm_handler is not None:
                    remove_sigterm_handler()
            while self._closing_tasks:
                await wait_until_closed(self._closing_tasks.pop(), cluster=self._cluster)
        if self._error is not None:
            raise self._error
        self._gate.raise_if_refused()

    @property
    def shutdown_seconds(self) -> float:
        return self._settings.shutdown_seconds

    @property
    def is_stopping(self) -> bool:
        return self._stopping.is_set()

    def request_stop(self) -> None:
        """End the run once the handlers in flight have finished."""
        self._stopping.set()

    def set_error(self, error: BaseException | None) -> None:
        """Make the run raise `error` when it ends, unless it already has one."""
        self._error = self._error or error

    def is_called_by_handler(self) -> bool:
        """Whether the caller is one of this run's handlers, or a task that one of them started."""
        return stop_current_run.get() == self.on_lost_output

    async def hand_over(self, closing: asyncio.Task[None]) -> bool:
        """Return whether the run waits for `closing` instead of the caller, because a handler waits for the caller."""
        if not self.is_called_by_handler() or self._ended.is_set():
            return False
        self._stopping.set()
        self._closing_tasks.add(closing)
        if (handler := _handler_task.get()()) is None or handler not in self._tasks:
            return False
        if asyncio.current_task() is handler or in_loop_thread():  # the handlers of `flyq.sync` block until it returns
            await asyncio.sleep(0)  # a task whose handler never suspends goes on to the next records
            return True
        # A handler has started this task. Only time shows whether it also awaits the task, as `asyncio.gather` does.
        await asyncio.wait([handler], timeout=min(_HAND_OVER_SECONDS, self.shutdown_seconds / 2))
        return not handler.done()

    async def _wait_for_handlers(self, deadline: float) -> None:
        while self._tasks and (remaining := deadline - self._loop.time()) > 0:
            await asyncio.wait(self._tasks, timeout=remaining, return_when=asyncio.FIRST_COMPLETED)

    async def stop(self, deadline: float | None) -> None:
        """Stop the run and wait for it to end. At `deadline` (event loop time), cancel the remaining handlers."""
        self._stopping.set()
        try:
            async with asyncio.timeout_at(deadline):
                await self._ended.wait()
        except TimeoutError:
            # No handler may keep running, because its record is about to go to another process.
            self._abort()

    def _abort(self) -> None:
        """Cancel the handlers in flight and start no others."""
        if self._aborting:
            return
        self._aborting = True
        self._stopping.set()
        self.attempts.abandon_all()
        if records := list(self._running_records()):
            report_abandoned(self._cluster.events, records)
        for task in [*self._tasks, *(call.task for call in self.attempts.hung if call.task is not None)]:
            # Defer the cancellation, because a task that is cancelled before it starts skips its `finally` blocks.
            self._loop.call_soon(task.cancel)

    def _on_sigterm(self) -> Callable[[], None] | None:
        """Stop on SIGTERM, unless the application has its own handler. Return a function that undoes this, or None."""
        if threading.current_thread() is not threading.main_thread():
            return None
        if signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
            return None
        return SignalHandler(signal.SIGTERM, self._stopping.set, self._loop).remove

    async def _finish(self, poll_task: asyncio.Task[None]) -> None:
        """Let the handlers in flight finish within the shutdown timeout, then store the outcomes."""
        await asyncio.wait([poll_task])
        error = None if poll_task.cancelled() else poll_task.exception()
        if error is not None and not isinstance(error, ClientClosed):
            self.set_error(error)
        self._stopping.set()
        self._dispatch()
        await self._wait_for_handlers(self._loop.time() + self._settings.shutdown_seconds)
        self._abort()
        # A handler may swallow its cancellation. The process of `flyq worker` is about to end it.
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=CLEANUP_SECONDS if self._is_supervised else None)
        await self._end_run()
        self._ended.set()

    # -- handlers --------------------------------------------------------------------------------------------

    async def _check_periodically(self) -> None:
        while True:
            await asyncio.sleep(min(_CHECK_SECONDS, self._settings.time_limit.seconds / 10))
            self._check(boot_time())

    def _check(self, now: float) -> None:
        limit = self._settings.time_limit.seconds
        busy_seconds = 0.0 if self._default_executor is None else self._default_executor.busy_seconds(now)
        self.attempts.enforce_time_limit(now, lacks_threads=busy_seconds >= _BUSY_FRACTION * limit)
        hung_calls_fill_executor = busy_seconds >= limit and not self.attempts.uses_default_executor()
        if not self._is_blocked(hung_calls_fill_executor):
            self._unblocked_at = now
        elif self._is_supervised or now - self._unblocked_at >= max(limit, _MIN_HUNG_SECONDS):
            self._stop_as_blocked()
        if self._gate.failures.unread():
            self.attempts.claim_failures()
            if self._unconfirmed is not None:
                self._unconfirmed.claim_failures()
        self._stop_if_output_failed()

    def _unfinished_attempts(self) -> int:
        return len(self.attempts.running) + (0 if self._unconfirmed is None else self._unconfirmed.window.used)

    def _awaits_output(self, cause: str) -> bool:
        """Return whether the producer must outlast an outage. It calls this, possibly in another thread."""
        if not self._unfinished_attempts():
            return False
        self._outage_reported_at = now = boot_time()
        if now >= self._outage_logged_at + _OUTAGE_WARNING_SECONDS:
            self._outage_logged_at = now
            log.warning("the handlers' output waits until an outage ends, or for delivery_timeout_ms if set: %s", cause)
        return True

    def outage_waiting_count(self) -> int:
        """Return the number of records that wait for the end of an outage."""
        return self._unfinished_attempts() if boot_time() < self._outage_reported_at + _OUTAGE_REPORT_SECONDS else 0

    def _stop_if_output_failed(self) -> None:
        """End the run once a failed send is still unread after the handlers that could have read it."""
        failure, previous = self._gate.first_refused, self._unread_failure
        self._unread_failure = failure
        if failure is None or self._stopping.is_set():
            self._possible_readers = []
        elif failure is not previous:
            self._possible_readers = list(self._running_records())
        elif set(map(id, self._possible_readers)).isdisjoint(map(id, self._running_records())):
            try:
                self._gate.raise_if_refused()
            except DeliveryFailed as error:
                log.warning("the run is stopping: %s", error.message)  # a run in a task may never be awaited
                self.set_error(error)
                self._stopping.set()

    def _on_hung(self, call: Call, failure: Failure) -> None:
        assert call.task is not None
        self._tasks.discard(call.task)  # the end of the run does not wait for it
        self._continue_without(call, failure)

    def _stop_as_blocked(self) -> None:
        if not self._stopping.is_set():
            names = ", ".join(sorted(name_of(call.record) for call in self.attempts.hung)[:_MAX_NAMED_RECORDS])
            message = f"handlers that exceeded {self._settings.time_limit.setting} still run and prevent progress"
            if not names:
                message = f"no thread of the executor became free within {self._settings.time_limit.setting}"
            self._error = HandlerFailed(f"{message}: {names}" if names else message, {HUNG: len(self.attempts.hung)})
            log.warning("the run is stopping: %s", self._error.message)
            self._stopping.set()

    def on_lost_output(self, error: FlyqError) -> None:
        """End the run, because a handler's send was refused and the handler may still succeed. Thread-safe."""
        self.attempts.lose_output(error)
        # The handler's result may reach the event loop before this call, which only saves waiting for that result.
        self.call_in_loop(self._stop_without_committing, error)

    def call_in_loop(self, function: Callable[[T], None], argument: T) -> None:
        if asyncio._get_running_loop() is self._loop:
            function(argument)
        else:
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(function, argument)

    def _dispatch_soon(self) -> None:
        """Dispatch once for all attempts that end in this iteration of the event loop.

        That precedes the callbacks of the calling task, so the end of the run also waits for the tasks that it starts.
        """
        if not self._is_dispatch_due:
            self._is_dispatch_due = True
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon(self._dispatch_due)

    def _dispatch_due(self) -> None:
        self._is_dispatch_due = False
        self._dispatch()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        # Not `create_task`: with an eager task factory, each handler would start the next one recursively.
        task = asyncio.Task(work, loop=self._loop, context=(context := self._context.copy()))
        context.run(_handler_task.set, weakref.ref(task))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _unconfirmed_inputs(self) -> UnconfirmedInputs:
        return UnconfirmedInputs(
            self._cluster, self._settings, self.attempts, self._spawn, self._stop_without_committing
        )

    def _retry_delay(self, record: ConsumerRecord, attempt: int, failure: Failure) -> float | None:
        """Report a failed attempt and return the seconds until the next, or return None if it was the last.

        Raises `Failed` if the record is not to blame, so that it does not go to the dead-letter topic.
        """
        if not failure.is_retriable:
            producer = self._settings.producer
            is_closing = self._stopping.is_set() or (producer is not None and producer.is_closed)
            if failure.affects_every_record or (failure.is_closed and is_closing):
                raise Failed(failure)
            return None
        self._report_retry(record, attempt, failure)
        return self._pause_after(attempt, failure)

    def _pause_after(self, attempt: int, failure: Failure) -> float:
        return self._settings.retry.pause(attempt, self._cluster.random) if failure.delay is None else failure.delay

    def _report_outage(self, record: ConsumerRecord, attempt: int, failure: Failure, seconds_left: float) -> None:
        """Report an attempt that is repeated because of an outage."""
        if failure.is_declared_outage and not failure.is_decoder_outage:
            reason = f"{'--outage-on' if self._is_supervised else 'outage_on'} makes this an outage"
            end = "until the outage ends"
        else:
            reason = "this looks like an outage"
            end = "until the record can be decoded"
        limit = end if seconds_left == inf else f"for up to {seconds_left:.1f} s more"
        option = "--max-outage" if self._is_supervised else "Retry(max_outage=...)"
        note = f"; {reason}, so the attempt is repeated {limit}; {option} limits the wait"
        self._report_retry(record, attempt, failure, note)

    def _report_retry(self, record: ConsumerRecord, attempt: int, failure: Failure, note: str = "") -> None:
        with self._spans.after_failure(record), failure.log_scope():
            self._cluster.events.emit(
                "record_retried",
                f"{name_of(record)}: attempt {attempt} failed: {failure.text}{note}",
                exception=failure.for_log, attempt=attempt, error=failure.type_name, **position_of(record),
            )  # fmt: skip

    def _keep_or_raise(self, record: ConsumerRecord, failure: Failure, error: FlyqError) -> None:
        """Report that a dead letter could not be written, and will be tried again. Only `flyq worker` does so."""
        if not self._is_supervised:
            raise error
        with failure.log_scope():
            self._cluster.events.emit(
                "dead_letter_failed",
                f"{name_of(record)} is kept, because its dead letter cannot be written: {error.message}",
                exception=failure.for_log, error=type(error).__name__, **position_of(record),
            )  # fmt: skip

    def _stop_with_failure(self, record: ConsumerRecord, error: BaseException, consequence: str) -> None:
        failure = describe(error)
        message = f"{name_of(record)}: {failure.text}; {consequence}"
        # Only the first failure is raised, and a run in a background task may never be awaited.
        log_failure(f"the run is stopping: {message}", record, failure)
        if self._error is None:
            self._error = HandlerFailed(message, position_of(record))
            self._error.__cause__ = failure.error
        self._stopping.set()


def log_failure(message: str, record: ConsumerRecord, failure: Failure) -> None:
    text = message if failure.error is not None else f"{message}\n{failure.traceback.decode()}"
    with failure.log_scope():
        log.warning("%s", text, exc_info=failure.error, extra=position_of(record))


def report_abandoned(events: Notifier, records: list[ConsumerRecord]) -> None:
    names = ", ".join(map(name_of, records[:_MAX_NAMED_RECORDS]))
    if len(records) > _MAX_NAMED_RECORDS:
        names += f" and {len(records) - _MAX_NAMED_RECORDS} more"
    events.emit(
        "handlers_abandoned",
        f"stopped before these records were finished, so they will be delivered again: {names}",
        records=list(map(position_of, records)),
    )
