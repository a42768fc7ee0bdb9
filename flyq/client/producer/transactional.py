"""A producer with a transactional id. It is a separate class so that other producers need no extra check.

An ordinary producer, the *writer*, sends the records. A commit flushes the writer, and an abort replaces it with a new
one, so that a batch of one transaction is never sent in the next transaction.
"""

from __future__ import annotations

import asyncio
import inspect
import sys
import weakref
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from datetime import datetime, timedelta
from typing import Any, TypeVar

from flyq.client.arguments import check_records, checked, to_ms
from flyq.client.cluster.cluster import Cluster
from flyq.client.producer.attempt import Attempt, Send, SendHolder, current_attempt
from flyq.client.producer.batch import Delivery
from flyq.client.producer.misuse import ALREADY_OPEN, NO_TRANSACTION, misuse, stop_current_run
from flyq.client.producer.producer import Producer, as_message
from flyq.client.producer.queues import Span
from flyq.client.producer.results import Part, SendResults
from flyq.client.producer.sequences import Identity, TransactionSequencer
from flyq.client.producer.transaction import OffsetSource, Transaction, enclosing_transactions
from flyq.client.producer.transaction_driver import TransactionDriver
from flyq.client.records import RecordMetadata
from flyq.client.serialization import RecordSerializer
from flyq.client.settings import ProducerSettings
from flyq.model.errors import BufferFull, ClientClosed, FlyqError, RecordTooLarge, TransactionAborted, UsageError
from flyq.records.message import HeadersLike

F = TypeVar("F", bound=Callable[..., Coroutine[Any, Any, Any]])

_RECORDS_PER_STEP = 5_000
"""How many records of an exactly-once run are passed to the writer before yielding to the event loop."""


def _marked_as_coroutine_function(function: F) -> F:
    """Make `inspect.iscoroutinefunction` true, which retry decorators and `unittest.mock` rely on."""
    if sys.version_info >= (3, 12):
        return inspect.markcoroutinefunction(function)
    # In Python 3.11, the flag does not affect a call: an instruction of the function creates the coroutine.
    function.__code__ = function.__code__.replace(co_flags=function.__code__.co_flags | inspect.CO_COROUTINE)
    return function


class TransactionalProducer(Producer[Any, Any]):
    """Adds records to the open transaction, or buffers them in the handler's `Attempt` in an exactly-once run."""

    def __init__(self, cluster: Cluster, settings: ProducerSettings, serializer: RecordSerializer | None) -> None:
        assert settings.transactional_id is not None
        self.settings = settings
        self._cluster = cluster
        self._loop = asyncio.get_running_loop()
        self._serializer = serializer
        self._driver = TransactionDriver(cluster, settings.transactional_id, settings.transaction_timeout_ms)
        self._appender = None
        self._closing = False
        self._close_task = None
        self._transaction: Transaction | None = None
        self._failed_topic: str | None = None
        """The topic of the record that failed the latest transaction, if known."""
        self._has_written_before_discard = False
        self._consumers: weakref.WeakSet[OffsetSource] = weakref.WeakSet()
        self._aborted_at = float("-inf")
        self._stop_run: Callable[[float], Awaitable[None]] | None = None
        """Set while `consumer.run` owns this producer."""
        self._on_stray_send: Callable[[FlyqError], None] | None = None
        """Tells that run of a send that belongs to none of its handlers. Thread-safe."""
        self._new_writer()
        self._holder = SendHolder(cluster, settings, self._accumulator.check_size)

    def _new_writer(self) -> None:
        self._sequencer = TransactionSequencer()
        self._writer: Producer[Any, Any] = Producer(self._cluster, self.settings, sequencer=self._sequencer)
        self._accumulator, self._sender = self._writer._accumulator, self._writer._sender

    async def __aenter__(self) -> Producer[Any, Any]:
        try:
            await self._ready()
        except BaseException:
            await self.aclose(0)
            raise
        return self

    # -- transactions -------------------------------------------------------------------------------------

    def transaction(self) -> Transaction:
        if self._stop_run is not None:
            raise misuse("consumer.run(exactly_once=producer) is active and begins this producer's transactions")
        return Transaction(self)

    async def _ready(self) -> Identity:
        if self._closing:
            raise ClientClosed("the producer is closed")
        self._cluster.check_open()
        return await self._driver.ready(self._cluster.settings.request_timeout_ms / 1000)

    async def _begin(self, transaction: Transaction) -> None:
        self._check_idle()
        self._transaction = transaction
        try:
            identity = await self._ready()
            if self._closing:
                raise ClientClosed("the producer is closed")
        except BaseException:
            self._transaction = None
            transaction._not_begun()
            raise
        self._sequencer.begin(identity)
        self._has_written_before_discard = False
        self._sender.on_failure = self._on_send_failure
        self._failed_topic = None

    def _on_send_failure(self, error: Exception, topic: str) -> None:
        assert self._transaction is not None
        if self._transaction._error is None:
            self._failed_topic = topic
        self._transaction._fail(error)

    def _check_idle(self) -> None:
        if self._transaction is not None and self._transaction._phase != "ended":
            raise misuse(ALREADY_OPEN)

    @property
    def _has_written(self) -> bool:
        """Whether a batch of the latest transaction may have reached a broker."""
        return self._has_written_before_discard or self._sequencer.has_numbered

    @property
    def _written_count(self) -> int:
        """The number of records in the open transaction, once it is flushed."""
        return self._sequencer.numbered_records

    async def _flush_transaction(self) -> None:
        await self._writer.flush()

    def _discard_records(self, error: FlyqError) -> None:
        """Fail the undelivered records with `error`, and continue with a new writer."""
        writer = self._writer
        self._has_written_before_discard = self._has_written
        writer._sender.on_failure = None
        self._new_writer()
        self._sender.load_check_interval = writer._sender.load_check_interval
        writer._discard(error)

    def _add_consumer(self, source: OffsetSource) -> bool:
        """Register a consumer to be rewound after every abort. Return whether it has already missed an abort."""
        missed = source not in self._consumers and source.started_at <= self._aborted_at
        self._consumers.add(source)
        return missed

    def _release(self, *, aborted: bool) -> None:
        # Rewind the consumers of earlier transactions too, because a block can fail before it calls `add_offsets`.
        if aborted and self._stop_run is None:
            self._aborted_at = self._loop.time()
            for source in list(self._consumers):
                source.rewind()

    def _open_transaction(self) -> Transaction:
        """Return the transaction that a send joins."""
        transaction = self._transaction
        if self._closing:
            raise ClientClosed("the producer is closed")
        for enclosing in enclosing_transactions.get():
            # The aborted block's input is read again, so its record would be a duplicate in a later transaction.
            is_over = enclosing is not transaction or enclosing._abort_requested
            if is_over and enclosing._owner is self and enclosing._outcome == "aborted":
                raise TransactionAborted("the caller belongs to a transaction that was aborted, so it cannot send")
        if transaction is None or transaction._phase != "open" or self._stop_run is not None:
            error = self._refuse_send()
            if transaction in enclosing_transactions.get() and asyncio._get_running_loop() is self._loop:
                assert transaction is not None
                transaction._fail(error)  # a task of the block is too late, so the commit would lack its record
            raise error
        if transaction._error is not None:
            raise transaction._abort_error()
        return transaction

    def _refuse_send(self) -> UsageError:
        """Return the error for a send outside a transaction, and stop a run that would commit without the record.

        The caller may never report the error. Any thread may call this.
        """
        stop = stop_current_run.get() or self._on_stray_send
        if stop is not None:
            stop(misuse(f"the run was stopped because a record was not sent: {NO_TRANSACTION}"))
        return misuse(NO_TRANSACTION)

    # -- sending ------------------------------------------------------------------------------------------

    def send_nowait(
        self,
        topic: str,
        value: Any = None,
        *,
        key: Any = None,
        headers: HeadersLike | None = None,
        partition: int | None = None,
        timestamp: int | datetime | None = None,
    ) -> Delivery:
        attempt = current_attempt.get()
        if attempt is not None and attempt.holder is self._holder:
            return self._holder.hold(attempt, topic, value, key, headers, partition, timestamp, self._serializer)
        transaction = self._open_transaction()
        try:
            if self._serializer is not None:
                key, value = self._serializer.key(key), self._serializer.value(value)
            return self._writer.send_nowait(
                topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp
            )
        except BufferFull:
            raise
        except Exception as error:
            if asyncio._get_running_loop() is self._loop:
                transaction._fail(error)
            raise

    # These three are not `async def`, so that they can notice a call whose coroutine is never awaited.

    @_marked_as_coroutine_function
    def send(
        self,
        topic: str,
        value: Any = None,
        *,
        key: Any = None,
        headers: HeadersLike | None = None,
        partition: int | None = None,
        timestamp: int | datetime | None = None,
    ) -> Coroutine[Any, Any, Delivery]:
        attempt = current_attempt.get()
        if attempt is None or attempt.holder is not self._holder:
            return self._send_one(self._expect(), False, topic, value, key, headers, partition, timestamp)
        attempt.unstarted.append(None)
        return self._hold_one(attempt, topic, value, key, headers, partition, timestamp)

    @_marked_as_coroutine_function
    def send_and_wait(
        self,
        topic: str,
        value: Any = None,
        *,
        key: Any = None,
        headers: HeadersLike | None = None,
        partition: int | None = None,
        timestamp: int | datetime | None = None,
    ) -> Coroutine[Any, Any, RecordMetadata]:
        if (attempt := self._attempt()) is None:
            return self._send_one(self._expect(), True, topic, value, key, headers, partition, timestamp)

        async def hold() -> RecordMetadata:
            return (await self._hold_one(attempt, topic, value, key, headers, partition, timestamp)).result()

        attempt.unstarted.append(None)
        return hold()

    @_marked_as_coroutine_function
    def send_many(
        self, topic: str, records: Sequence[Any], *, partition: int | None = None
    ) -> Coroutine[Any, Any, SendResults]:
        if (attempt := self._attempt()) is None:
            return self._send_all_records(self._expect(), topic, records, partition)

        async def hold() -> SendResults:
            attempt.unstarted.pop()
            results = self._hold_many(attempt, topic, records, partition)
            await self._check_held(attempt)
            return results

        attempt.unstarted.append(None)
        return hold()

    def _expect(self) -> list[None]:
        """Add a send to those that the caller's block must await. Return the list from which to remove it then."""
        transaction = self._transaction
        unstarted = transaction._unstarted if transaction and transaction in enclosing_transactions.get() else []
        unstarted.append(None)
        return unstarted

    async def _send_one(
        self,
        unstarted: list[None],
        wait: bool,
        topic: str,
        value: Any,
        key: Any,
        headers: HeadersLike | None,
        partition: int | None,
        timestamp: int | datetime | None,
    ) -> Any:
        unstarted.pop()
        send = self._writer.send_and_wait if wait else self._writer.send
        transaction = self._open_transaction()
        transaction._calls += 1
        try:
            if self._serializer is not None:
                key, value = self._serializer.key(key), self._serializer.value(value)
            return await send(topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp)
        except BaseException as error:
            transaction._send_failed(error)
            raise
        finally:
            transaction._call_ended()

    async def _send_all_records(
        self, unstarted: list[None], topic: str, records: Sequence[Any], partition: int | None
    ) -> SendResults:
        unstarted.pop()
        transaction = self._open_transaction()
        transaction._calls += 1
        try:
            if self._serializer is not None:
                records = self._serializer.serialize_many(records)
            results = await self._writer.send_many(topic, records, partition=partition)
            if (failure := results.first_error) is not None:
                transaction._fail(failure)
        except BaseException as error:
            transaction._send_failed(error)
            raise
        finally:
            transaction._call_ended()
        return results

    def _send_or_defer(
        self, topic: str, value: Any, key: Any, encoded: bytes, size: int, partition: int | None, timestamp: int
    ) -> Delivery:
        if self._transaction is not None and self._transaction._error is not None:
            raise self._transaction._abort_error()  # `flyq.sync` queued the record before the transaction failed
        transaction = self._open_transaction()
        try:
            return self._writer._send_or_defer(topic, value, key, encoded, size, partition, timestamp)
        except BufferFull:
            raise
        except Exception as error:
            transaction._fail(error)
            raise

    # -- exactly-once runs --------------------------------------------------------------------------------

    def _attempt(self) -> Attempt | None:
        """Return the caller's handler attempt, if it belongs to a run with this producer."""
        attempt = current_attempt.get()
        return attempt if attempt is not None and attempt.holder is self._holder else None

    async def _hold_one(
        self,
        attempt: Attempt,
        topic: str,
        value: Any,
        key: Any,
        headers: HeadersLike | None,
        partition: int | None,
        timestamp: int | datetime | None,
    ) -> Delivery:
        attempt.unstarted.pop()
        delivery = self._holder.hold(attempt, topic, value, key, headers, partition, timestamp, self._serializer)
        if attempt.unchecked:
            await self._check_held(attempt)
        return delivery

    def _hold_many(self, attempt: Attempt, topic: str, records: Sequence[Any], partition: int | None) -> SendResults:
        try:
            check_records(records)
            records = list(records) if self._serializer is None else self._serializer.serialize_many(records)
            deliveries = [
                self._holder.hold(attempt, topic, m.value, m.key, m.headers, partition, m.timestamp)
                for m in map(as_message, records)
            ]
        except FlyqError as error:
            attempt.error = attempt.error or error
            raise
        count = len(deliveries)
        parts: list[Part] = [(range(count), [Span(deliveries[0]._batch, 0, count)])] if count else []
        return SendResults(count, parts)

    async def _check_held(self, attempt: Attempt) -> None:
        try:
            await self._holder.check(attempt)
        except FlyqError as error:
            attempt.error = attempt.error or error
            raise

    async def _write(self, sends: Sequence[Send]) -> None:
        """Add the records that handlers have sent to the open transaction."""
        writer = self._writer
        for start in range(0, len(sends), _RECORDS_PER_STEP):
            appender = writer._appender
            for send in sends[start : start + _RECORDS_PER_STEP]:
                if appender is None or appender.send(*send) is None:
                    try:
                        await _write_one(writer, *send)
                    except Exception as error:
                        self._on_send_failure(error, send[0])
                        raise
                    appender = writer._appender  # a failure may have closed the writer
            if start + _RECORDS_PER_STEP < len(sends):
                await asyncio.sleep(0)

    # -- buffer space, flush, close -----------------------------------------------------------------------

    async def room(self, size: int = 1) -> None:
        while True:
            try:
                return await self._writer.room(size)
            except ClientClosed:
                if self._closing:  # otherwise an abort has replaced the writer
                    raise

    async def flush(self, timeout_ms: int | timedelta | None = None) -> None:
        await self._writer.flush(timeout_ms)

    @checked
    async def aclose(self, timeout_ms: int | timedelta | None = None) -> None:
        if self._has_ended:
            return
        self._cluster.check_loop()
        if self._close_task is None:
            limit = self._cluster.settings.close_timeout_ms if timeout_ms is None else to_ms(timeout_ms)
            self._close_task = self._cluster.spawn(self._close(limit), "flyq-close-producer")
        await asyncio.wait([self._close_task])

    async def _close(self, limit: int) -> None:
        """Let an exactly-once run commit, abort any other open transaction, and wait for the brokers to confirm."""
        deadline = self._loop.time() + limit / 1000
        closed = ClientClosed("the producer is closed")
        try:
            if self._stop_run is not None:
                await self._stop_run(deadline)
            self._closing = True
            if self._transaction is not None:
                self._transaction._abort(closed)
            await self._driver.wait(max(0.0, deadline - self._loop.time()))
        finally:
            self._closing = True
            self._driver.stop()
            self._writer._discard(closed)

    @property
    def is_closed(self) -> bool:
        return self._close_task is not None

    @property
    def buffered_bytes(self) -> int:
        return self._writer.buffered_bytes


async def _write_one(
    writer: Producer[Any, Any],
    topic: str,
    value: bytes | None,
    key: bytes | None,
    headers: HeadersLike | None,
    partition: int | None,
    timestamp: int | None,
) -> None:
    if topic not in writer._topics:  # buffering every record until the lookup ends would be slower
        await writer._queues(topic)
        await asyncio.sleep(0)  # the topic enters `_topics` only after the lookup's callers have resumed
    try:
        writer.send_nowait(topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp)
    except (BufferFull, RecordTooLarge, UsageError):  # wait for space or for new metadata
        await writer.send(topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp)
