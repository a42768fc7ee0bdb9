"""Tracks a handler's sends, so that an attempt succeeds only once they are stored."""

from __future__ import annotations

import asyncio
from asyncio import _get_running_loop, current_task
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from functools import partial
from inspect import CORO_CLOSED, CORO_CREATED, CORO_RUNNING, CORO_SUSPENDED, getcoroutinestate
from threading import get_ident
from typing import TYPE_CHECKING, Any
from weakref import ref

from msgspec import Struct

from flyq.client.events import log
from flyq.client.handlers.output.proxies import BlockingTrackedProducer, TrackedProducer, complete_send
from flyq.client.producer.appender import Appender
from flyq.client.producer.batch import Batch, Delivery
from flyq.client.producer.failures.misuse import NOT_AWAITED
from flyq.client.producer.failures.unread import failure_of
from flyq.client.producer.producer import PLAIN_SEND
from flyq.client.producer.results import SendResults, dismiss_parts
from flyq.client.records import RecordMetadata
from flyq.client.refusals import is_refusal
from flyq.model.errors import FlyqError, UsageError

if TYPE_CHECKING:
    from flyq.client.serialization import Record

_LATE_SEND = "a handler's producer was used after the handler had returned, so its record does not wait for this send"
_AFTER_CALL = object()


class _SharedSend:
    """The result of a send that may be the output of another record. Its failure stays unread, for the `OutputGate`."""

    __slots__ = ("result", "sender")

    def __init__(self, result: Any, sender: Any) -> None:
        self.result = result
        self.sender = sender


class TrackedSends:
    """The sends of one attempt, through an asyncio or a blocking producer.

    An error that a method raises is the handler's to catch. Errors in deliveries and results fail the attempt if
    the handler has made the send: itself, in a thread during its call, or in a task that has ended by the end of its
    call. Other code may send for other records too.

    Attributes:
        task: The handler's task.
        thread: The thread of a plain function.
    """

    __slots__ = (
        "__weakref__", "_calls", "_failed_tasks", "_has_ended", "_has_shared", "_has_warned", "_is_blocking",
        "_is_closed", "_is_dismissed", "_results", "_target", "started", "task", "thread",
    )  # fmt: skip

    def __init__(
        self, target: Any, is_blocking: bool, started: float = 0.0, task: asyncio.Task[Any] | None = None
    ) -> None:
        self._target, self._is_blocking, self.started, self.task = target, is_blocking, started, task
        self.thread: int | None = None
        self._results: list[Any] = []
        self._calls: dict[SendCall, Coroutine[Any, Any, Any]] = {}  # the sends that have not returned
        self._failed_tasks: tuple[asyncio.Task[Any] | None, ...] = ()
        self._is_closed = self._has_warned = self._is_dismissed = False
        self._has_ended = self._has_shared = False

    @staticmethod
    def of(attempt: Unconfirmed, started: float) -> TrackedSends:
        if isinstance(attempt, TrackedSends):
            return attempt
        sends: TrackedSends = TrackedSends(None, False, started)
        sends._results.append(attempt)
        return sends

    @property
    def producer(self) -> Any:
        return (BlockingTrackedProducer if self._is_blocking else TrackedProducer)(self._target, self)

    def _has_one_delivery(self) -> bool:
        if self._calls or self._failed_tasks or len(self._results) != 1:
            return False
        return isinstance(self._results[0], Struct)  # the deliveries of both producers, but no other result

    def sender(self) -> Any:
        """Return None if the caller counts as the handler, and otherwise its task or `_AFTER_CALL`."""
        if self._has_ended:
            return _AFTER_CALL
        if (loop := _get_running_loop()) is None or (self.thread is not None and self.thread == get_ident()):
            return None
        task = current_task(loop)
        return None if task is self.task else task or _AFTER_CALL

    def end_call(self) -> None:
        """Note that the handler has returned or raised."""
        if self._has_shared or self._calls:
            self._adopt_ended_tasks()
        self._has_ended = True
        self.task = None

    def _adopt_ended_tasks(self) -> None:
        if self._has_ended:
            return
        for index, result in enumerate(self._results):
            if type(result) is _SharedSend and _has_ended(result.sender):
                self._results[index] = result.result
        call: SendCall
        for call in self._calls.copy():
            if _has_ended(call.sender):
                call.sender = None

    def claim_failures(self) -> None:
        """Count the failures of the handler's sends so far as read, so that they block no other commit."""
        self._adopt_ended_tasks()
        for result in self._results.copy():
            if type(result) is not _SharedSend and isinstance(_peek(result), FlyqError):
                _dismiss(result)

    def add(self, result: Any, sender: Any) -> Any:
        """Track what a send has returned, with the result of `sender` at its call. Thread-safe."""
        if type(result) is RecordMetadata:
            pass
        elif not self._is_closed and sender is None:
            self._results.append(result)
        elif not self._is_closed:
            self._has_shared = True
            self._results.append(_SharedSend(result, sender))
        elif self._is_dismissed and sender is None:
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

    def call(self, send: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Make a send that needs no `await`."""
        try:
            return self.add(send(*args, **kwargs), self.sender())
        except FlyqError as error:
            self._note_raised(error)
            raise

    def send_record(self, topic: Any, value: Any, key: Any, headers: Any, partition: Any, timestamp: Any) -> Any:
        """Like `call`, for the `send` of a blocking producer."""
        try:
            delivery = self._target.send(
                topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp
            )
        except FlyqError as error:
            self._note_raised(error)
            raise
        return self.add(delivery, self.sender())

    def _note_raised(self, error: FlyqError) -> None:
        if self.thread is not None and self.thread != get_ident():
            self.add_refusal(error)

    def add_refusal(self, error: FlyqError) -> None:
        """Fail the attempt with the error of a send in a pool's thread, because nothing may look at its future."""
        if is_refusal(error) and not self._is_closed:
            self._results.append(Delivery(Batch.failed("", 1, error), 0))

    def expect_record(self, record: Record) -> Coroutine[Any, Any, Any]:
        """Like `expect`, for the producer's `send`."""
        return self.expect(self._target.send, record, None)

    def expect(self, send: Any, args: tuple[Any, ...], kwargs: dict[str, Any] | None) -> Coroutine[Any, Any, Any]:
        """Return a coroutine for the send, which the handler must await. Without `kwargs`, `args` is a `Record`."""
        call: SendCall = SendCall.__new__(SendCall)
        call._fill(self, send, args, kwargs, self.sender())
        coroutine = complete_send(call)
        self._calls[call] = coroutine
        return coroutine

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
            if task is not None and _has_unretrieved_error(task):
                task.result()

    def _calls_in(self, *states: str) -> list[Coroutine[Any, Any, Any]]:
        found = []
        for call, coroutine in self._calls.copy().items():
            if (state := getcoroutinestate(coroutine)) == CORO_CLOSED:
                self._calls.pop(call, None)  # it was cancelled before it started, which the handler chose
            elif state in states:
                found.append(coroutine)
        return found


class SendCall:
    """A call of a send method, which `complete_send` carries out when it is awaited. See `TrackedSends.expect`."""

    __slots__ = ("args", "kwargs", "send", "sender", "sends")

    def _fill(self, sends: TrackedSends, send: Any, args: tuple[Any, ...], kwargs: Any, sender: Any) -> None:
        self.sends, self.send, self.args, self.kwargs, self.sender = sends, send, args, kwargs, sender

    def try_at_once(self) -> Delivery | None:
        """Append the record without the coroutine of `Producer.send`, if that would do nothing else."""
        if self.kwargs is not None or getattr(self.send, "__func__", None) is not PLAIN_SEND:
            return None
        producer = self.send.__self__
        appender: Appender | None = producer._send_appender
        if appender is None or producer._serializer is not None or not producer._owner.verified:
            return None
        topic, value, key, headers, partition, timestamp = self.args
        try:
            delivery = appender.send(topic, value, key, headers, partition, timestamp)
        except Exception:
            self.sends.add_failed_task()
            raise
        if delivery is not None:
            self.sends.add(delivery, self.sender)
            self.sends._calls.pop(self, None)
        return delivery

    async def run(self) -> Any:
        try:
            if self.kwargs is not None:
                result = await self.send(*self.args, **self.kwargs)
            else:
                topic, value, key, headers, partition, timestamp = self.args  # much faster than passing a dict
                result = await self.send(
                    topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp
                )
            return self.sends.add(result, self.sender)
        except Exception:
            self.sends.add_failed_task()
            raise
        finally:
            self.sends._calls.pop(self, None)


Unconfirmed = TrackedSends | Delivery
"""An attempt whose handler has returned. A delivery, also one of `flyq.sync`, stands for an attempt that made only that
send and can make no more."""


def shrink_last(attempts: list[Any]) -> None:
    """Replace the last attempt with its only delivery, which costs the garbage collector less.

    Its `TrackedSends` stay if any other object refers to them, such as a task or a thread that may still send.
    """
    sends: TrackedSends | None = attempts[-1]
    if sends is None or not sends._has_one_delivery():
        return
    results: list[Any] = sends._results
    reference = ref(sends)
    attempts[-1] = results[0]
    sends = None
    sends = reference()  # keeping them is always correct, so it does not matter when they are freed
    if sends is not None:
        attempts[-1] = sends
    elif len(results) > 1:  # another thread has just sent
        attempts[-1] = sends = TrackedSends(None, False)
        sends._results = results


def close_stored(attempts: list[Unconfirmed]) -> int:
    """Do as `confirm` for the leading attempts whose sends are known to be stored. Return their number."""
    stored: set[Batch] = set()
    for count, attempt in enumerate(attempts):
        if not isinstance(attempt, TrackedSends):
            if attempt._batch in stored:
                continue
            attempt = TrackedSends.of(attempt, 0.0)
        sends: TrackedSends = attempt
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


def _has_ended(sender: Any) -> bool:
    return isinstance(sender, asyncio.Future) and sender.done()


def _has_unretrieved_error(task: asyncio.Task[Any]) -> bool:
    """Whether the task has ended, and may have an exception that nothing has retrieved. True if that is not known."""
    return task.done() and not task.cancelled() and getattr(task, "_log_traceback", True)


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
        outcomes = result._list() if result._peek_error() else ()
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
    elif isinstance(result, SendResults):
        if not result._is_checked and (error := result.first_error) is not None:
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
