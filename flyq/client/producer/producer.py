"""The producer API, over a `Writer` or a `TransactionalWriter`."""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from contextvars import ContextVar
from datetime import datetime, timedelta
from functools import partial, wraps
from types import TracebackType
from typing import Any, Generic, TypeVar, cast

from flyq.client.arguments import checked, to_ms
from flyq.client.cluster.cluster import Cluster
from flyq.client.producer.appender import Appender
from flyq.client.producer.batch import Delivery
from flyq.client.producer.callers import Caller, current_caller, current_task
from flyq.client.producer.failures.exit_status import failing_exit_if_uncaught
from flyq.client.producer.final_flush import closing_producers
from flyq.client.producer.results import RecordLocations, SendResults
from flyq.client.producer.send_tracing import TRACING_API, SendTracing
from flyq.client.producer.timeout_fence import TimeoutFence
from flyq.client.producer.transactions.transaction import Transaction
from flyq.client.producer.transactions.writer import TransactionalWriter
from flyq.client.producer.writer import Writer
from flyq.client.records import RecordMetadata
from flyq.client.serialization import RecordSerializer, preparing
from flyq.client.settings import ProducerSettings
from flyq.host.clock import boot_time
from flyq.model.errors import UsageError
from flyq.records.message import HeadersLike, Message
from flyq.records.type_variables import K, V

F = TypeVar("F", bound=Callable[..., Coroutine[Any, Any, Any]])

NOT_TRANSACTIONAL = "the producer has no transactional id; pass transactional_id to client.producer()"

_flush_caller: ContextVar[Caller] = ContextVar("flyq_flush_caller")


def marked_as_coroutine_function(function: F) -> F:
    """Make `inspect.iscoroutinefunction` true, which retry decorators and `unittest.mock` rely on."""
    if sys.version_info >= (3, 12):
        return inspect.markcoroutinefunction(function)
    # In Python 3.11, the flag does not affect a call: an instruction of the function creates the coroutine.
    function.__code__ = function.__code__.replace(co_flags=function.__code__.co_flags | inspect.CO_COROUTINE)
    return function


def _with_flush_caller(function: F) -> F:
    """Set `_flush_caller` to the task that makes the call. `wait_for` or `gather` may run it in another."""

    async def run(caller: Caller, *args: Any, **kwargs: Any) -> Any:
        token = _flush_caller.set(caller)
        try:
            return await function(*args, **kwargs)
        finally:
            with suppress(ValueError):  # the task is being garbage collected, in another context
                _flush_caller.reset(token)

    def call(*args: Any, **kwargs: Any) -> Coroutine[Any, Any, Any]:
        return run(current_caller(), *args, **kwargs)

    run.__qualname__ = function.__qualname__  # for the warning about a coroutine that was never awaited
    return cast(F, marked_as_coroutine_function(wraps(function)(call)))


class Producer(Generic[K, V]):
    """Writes records to topics. Create one with `client.producer()` and use it as a context manager.

    A producer may be shared by concurrent callers. Records of a partition are written in call order.
    """

    def __init__(
        self, cluster: Cluster, settings: ProducerSettings, serializer: RecordSerializer | None = None
    ) -> None:
        self.settings = settings
        # A transactional writer serializes by itself, because a failure must abort the transaction.
        self._serializer = serializer if settings.transactional_id is None else None
        self._prepare = partial(preparing, serializer)
        self._tracing = SendTracing(cluster.settings.client_id, self._disable_fast_path)
        # The writer's fast paths, for records that need no transaction or span.
        self._appender: Appender | None = None
        self._send_appender: Appender | None = None
        self._timeout_fence = TimeoutFence()  # never goes up in a transaction, which a timeout aborts
        self._writer: Writer | TransactionalWriter
        if settings.transactional_id is not None:
            self._writer = TransactionalWriter(cluster, settings, serializer)
            self._report_calls_at_once()
            return
        self._writer = writer = Writer(cluster, settings, serializer=serializer)
        writer.sender.use_fence(self._timeout_fence)
        writer.is_task_of_send = _is_task_of_send
        self._owner = writer.owner
        self._appender, self._send_appender = writer.appender, writer.send_appender
        if serializer is None:  # otherwise `send_nowait` would serialize a record again
            writer.replaced_send_nowait = self._replaced_send_nowait

    def _disable_fast_path(self) -> None:
        self._appender = self._send_appender = None

    def _replaced_send_nowait(self) -> Callable[..., Delivery] | None:
        method = self.send_nowait
        return None if getattr(method, "__func__", None) is _SEND_NOWAIT else method

    def _append_many(
        self, topic: str, records: Sequence[Any], part: slice, partition: int | None
    ) -> RecordLocations | None:
        """`Writer.append_many` for `records[part]`, or None if each record must go through `send`."""
        if self._appender is None or self._serializer is not None or not isinstance(self._writer, Writer):
            return None
        return self._writer.append_many(topic, records[part], partition)

    def _report_calls_at_once(self) -> None:
        """Make the send methods reach the writer when they are called, instead of when they are awaited.

        A transaction can then refuse to commit if a send was never awaited. Other producers avoid the extra call.
        """

        def method(write: Callable[..., Coroutine[Any, Any, Any]]) -> Callable[..., Any]:
            def send(
                topic: str,
                value: Any = None,
                *,
                key: Any = None,
                headers: Any = None,
                partition: Any = None,
                timestamp: Any = None,
            ) -> Coroutine[Any, Any, Any]:
                record = (topic, value, key, headers, partition, timestamp)
                trace = self._tracing.start() if TRACING_API in sys.modules else None  # saves a call per record
                return write(record) if trace is None else trace.watch(write(trace.add_to(record)))

            return marked_as_coroutine_function(send)

        self.send = method(self._writer.send)  # type: ignore[method-assign]
        self.send_and_wait = method(self._writer.send_and_wait)  # type: ignore[method-assign]
        self.send_many = self._send_many  # type: ignore[method-assign]

    async def __aenter__(self) -> Producer[K, V]:
        if isinstance(self._writer, TransactionalWriter):
            await self._writer.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._writer.final_flush.note_end(error)
        await self.aclose()

    def transaction(self) -> Transaction:
        """Create a transaction, for `async with`. Every record sent until the block ends is part of it, from any task.

        Returns:
            The transaction. Entering and leaving its block raise the errors below.

        Raises:
            TransactionAborted: Nothing was committed, and the consumers were rewound. The producer can continue.
            OutcomeUnknown: The commit is not confirmed. No transaction begins until its outcome is known.
            FencedProducer: A newer producer has the same `transactional_id`, or an operator aborted the transaction.
            RequestTimedOut: No transaction could begin within `request_timeout_ms`. The consumers were rewound.
            UsageError: The producer has no `transactional_id`, or a transaction is open.
        """
        if not isinstance(self._writer, TransactionalWriter):
            raise UsageError(NOT_TRANSACTIONAL)
        return self._writer.transaction()

    def send_nowait(
        self,
        topic: str,
        value: V | None = None,
        *,
        key: K | None = None,
        headers: HeadersLike | None = None,
        partition: int | None = None,
        timestamp: int | datetime | None = None,
    ) -> Delivery:
        """Enqueue a record without waiting for buffer space.

        Args:
            topic: The topic name.
            value: The value, or None for a tombstone.
            key: The key, from which the partitioner chooses the partition.
            headers: A dict or `(name, value)` pairs, which are copied. A `str` value is sent as UTF-8.
            partition: A partition number that overrides the partitioner.
            timestamp: A `datetime`, or milliseconds since the Unix epoch. The default is the current time.

        Returns:
            The record's `Delivery`, which reports any later failure.

        Raises:
            BufferFull: The buffer has no space for the record.
            InvalidRecord: The key, value, headers or timestamp is invalid.
            RecordTooLarge: The record exceeds a limit that is already known.
            UsageError: The partition is known not to exist.
            ClientClosed: The producer is closed.
        """
        if self._serializer is not None:
            key, value = self._serializer.key(topic, key), self._serializer.value(topic, value)
        appender = self._appender
        if appender is not None and self._owner.verified:
            delivery = appender.send(topic, value, key, headers, partition, timestamp)
            if delivery is not None:
                return delivery
        record = (topic, value, key, headers, partition, timestamp)
        if (trace := self._tracing.start()) is not None:
            return trace.call(self._writer.send_nowait, trace.add_to(record))
        return self._writer.send_nowait(record)

    async def send(
        self,
        topic: str,
        value: V | None = None,
        *,
        key: K | None = None,
        headers: HeadersLike | None = None,
        partition: int | None = None,
        timestamp: int | datetime | None = None,
    ) -> Delivery:
        """Enqueue a record. If the buffer is full, callers wait in FIFO order. A cancelled call enqueues nothing.

        Args:
            topic: The topic name.
            value: The value, or None for a tombstone.
            key: The key, from which the partitioner chooses the partition.
            headers: A dict or `(name, value)` pairs, which are copied. A `str` value is sent as UTF-8.
            partition: A partition number that overrides the partitioner.
            timestamp: A `datetime`, or milliseconds since the Unix epoch. The default is the current time.

        Returns:
            The record's `Delivery`, which reports later failures.

        Raises:
            InvalidRecord: The key, value, headers or timestamp is invalid.
            UnknownTopic: The topic does not exist. A topic's first send waits up to two seconds to learn that.
            NotAuthorized: The client may not write the topic.
            RecordTooLarge: The record exceeds a limit of the topic or the producer.
            KeyRequired: The topic is compacted, and the record has no key.
            InvalidBatch: The timestamp is outside the topic's limits.
            UsageError: The partition does not exist.
            ClientClosed: The producer is closed.
        """
        if self._serializer is not None:
            key, value = self._serializer.key(topic, key), self._serializer.value(topic, value)
        appender = self._send_appender
        if appender is not None and self._owner.verified:
            delivery = appender.send(topic, value, key, headers, partition, timestamp)
            if delivery is not None:
                return delivery
        record = (topic, value, key, headers, partition, timestamp)
        if (trace := self._tracing.start()) is not None:
            return await trace.watch(self._writer.send(trace.add_to(record)))
        return await self._writer.send(record)

    async def send_and_wait(
        self,
        topic: str,
        value: V | None = None,
        *,
        key: K | None = None,
        headers: HeadersLike | None = None,
        partition: int | None = None,
        timestamp: int | datetime | None = None,
    ) -> RecordMetadata:
        """Send a record and wait for its acknowledgement. A cancelled call may still deliver the record.

        Args:
            topic: The topic name.
            value: The value, or None for a tombstone.
            key: The key, from which the partitioner chooses the partition.
            headers: A dict or `(name, value)` pairs, which are copied. A `str` value is sent as UTF-8.
            partition: A partition number that overrides the partitioner.
            timestamp: A `datetime`, or milliseconds since the Unix epoch. The default is the current time.

        Returns:
            The record's partition, offset and timestamp.

        Raises:
            DeliveryTimeout: No acknowledgement arrived within `delivery_timeout_ms`.
            DeliveryUnknown: The record may have been written and cannot be retried safely.
            FlyqError: The broker rejected the record, or `send` failed.
        """
        if self._serializer is not None:
            key, value = self._serializer.key(topic, key), self._serializer.value(topic, value)
        record = (topic, value, key, headers, partition, timestamp)
        if (trace := self._tracing.start()) is not None:
            return await trace.watch(self._writer.send_and_wait(trace.add_to(record)))
        return await self._writer.send_and_wait(record)

    async def send_many(
        self,
        topic: str,
        records: Sequence[
            V | tuple[K | None, V | None] | tuple[K | None, V | None, HeadersLike | None] | Message[K, V] | None
        ],
        *,
        partition: int | None = None,
    ) -> SendResults:
        """Send records, ignoring `linger_ms`, and wait for all results. A cancelled call may still deliver some.

        Args:
            topic: The topic name.
            records: Values, `(key, value)` or `(key, value, headers)` tuples, or `Message` objects.
            partition: A partition number that overrides the partitioner.

        Returns:
            Each record's metadata or error, in input order. An invalid record does not stop the others. If the
            producer closes during the call, records not yet enqueued have the result `ClientClosed`.

        Raises:
            UnknownTopic: The topic does not exist. Nothing was sent.
            UsageError: The partition does not exist. Nothing was sent.
            ClientClosed: The producer is closed.
            TimeoutError: Only in `flyq.sync`: its `timeout` expired. Some records may still be delivered.
        """
        return await self._send_many(topic, records, partition=partition)

    @marked_as_coroutine_function
    def _send_many(
        self, topic: str, records: Sequence[Any], *, partition: int | None = None
    ) -> Coroutine[Any, Any, SendResults]:
        if (trace := self._tracing.start()) is not None:
            return trace.watch(
                self._writer.send_many(topic, records, partition, trace.add_after(self._prepare(topic), topic))
            )
        return self._writer.send_many(topic, records, partition, self._prepare(topic))

    async def room(self, size: int = 1) -> None:
        """Wait for buffer space, in FIFO order with other callers.

        Args:
            size: The space needed, in bytes. Values above `buffer_memory` wait for an empty buffer.

        Raises:
            ClientClosed: The producer is closed.
        """
        await self._writer.room(size)

    @_with_flush_caller
    @checked
    async def flush(self, timeout_ms: int | timedelta | None = None) -> None:
        """Wait until the records of every send that has begun are acknowledged or have failed.

        Args:
            timeout_ms: The maximum wait in milliseconds, or None for no limit.

        Raises:
            DeliveryTimeout: The timeout expired. Delivery continues in the background.
            DeliveryFailed: Records have failed, and the application has not read their errors. This reads those
                that the calling task, or the main thread, has sent. Flushes repeat the others for ten seconds.
        """
        failures, began = self._writer.failures, boot_time()
        await self._writer.flush(to_ms(timeout_ms))
        if failures.unread:
            await asyncio.sleep(0)  # the tasks that await these records read their errors first
        with failing_exit_if_uncaught():
            failures.end_flush(_flush_caller.get(), began)

    @checked
    async def aclose(self, timeout_ms: int | timedelta | None = None) -> None:
        """Flush and close the producer. Repeated calls wait for the same shutdown, and cancellation does not stop it.

        Calls waiting for buffer space, and records still unacknowledged at the timeout, fail with `ClientClosed`.
        An open transaction is aborted.

        Args:
            timeout_ms: The maximum wait in milliseconds. The default is the client's `close_timeout_ms`. If neither is
                set, delivery continues until each record has an outcome.

        Raises:
            DeliveryFailed: Records have failed, and their errors were neither read nor raised before. This reads
                as `flush` does.
        """
        with closing_producers([self._writer.final_flush]):
            await self._writer.aclose(to_ms(timeout_ms))

    @property
    def is_closed(self) -> bool:
        """Whether the producer is closing or closed."""
        return self._writer.is_closed

    @property
    def buffered_bytes(self) -> int:
        """The size in bytes of the records that await delivery."""
        return self._writer.buffered_bytes


def _is_task_of_send() -> bool:
    task = current_task()
    return task is not None and getattr(task.get_coro(), "cr_code", None) is PLAIN_SEND.__code__


_SEND_NOWAIT = Producer.send_nowait
PLAIN_SEND = Producer.send
"""Tells `send` from a mock or an override, which must see every record."""
