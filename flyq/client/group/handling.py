"""What `consumer.run` and `worker.run` share: calling the handler, deciding about failures, and shutting down."""

from __future__ import annotations

import asyncio
import inspect
import signal
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, NamedTuple

from flyq.client import tracing, user_code
from flyq.client.cluster.cluster import Cluster
from flyq.client.events import Notifier, log
from flyq.client.group.dead_letters import DeadLetters
from flyq.client.producer.misuse import affects_every_record, stop_current_run, with_causes
from flyq.client.records import ConsumerRecord, Handler
from flyq.client.retry import Retry
from flyq.client.serialization import RecordDeserializer
from flyq.client.tracing.attempts import AttemptSpans
from flyq.model.errors import ClientClosed, FlyqError, HandlerFailed, UndecodableRecord, UsageError

_MAX_NAMED_RECORDS = 100
_NOT_ASYNC_WARNING = (
    "run() was given a plain function, which blocks the event loop and handles one record at a time despite "
    "concurrency=%d; use a coroutine function, or pass executor= or concurrency=1"
)


class RunSettings(NamedTuple):
    """See `GroupConsumer.run`. A worker ignores `ordering`."""

    concurrency: int
    ordering: str
    retry: Retry
    dead_letter_topic: str | None
    shutdown_seconds: float
    handle_sigterm: bool
    executor: Executor | None = None
    deserializer: RecordDeserializer | None = None


class HandlerRun(ABC):
    """One call of `run`. A subclass gets the records, schedules them and records their outcomes."""

    _REFUSES_COMPACTED_DEAD_LETTERS = False

    def __init__(self, cluster: Cluster, group_id: bytes, handler: Handler[Any, Any], settings: RunSettings) -> None:
        if type(settings.concurrency) is not int or settings.concurrency < 1:
            raise UsageError(f"concurrency must be a positive integer, not {settings.concurrency!r}")
        if settings.shutdown_seconds < 0:
            raise UsageError("shutdown_timeout_ms must be at least 0")
        self._spans = AttemptSpans(tracing.active(), group_id, cluster.settings.client_id, self._warn_not_async)
        if settings.executor is not None:
            if inspect.iscoroutinefunction(handler):
                raise UsageError("executor is for plain functions; a coroutine function runs on the event loop")
            if isinstance(settings.executor, ThreadPoolExecutor):
                handler = partial(self._call_in_thread, handler)
            handler = partial(self._call_in_executor, settings.executor, handler)
        if settings.deserializer is not None:
            handler = partial(settings.deserializer.call, handler)
        self._cluster = cluster
        self._handler = handler
        self._settings = settings
        self._dead_letters = DeadLetters(
            cluster, settings.dead_letter_topic, group_id, refuse_compacted=self._REFUSES_COMPACTED_DEAD_LETTERS
        )
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._context = copy_context()
        self._context.run(stop_current_run.set, self._on_lost_output)
        self._stopping = asyncio.Event()
        self._ended = asyncio.Event()
        self._error: BaseException | None = None
        self._aborting = False
        self._warn_if_not_async = settings.concurrency > 1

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
    async def _end_run(self) -> None:
        """Store the outcomes. No handler's task is left."""

    # -- lifecycle -------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Handle records until the run is stopped, is cancelled or fails."""
        self._begin_run()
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

    @property
    def shutdown_seconds(self) -> float:
        return self._settings.shutdown_seconds

    def is_called_by_handler(self) -> bool:
        """Whether the caller is one of this run's handlers, or a task that one of them started."""
        return stop_current_run.get() == self._on_lost_output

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
        if records := list(self._running_records()):
            report_abandoned(self._cluster.events, records)
        for task in self._tasks:
            # Defer the cancellation, because a task that is cancelled before it starts skips its `finally` blocks.
            self._loop.call_soon(task.cancel)

    def _on_sigterm(self) -> Callable[[], None] | None:
        """Stop on SIGTERM, unless the application has its own handler. Return a function that undoes this, or None."""
        if threading.current_thread() is not threading.main_thread():
            return None
        if signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
            return None
        self._loop.add_signal_handler(signal.SIGTERM, self._stopping.set)
        return lambda: (self._loop.remove_signal_handler(signal.SIGTERM), None)[1]

    async def _finish(self, poll_task: asyncio.Task[None]) -> None:
        """Let the handlers in flight finish within the shutdown timeout, then store the outcomes."""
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
        await self._end_run()
        self._ended.set()

    # -- handlers --------------------------------------------------------------------------------------------

    def _call_in_executor(self, executor: Executor, handler: Handler[Any, Any], record: ConsumerRecord) -> Any:
        return user_code.call_in(executor, self._spans.bind(handler), record)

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

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        # Not `create_task`: with an eager task factory, each handler would start the next one recursively.
        task = asyncio.Task(work, loop=self._loop, context=self._context.copy())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _warn_not_async(self) -> None:
        if self._warn_if_not_async:
            self._warn_if_not_async = False
            log.warning(_NOT_ASYNC_WARNING, self._settings.concurrency)

    def _retry_delay(self, record: ConsumerRecord, attempt: int, error: Exception) -> float | None:
        """Report a failed attempt and return the seconds until the next, or return None if it was the last.

        Raises `error` if the record is not to blame, so that it does not go to the dead-letter topic.
        """
        undecodable = isinstance(error, UndecodableRecord) and error.record is record
        if undecodable or not self._settings.retry.may_follow(attempt, error):
            closed = self._stopping.is_set() and any(isinstance(cause, ClientClosed) for cause in with_causes(error))
            if closed or affects_every_record(error):
                raise error
            return None
        with self._spans.after_failure(record):
            self._cluster.events.emit(
                "record_retried",
                f"{name_of(record)}: attempt {attempt} failed: {error!r}",
                exception=error, attempt=attempt, error=type(error).__name__, **position_of(record),
            )  # fmt: skip
        return self._settings.retry.pause(attempt, self._cluster.random)

    def _stop_with_failure(self, record: ConsumerRecord, error: BaseException, consequence: str) -> None:
        message = f"{name_of(record)}: {error!r}; {consequence}"
        # Only the first failure is raised, and a run in a background task may never be awaited.
        log.warning("the run is stopping: %s", message, exc_info=error, extra=position_of(record))
        if self._error is None:
            self._error = HandlerFailed(message, position_of(record))
            self._error.__cause__ = error
        self._stopping.set()


def name_of(record: ConsumerRecord) -> str:
    return f"{record.topic}-{record.partition} offset {record.offset}"


def position_of(record: ConsumerRecord) -> dict[str, Any]:
    return {"topic": record.topic, "partition": record.partition, "offset": record.offset}


def report_abandoned(events: Notifier, records: list[ConsumerRecord]) -> None:
    names = ", ".join(map(name_of, records[:_MAX_NAMED_RECORDS]))
    if len(records) > _MAX_NAMED_RECORDS:
        names += f" and {len(records) - _MAX_NAMED_RECORDS} more"
    events.emit(
        "handlers_abandoned",
        f"stopped before these records were finished, so they will be delivered again: {names}",
        records=list(map(position_of, records)),
    )
