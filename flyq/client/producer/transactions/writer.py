"""Writes the records of a producer with a transactional id.

An ordinary `Writer` sends the records. A commit flushes that writer, and an abort replaces it with a new one, so that a
batch of one transaction is never sent in the next transaction.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

from flyq.client.closing import Run, start_closing, wait_until_closed
from flyq.client.cluster.cluster import Cluster
from flyq.client.producer.appender import Appender
from flyq.client.producer.application_errors import APPLICATION_ERRORS
from flyq.client.producer.batch import Delivery
from flyq.client.producer.checked_record import CheckedRecord, fields_of
from flyq.client.producer.failures.failed_records import FailedRecords
from flyq.client.producer.failures.misuse import ALREADY_OPEN, NO_TRANSACTION, misuse, stop_current_run
from flyq.client.producer.final_flush import FinalFlush
from flyq.client.producer.queues import Span
from flyq.client.producer.results import Part, SendResults
from flyq.client.producer.sequences import Identity, TransactionSequencer
from flyq.client.producer.transactions import sends as transaction_sends
from flyq.client.producer.transactions.attempt import AttemptOutput, Send, current_output
from flyq.client.producer.transactions.driver import TransactionDriver
from flyq.client.producer.transactions.send_buffer import SendBuffer
from flyq.client.producer.transactions.sends import append_at_once
from flyq.client.producer.transactions.transaction import OffsetSource, Transaction, enclosing_transactions
from flyq.client.producer.unrouted import Unrouted
from flyq.client.producer.writer import Writer
from flyq.client.records import RecordMetadata
from flyq.client.serialization import Prepare, Record, RecordSerializer
from flyq.client.settings import ProducerSettings
from flyq.host.clock import SystemClock
from flyq.model.errors import BufferFull, ClientClosed, FlyqError, TransactionAborted, UsageError

_wall_ms = SystemClock().wall_ms
_RECORDS_PER_STEP = 5_000
"""How many records of an exactly-once run are passed to the writer before yielding to the event loop."""


class TransactionalWriter:
    """Adds records to the open transaction, or buffers them in the handler's `AttemptOutput` in an exactly-once run."""

    def __init__(self, cluster: Cluster, settings: ProducerSettings, serializer: RecordSerializer | None) -> None:
        assert settings.transactional_id is not None
        self.settings = settings
        self.cluster = cluster
        self._loop = asyncio.get_running_loop()
        self._serializer = serializer
        self.driver = TransactionDriver(cluster, settings.transactional_id, settings.transaction_timeout_ms)
        self._closing = False
        self._close_task: asyncio.Task[None] | None = None
        self.latest_transaction: Transaction | None = None
        self.failed_topic: str | None = None
        """The topic of the record that failed the latest transaction, if known."""
        self._has_written_before_discard = False
        self._consumers: weakref.WeakSet[OffsetSource] = weakref.WeakSet()
        self._aborted_at = float("-inf")
        self.run: Run | None = None
        """Set while `consumer.run` owns this producer."""
        self.on_stray_send: Callable[[FlyqError], None] | None = None
        """Tells that run of a send that belongs to none of its handlers. Thread-safe."""
        self.failures = FailedRecords()  # a transaction raises its own failures
        self._new_writer()
        self.final_flush = FinalFlush(cluster, settings, self.failures, self.accumulator)
        self.buffer = SendBuffer(cluster, settings, self.accumulator.check, serializer)

    def _new_writer(self) -> None:
        self._sequencer = TransactionSequencer()
        self._writer = Writer(self.cluster, self.settings, self._sequencer, self._serializer)
        self.accumulator, self.sender = self._writer.accumulator, self._writer.sender

    async def start(self) -> None:
        """Fence earlier producers with this id. A failure closes the writer."""
        try:
            await self._ready()
        except BaseException:
            await self.aclose(0)
            raise

    # -- transactions -------------------------------------------------------------------------------------

    def transaction(self) -> Transaction:
        if self.run is not None:
            raise misuse("consumer.run(exactly_once=producer) is active and begins this producer's transactions")
        return Transaction(self)

    async def _ready(self) -> Identity:
        if self._closing:
            raise ClientClosed("the producer is closed")
        self.cluster.check_open()
        return await self.driver.ready(self.cluster.settings.request_timeout_ms / 1000)

    async def begin(self, transaction: Transaction) -> None:
        self.check_idle()
        self.latest_transaction = transaction
        try:
            identity = await self._ready()
            if self._closing:
                raise ClientClosed("the producer is closed")
        except BaseException:
            self.latest_transaction = None
            transaction._not_begun()
            raise
        self._sequencer.begin(identity)
        self._has_written_before_discard = False
        self.sender.on_failure = self._on_send_failure
        self.failed_topic = None

    def _on_send_failure(self, error: Exception, topic: str) -> None:
        assert self.latest_transaction is not None
        if self.latest_transaction._error is None:
            self.failed_topic = topic
        self.latest_transaction._fail(error)

    def check_idle(self) -> None:
        if self.latest_transaction is not None and self.latest_transaction._phase != "ended":
            raise misuse(ALREADY_OPEN)

    @property
    def has_written(self) -> bool:
        """Whether a batch of the latest transaction may have reached a broker."""
        return self._has_written_before_discard or self._sequencer.has_numbered

    @property
    def written_count(self) -> int:
        """The number of records in the open transaction, once it is flushed."""
        return self._sequencer.numbered_records

    async def flush_transaction(self) -> None:
        await self._writer.flush()

    def discard_records(self, error: FlyqError) -> None:
        """Fail the undelivered records with `error`, and continue with a new writer."""
        writer = self._writer
        self._has_written_before_discard = self.has_written
        writer.sender.on_failure = None
        self._new_writer()
        self.sender.load_check_interval = writer.sender.load_check_interval
        writer.discard(error)

    def add_consumer(self, source: OffsetSource) -> bool:
        """Register a consumer to be rewound after every abort. Return whether it has already missed an abort."""
        missed = source not in self._consumers and source.started_at <= self._aborted_at
        self._consumers.add(source)
        return missed

    def release(self, *, aborted: bool) -> None:
        # Rewind the consumers of earlier transactions too, because a block can fail before it calls `add_offsets`.
        if aborted and self.run is None:
            self._aborted_at = self._loop.time()
            for source in list(self._consumers):
                source.rewind()

    @property
    def appender(self) -> Appender | None:
        """The current writer's fast path. It may be used only while `accepts_sends`, and an abort replaces it."""
        return self._writer.appender

    @property
    def unrouted(self) -> Unrouted:
        return self._writer.unrouted

    accepts_sends = transaction_sends.accepts_sends

    def _open_transaction(self) -> Transaction:
        """Return the transaction that a send joins."""
        transaction = self.latest_transaction
        if self._closing:
            raise ClientClosed("the producer is closed")
        for enclosing in enclosing_transactions.get():
            # The aborted block's input is read again, so its record would be a duplicate in a later transaction.
            is_over = enclosing is not transaction or enclosing._abort_requested
            if is_over and enclosing._owner is self and enclosing._outcome == "aborted":
                raise TransactionAborted("the caller belongs to a transaction that was aborted, so it cannot send")
        if transaction is None or transaction._phase != "open" or self.run is not None:
            error = self.refuse_send()
            if transaction in enclosing_transactions.get() and asyncio._get_running_loop() is self._loop:
                assert transaction is not None
                transaction._fail(error)  # a task of the block is too late, so the commit would lack its record
            raise error
        if transaction._error is not None:
            raise transaction._abort_error()
        return transaction

    def refuse_send(self) -> UsageError:
        """Return the error for a send outside a transaction, and stop a run that would commit without the record.

        The caller may never report the error. Any thread may call this.
        """
        stop = stop_current_run.get() or self.on_stray_send
        if stop is not None:
            stop(misuse(f"the run was stopped because a record was not sent: {NO_TRANSACTION}"))
        return misuse(NO_TRANSACTION)

    # -- sending ------------------------------------------------------------------------------------------

    def send_nowait(self, record: Record) -> Delivery:
        attempt = current_output.get()
        if attempt is not None and attempt.buffer is self.buffer:
            return self.buffer.add(attempt, record, self._serializer)
        transaction = self._open_transaction()
        try:
            return self._writer.send_nowait(record if self._serializer is None else self._serializer.serialize(record))
        except BufferFull:
            raise
        except APPLICATION_ERRORS as error:
            if asyncio._get_running_loop() is self._loop:
                transaction._fail(error)
            raise

    # These three are not `async def`, so that they can notice a call whose coroutine is never awaited.

    send = transaction_sends.start_send

    def send_and_wait(self, record: Record) -> Coroutine[Any, Any, RecordMetadata]:
        if (attempt := self.attempt()) is None:
            return self._send_one(transaction_sends.expect_send(self), True, record)

        async def add() -> RecordMetadata:
            return (await self._buffer_one(attempt, record)).result()

        attempt.unstarted.append(None)
        return add()

    def send_many(
        self, topic: str, records: Sequence[Any], partition: int | None, prepare: Prepare
    ) -> Coroutine[Any, Any, SendResults]:
        if (attempt := self.attempt()) is None:
            return self._send_all_records(transaction_sends.expect_send(self), topic, records, partition, prepare)

        async def add() -> SendResults:
            attempt.unstarted.pop()
            results = self.buffer_many(attempt, topic, records, partition, prepare)
            await self._check_buffered(attempt)
            return results

        attempt.unstarted.append(None)
        return add()

    async def _send_one(self, unstarted: list[None], wait: bool, record: Record) -> Any:
        unstarted.pop()
        if not wait and self._serializer is None and (delivery := append_at_once(self, record)) is not None:
            return delivery
        writer = self._writer
        transaction = self._open_transaction()
        transaction._calls += 1
        try:
            if self._serializer is not None:
                record = self._serializer.serialize(record)
            if wait:
                return await writer.send_and_wait(record)
            if self._serializer is not None and (delivery := append_at_once(self, record)) is not None:
                return delivery
            return await writer.send(record)
        except BaseException as error:
            transaction._send_failed(error)
            raise
        finally:
            transaction._call_ended()

    async def _send_all_records(
        self, unstarted: list[None], topic: str, records: Sequence[Any], partition: int | None, prepare: Prepare
    ) -> SendResults:
        unstarted.pop()
        transaction = self._open_transaction()
        transaction._calls += 1
        try:
            results = await self._writer.send_many(topic, records, partition, prepare)
            if (failure := results.first_error) is not None:
                transaction._fail(failure)
        except BaseException as error:
            transaction._send_failed(error)
            raise
        finally:
            transaction._call_ended()
        return results

    def send_or_defer(self, record: CheckedRecord) -> Delivery:
        if self.latest_transaction is not None and self.latest_transaction._error is not None:
            raise self.latest_transaction._abort_error()  # `flyq.sync` queued the record before the transaction failed
        transaction = self._open_transaction()
        try:
            return self._writer.send_or_defer(record)
        except BufferFull:
            raise
        except APPLICATION_ERRORS as error:
            transaction._fail(error)
            raise

    # -- exactly-once runs --------------------------------------------------------------------------------

    attempt = transaction_sends.current_attempt

    async def _buffer_one(self, attempt: AttemptOutput, record: Record) -> Delivery:
        attempt.unstarted.pop()
        delivery = self.buffer.add(attempt, record, self._serializer)
        if attempt.unchecked:
            await self._check_buffered(attempt)
        return delivery

    def buffer_many(
        self, attempt: AttemptOutput, topic: str, records: Sequence[Any], partition: int | None, prepare: Prepare
    ) -> SendResults:
        try:
            deliveries = [self.buffer.add(attempt, fields_of(topic, item, partition)) for item in prepare(records)]
        except FlyqError as error:
            attempt.error = attempt.error or error
            raise
        count = len(deliveries)
        parts: list[Part] = [(range(count), [Span(deliveries[0]._batch, 0, count)])] if count else []
        return SendResults(count, parts)

    async def _check_buffered(self, attempt: AttemptOutput) -> None:
        try:
            await self.buffer.check(attempt)
        except FlyqError as error:
            attempt.error = attempt.error or error
            raise

    async def write(self, sends: list[Send]) -> None:
        """Add the records that handlers have sent to the open transaction."""
        writer = self._writer
        for start in range(0, len(sends), _RECORDS_PER_STEP):
            at, stop = start, min(start + _RECORDS_PER_STEP, len(sends))
            while True:
                if writer.appender is not None:  # read each time, because a failure may have closed the writer
                    at = writer.appender.append_checked(sends, at, stop, _wall_ms())
                if at == stop:
                    break
                try:
                    await writer.send_buffered(sends[at])
                except Exception as error:
                    self._on_send_failure(error, sends[at].topic)
                    raise
                at += 1
            if stop < len(sends):
                await asyncio.sleep(0)

    # -- buffer space, flush, close -----------------------------------------------------------------------

    async def room(self, size: int = 1) -> None:
        while True:
            try:
                return await self._writer.room(size)
            except ClientClosed:
                if self._closing:  # otherwise an abort has replaced the writer
                    raise

    async def flush(self, timeout_ms: int | None = None) -> None:
        await self._writer.flush(timeout_ms)

    def explain_pending(self, message: str, delivery: Delivery | None = None) -> str:
        return self._writer.explain_pending(message, delivery)

    async def aclose(self, timeout_ms: int | None = None) -> None:
        if self.has_ended:
            return
        self.cluster.check_loop()
        if self._close_task is None:
            limit = self.cluster.settings.close_timeout_ms if timeout_ms is None else timeout_ms
            self._close_task = self.cluster.own(start_closing(self._close(limit), "flyq-close-producer"))
        await wait_until_closed(self._close_task, [self.run], cluster=self.cluster)

    async def _close(self, limit: int) -> None:
        """Let an exactly-once run commit, abort any other open transaction, and wait for the brokers to confirm."""
        deadline = self._loop.time() + limit / 1000
        closed = ClientClosed("the producer is closed")
        try:
            if self.run is not None:
                await self.run.stop(deadline)
            self._closing = True
            if self.latest_transaction is not None:
                self.latest_transaction._abort(closed)
            await self.driver.wait(max(0.0, deadline - self._loop.time()))
        finally:
            self._closing = True
            self.driver.stop()
            self._writer.discard(closed)

    @property
    def has_ended(self) -> bool:
        return self._close_task is not None and self._close_task.done()

    @property
    def is_closed(self) -> bool:
        return self._close_task is not None

    @property
    def buffered_bytes(self) -> int:
        return self._writer.buffered_bytes
