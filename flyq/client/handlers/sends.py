"""A handler's `producer` argument, which lets an attempt succeed only once its sends are stored."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from inspect import CORO_CLOSED, CORO_CREATED, CORO_RUNNING, CORO_SUSPENDED, getcoroutinestate
from typing import TYPE_CHECKING, Any

import msgspec

from flyq.client.arguments import checked, to_ms
from flyq.client.events import log
from flyq.client.handlers.awaited_tasks import is_awaited_only_by
from flyq.client.producer.attempt import AttemptOutput, Send
from flyq.client.producer.batch import Batch, Delivery, copy_without_traceback
from flyq.client.producer.failures import failure_of
from flyq.client.producer.misuse import NOT_AWAITED, misuse
from flyq.client.producer.producer import Producer, marked_as_coroutine_function
from flyq.client.producer.results import SendResults, dismiss_parts
from flyq.client.records import RecordMetadata
from flyq.host import accelerator
from flyq.model.errors import FlyqError, UsageError

if TYPE_CHECKING or accelerator.ENABLED:
    from flyq.client.producer import _records

_Send = Callable[..., Coroutine[Any, Any, Any]]

_LATE_SEND = "a handler's producer was used after the handler had returned, so its record does not wait for this send"


class _SharedSend(msgspec.Struct):
    """The result of a send that may be the output of another record. Its failure stays unread, for the `OutputGate`."""

    result: Any


class TrackedSends(msgspec.Struct, eq=False, weakref=True):
    """The sends of one attempt, through an asyncio or a blocking producer.

    An error that a method raises is the handler's to catch. Errors in deliveries and results fail the attempt. They
    count as read only if the handler itself has made the send, because other code may send for other records too.
    """

    _target: Any
    _is_blocking: bool
    started: float = 0.0
    _results: list[Any] = []
    _calls: dict[object, Coroutine[Any, Any, Any]] = {}
    """The coroutines of the sends that have not returned."""
    _failed_tasks: tuple[asyncio.Task[Any] | None, ...] = ()
    _is_closed: bool = False
    _has_warned: bool = False
    _is_dismissed: bool = False
    task: asyncio.Task[Any] | None = None
    """The handler's task, until the handler returns."""
    thread: int | None = None
    """The same for the thread of a plain function."""

    @classmethod
    def of(cls, attempt: Unconfirmed, started: float) -> TrackedSends:
        return cls(None, False, started, [attempt]) if isinstance(attempt, Delivery) else attempt

    @property
    def producer(self) -> Any:
        return (BlockingTrackedProducer if self._is_blocking else TrackedProducer)(self._target, self)

    def only_delivery(self) -> Delivery | None:
        """Return the delivery of an attempt that has made one send, and has no other."""
        if self._calls or self._failed_tasks or len(self._results) != 1:
            return None
        return result if type(result := self._results[0]) is Delivery else None

    def is_called_by_handler(self) -> bool:
        """Whether the caller is the running handler, or a task for which only that handler waits."""
        if self.thread is not None and self.thread == threading.get_ident():
            return True
        if (owner := self.task) is None or asyncio._get_running_loop() is None:
            return False
        task = asyncio.current_task()
        return task is owner or (task is not None and is_awaited_only_by(task, owner))

    async def run_for_handler(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Await a request for which the handler's thread waits."""
        owner = self.task
        self.task = asyncio.current_task()
        try:
            return await work
        finally:
            self.task = owner

    def add(self, result: Any, is_own: bool) -> Any:
        """Track what a send has returned. `is_own` says that the handler has made it. Thread-safe."""
        if type(result) is RecordMetadata:
            pass
        elif not self._is_closed:
            self._results.append(result if is_own else _SharedSend(result))
        elif self._is_dismissed and is_own:
            _dismiss(result)
        elif not self._has_warned:
            self._has_warned = True
            log.warning(_LATE_SEND)
        return result

    def dismiss(self) -> None:
        """Count the failures of the handler's own sends as read, because its record is not finished."""
        self._is_dismissed = self._is_closed = True
        for result in self._results.copy():
            _dismiss(result)

    def raise_failures(self) -> None:
        """End a flush. The failures of other attempts are theirs, and must not fail this one."""
        errors = [error for result in self._results.copy() for error in _errors_of(result)]
        if errors and self._target.settings.reports_failures:
            raise failure_of(len(errors), errors[0])

    def expect(self, send: _Send, args: tuple[Any, ...], kwargs: dict[str, Any] | None) -> Coroutine[Any, Any, Any]:
        """Return a coroutine for the send, which the handler must await. Without `kwargs`, `args` is a `Record`."""
        token = object()
        coroutine = self._calls[token] = self._send(token, send, args, kwargs, self.is_called_by_handler())
        return coroutine

    async def _send(
        self, token: object, send: _Send, args: tuple[Any, ...], kwargs: dict[str, Any] | None, is_own: bool = True
    ) -> Any:
        try:
            if kwargs is not None:
                return self.add(await send(*args, **kwargs), is_own)
            topic, value, key, headers, partition, timestamp = args  # much faster than passing a dict
            result = await send(topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp)
            return self.add(result, is_own)
        except Exception:
            self.add_failed_task()
            raise
        finally:
            self._calls.pop(token, None)

    def add_failed_task(self) -> None:
        """Note that a send raises in the current task. The attempt fails if nothing retrieves the error."""
        self._failed_tasks += (asyncio.current_task(),)

    def needs_confirmation(self) -> bool:
        return True

    async def confirm(self) -> None:
        try:
            if not self._results:
                await asyncio.sleep(0)  # starts the tasks that the handler has created
            while True:  # a task that the handler left behind may send more meanwhile
                await self.finish_calls()
                if not self._results:
                    return
                result = self._results.pop()
                try:
                    await _confirm(result)
                except BaseException:
                    _dismiss(result)
                    raise
                if self._results and type(result) is Delivery:
                    _drop_stored(self._results)
        finally:
            self._is_closed = True

    async def finish_calls(self) -> None:
        """Wait for the sends in tasks that the handler did not await. Raises their errors, or `UsageError`."""
        if self._calls and (created := self._calls_in(CORO_CREATED)):
            await asyncio.sleep(0)
            if forgotten := [each for each in created if getcoroutinestate(each) == CORO_CREATED]:
                for coroutine in forgotten:
                    coroutine.close()
                raise UsageError(NOT_AWAITED)
        while self._calls and self._calls_in(CORO_RUNNING, CORO_SUSPENDED):  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        for task in self._failed_tasks:
            # asyncio's flag for an exception that was never retrieved
            if task is not None and task.done() and getattr(task, "_log_traceback", False):
                task.result()

    def _calls_in(self, *states: str) -> list[Coroutine[Any, Any, Any]]:
        found = []
        for token, coroutine in self._calls.copy().items():
            if (state := getcoroutinestate(coroutine)) == CORO_CLOSED:
                self._calls.pop(token, None)  # it was cancelled before it started, which the handler chose
            elif state in states:
                found.append(coroutine)
        return found


Unconfirmed = TrackedSends | Delivery
"""An attempt whose handler has returned. A delivery stands for one that made only that send and can make no more."""


def close_stored(attempts: list[Unconfirmed]) -> int:
    """Do as `confirm` for the leading attempts whose sends are known to be stored. Return their number."""
    stored: set[Batch] = set()
    for count, sends in enumerate(attempts):
        if isinstance(sends, Delivery):
            if sends._batch in stored:
                continue
            sends = TrackedSends.of(sends, 0.0)
        if sends._calls or sends._failed_tasks:
            return count
        for result in sends._results:
            # A delivery of `flyq.sync` wraps that of its asyncio producer.
            if type(result) is not Delivery and type(result := getattr(result, "_inner", None)) is not Delivery:
                return count
            if (batch := result._batch) not in stored:
                if not batch.done or batch.failure(result._index) is not None:
                    return count
                if not batch.moved:  # moved records have separate outcomes
                    stored.add(batch)
        sends._is_closed = True
    return len(attempts)


def _drop_stored(results: list[Any]) -> None:
    """Remove trailing deliveries that are known to be stored, which is faster than awaiting each. One item stays."""
    stored: set[Batch] = set()
    while results and type(result := results.pop()) is Delivery:
        if (batch := result._batch) not in stored:
            if not batch.done or batch.moved or batch.failure(result._index) is not None:
                break
            stored.add(batch)
    results.append(result)


def _dismiss(result: Any) -> None:
    if isinstance(result, SendResults):
        dismiss_parts(result._parts)
    elif hasattr(result, "_dismiss"):  # a child process has only stand-ins
        result._dismiss()


def _errors_of(result: Any) -> list[FlyqError]:
    outcomes: Iterable[object]
    if type(result) is _SharedSend:
        outcomes = [_peek(result.result)]
    elif isinstance(result, SendResults):
        outcomes = result if result.first_error else ()
    else:
        outcomes = [result.exception()] if result.done else ()
    return [outcome for outcome in outcomes if isinstance(outcome, FlyqError)]


def _peek(result: Any) -> RecordMetadata | FlyqError | None:
    """Return the first error, if there is one yet, and leave it unread."""
    if isinstance(result, SendResults):
        return result._peek_error()
    return result._peek() if result.done else None


async def _confirm(result: Any) -> None:
    if type(result) is _SharedSend:
        if not isinstance(result.result, SendResults):
            await _wait_until_done(result.result)
        if isinstance(outcome := _peek(result.result), FlyqError):
            raise copy_without_traceback(outcome)
    elif isinstance(result, SendResults):
        if (error := result.first_error) is not None:
            raise error
    elif hasattr(result, "__await__"):
        await result
    else:  # a delivery of `flyq.sync`, whose loop may be another one
        await _wait_until_done(result)
        result.result()


async def _wait_until_done(delivery: Any) -> None:
    if delivery.done:
        return
    done = asyncio.Event()
    if isinstance(delivery, Delivery):
        delivery.add_done_callback(lambda _: done.set())
    else:  # its `add_done_callback` would wait behind the application's callbacks
        delivery._notify(partial(_set_from_thread, asyncio.get_running_loop(), done))
    await done.wait()


def _set_from_thread(loop: asyncio.AbstractEventLoop, event: asyncio.Event) -> None:
    with suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(event.set)


class BufferedSends(AttemptOutput, kw_only=True):
    """The sends of one attempt of an exactly-once run, which its producer buffers for a transaction."""

    producer: Any
    on_lost_output: Callable[[FlyqError], None]
    records: list[Send] | None = None

    def needs_confirmation(self) -> bool:
        self.records, self.sends = self.sends, None
        if self.error is not None:
            raise self.error
        if self.unstarted:
            self.on_lost_output(misuse(NOT_AWAITED))
        self.on_late_send = self.on_lost_output
        return len(self.unchecked) > 0

    async def confirm(self) -> None:
        await self.buffer.check(self)


class _Proxy(msgspec.Struct, eq=False, dict=True, weakref=True):
    _producer: Any
    _sends: TrackedSends

    __repr__ = object.__repr__

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_producer"), name)

    def send_nowait(self, *args: Any, **kwargs: Any) -> Any:
        return self._sends.add(self._producer.send_nowait(*args, **kwargs), self._sends.is_called_by_handler())


class TrackedProducer(_Proxy):
    """Stands for a `flyq.Producer`. Its methods are not `async def`, so that they notice a missing `await`."""

    @marked_as_coroutine_function
    def send(
        self,
        topic: str,
        value: Any = None,
        *,
        key: Any = None,
        headers: Any = None,
        partition: Any = None,
        timestamp: Any = None,
    ) -> Coroutine[Any, Any, Any]:
        sends = self._sends
        return sends.expect(sends._target.send, (topic, value, key, headers, partition, timestamp), None)

    @marked_as_coroutine_function
    def send_and_wait(self, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        return self._sends.expect(self._producer.send_and_wait, args, kwargs)

    @marked_as_coroutine_function
    def send_many(self, *args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        return self._sends.expect(self._producer.send_many, args, kwargs)

    @checked
    async def flush(self, timeout_ms: int | timedelta | None = None) -> None:
        if not isinstance(self._producer, Producer):  # in a child process, the parent's proxy raises
            await self._producer.flush(timeout_ms)
            return
        await self._producer._writer.flush(to_ms(timeout_ms))
        self._sends.raise_failures()


if accelerator.ENABLED:
    TrackedProducer.send = _records.tracked_send(TrackedProducer, TrackedSends)  # type: ignore[method-assign]


class BlockingTrackedProducer(_Proxy):
    """Stands for a `flyq.sync.Producer`."""

    def send(self, *args: Any, **kwargs: Any) -> Any:
        return self._sends.add(self._producer.send(*args, **kwargs), self._sends.is_called_by_handler())

    def send_many(self, *args: Any, **kwargs: Any) -> Any:
        return self._sends.add(self._producer.send_many(*args, **kwargs), self._sends.is_called_by_handler())

    @checked
    def flush(self, timeout_ms: int | timedelta | None = None) -> None:
        self._producer._wait_for_outcomes(timeout_ms)
        self._sends.raise_failures()
