"""A handler's `producer` argument, which lets an attempt succeed only once its sends are stored."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from datetime import timedelta
from functools import partial
from inspect import CORO_CLOSED, CORO_CREATED, CORO_RUNNING, CORO_SUSPENDED, getcoroutinestate
from typing import TYPE_CHECKING, Any

import msgspec

from flyq.client.arguments import checked, to_ms
from flyq.client.events import log
from flyq.client.producer.attempt import AttemptOutput, Send
from flyq.client.producer.batch import Batch, Delivery
from flyq.client.producer.failures import failure_of
from flyq.client.producer.misuse import NOT_AWAITED, misuse
from flyq.client.producer.producer import Producer, marked_as_coroutine_function
from flyq.client.producer.results import SendResults, batches_of, dismiss_parts
from flyq.client.records import RecordMetadata
from flyq.host import accelerator
from flyq.model.errors import FlyqError, UsageError

if TYPE_CHECKING or accelerator.ENABLED:
    from flyq.client.producer import _records

_Send = Callable[..., Coroutine[Any, Any, Any]]

_LATE_SEND = "a handler's producer was used after the handler had returned, so its record does not wait for this send"


class TrackedSends(msgspec.Struct, eq=False, weakref=True):
    """The sends of one attempt, through an asyncio or a blocking producer.

    An error that a method raises is the handler's to catch. Errors in deliveries and results fail the attempt.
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
    failed_topic: str | None = None
    """The topic of the result whose error `confirm` has raised, if it is known."""

    @classmethod
    def of(cls, attempt: Unconfirmed, started: float) -> TrackedSends:
        return cls(None, False, started, [attempt]) if isinstance(attempt, Delivery) else attempt

    @property
    def producer(self) -> Any:
        return (BlockingTrackedProducer if self._is_blocking else TrackedProducer)(self._target, self)

    def add(self, result: Any) -> Any:
        """Track what a send has returned. Thread-safe."""
        if type(result) is RecordMetadata:
            pass
        elif not self._is_closed:
            self._results.append(result)
        elif self._is_dismissed:
            _dismiss(result)
        elif not self._has_warned:
            self._has_warned = True
            log.warning(_LATE_SEND)
        return result

    def dismiss(self) -> None:
        """Count the failures of all sends as read, because the attempt has failed, so its record is not finished."""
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
        coroutine = self._calls[token] = self._send(token, send, args, kwargs)
        return coroutine

    async def _send(self, token: object, send: _Send, args: tuple[Any, ...], kwargs: dict[str, Any] | None) -> Any:
        try:
            if kwargs is not None:
                return self.add(await send(*args, **kwargs))
            topic, value, key, headers, partition, timestamp = args  # much faster than passing a dict
            result = await send(topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp)
            return self.add(result)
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
                    self.failed_topic = _topic_of(result)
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
            if type(result) is not Delivery:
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
    if isinstance(result, SendResults):
        outcomes: Iterable[object] = result if result.first_error else ()
    else:
        outcomes = [result.exception()] if result.done else ()
    return [outcome for outcome in outcomes if isinstance(outcome, FlyqError)]


def _topic_of(result: Any) -> str | None:
    if isinstance(result, SendResults):  # without a batch if the producer itself has rejected every record
        return next((batch.topic for batch in batches_of(result._parts)), None)
    return result._batch.topic if isinstance(result, Delivery) else getattr(result, "_topic", None)


async def _confirm(result: Any) -> None:
    if isinstance(result, SendResults):
        if (error := result.first_error) is not None:
            raise error
    elif hasattr(result, "__await__"):
        await result
    else:  # a delivery of `flyq.sync`, whose loop may be another one
        if not result.done:
            done = asyncio.Event()
            # Not `add_done_callback`, which would wait behind the application's callbacks.
            result._notify(partial(_set_from_thread, asyncio.get_running_loop(), done))
            await done.wait()
        result.result()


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
        return self._sends.add(self._producer.send_nowait(*args, **kwargs))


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
        return self._sends.add(self._producer.send(*args, **kwargs))

    def send_many(self, *args: Any, **kwargs: Any) -> Any:
        return self._sends.add(self._producer.send_many(*args, **kwargs))

    @checked
    def flush(self, timeout_ms: int | timedelta | None = None) -> None:
        self._producer._wait_for_outcomes(timeout_ms)
        self._sends.raise_failures()
