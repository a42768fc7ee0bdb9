"""The producer API. Records are batched by an `Accumulator` and sent to partition leaders by a `Sender`.

Sending and response handling run in callbacks: there is no task per record, batch or request.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from types import TracebackType
from typing import Any

from flyq.client.cluster.cluster import Cluster
from flyq.client.event_loop import CooperativeYield, LoopOwner, check_loop
from flyq.client.partitioner import PARTITIONERS
from flyq.client.producer import bulk
from flyq.client.producer.accumulator import Accumulator, check_timestamp
from flyq.client.producer.batch import EMPTY_SIZE, Batch, Delivery
from flyq.client.producer.queues import Span, TopicQueues
from flyq.client.producer.results import Part, SendResults
from flyq.client.producer.sender import Sender
from flyq.client.producer.sequences import Sequencer
from flyq.client.producer.unrouted import Unrouted
from flyq.client.records import RecordMetadata
from flyq.client.settings import ProducerSettings
from flyq.host.clock import Clock, SystemClock
from flyq.model.errors import (
    BufferFull,
    ClientClosed,
    DeliveryTimeout,
    FlyqError,
    InvalidRecord,
    RecordTooLarge,
    UsageError,
)
from flyq.records.builder import record_size
from flyq.records.compression import codec_number
from flyq.records.message import Headers, Message

_BULK_CHUNK = 10_000
"""Records that `send_many` appends before it looks at the buffer again."""

_YIELD_INTERVAL = 0.001
"""Seconds after which `send` lets the loop run once, even if there is room."""

_REFUSALS = (RecordTooLarge, UsageError)
"""Errors that newer topic metadata may resolve: a raised size limit, or an added partition."""


class Producer:
    """Writes records to topics. Create one with `client.producer()` and use it as a context manager.

    A producer may be shared by concurrent callers. Records of a partition are written in call order.
    """

    def __init__(self, cluster: Cluster, settings: ProducerSettings, *, clock: Clock | None = None) -> None:
        self.settings = settings
        self._cluster = cluster
        self._wall_ms = (clock or SystemClock()).wall_ms
        self._machine = Accumulator(
            batch_size=min(settings.batch_size, settings.max_request_bytes),
            linger=None if settings.adaptive_batching else settings.linger_ms / 1000,
            buffer_memory=settings.buffer_memory,
            max_request_bytes=settings.max_record_bytes,
            delivery_timeout=settings.delivery_timeout_ms / 1000,
            backoff=cluster.backoff,
            codec=codec_number(settings.compression),
            sequencer=Sequencer() if settings.idempotent else None,
        )
        if settings.partitioner:
            PARTITIONERS.get(settings.partitioner)
        self._sender = Sender(cluster, self._machine, settings, self._finished)
        self._loop = asyncio.get_running_loop()
        self._owner = LoopOwner()
        self._time = self._loop.time
        self._topics = self._sender.topics.open
        self._unrouted = Unrouted(
            cluster, self._machine, self._sender, settings.delivery_timeout_ms / 1000, self._finished
        )
        self._waiting: deque[tuple[int, asyncio.Future[None]]] = deque()
        self._closing = False
        self._end: asyncio.Task[None] | None = None
        self._yield = CooperativeYield()
        self._yield_at = 0.0

    async def __aenter__(self) -> Producer:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.aclose()

    # -- one record ---------------------------------------------------------------------------------------

    def send_nowait(
        self,
        topic: str,
        value: bytes | None = None,
        *,
        key: bytes | None = None,
        headers: Headers | None = None,
        partition: int | None = None,
        timestamp: int | None = None,
    ) -> Delivery:
        """Enqueue a record without waiting for buffer space.

        Args:
            topic: The topic name.
            value: The value, or None for a tombstone.
            key: The key, from which the partitioner chooses the partition.
            headers: `(name, value)` pairs. The list may be reused once the call returns.
            partition: A partition number that overrides the partitioner.
            timestamp: Milliseconds since the Unix epoch. The default is the current time.

        Returns:
            The record's `Delivery`, which reports any later failure.

        Raises:
            BufferFull: The buffer has no space for the record.
            FlyqError: See `send`.
        """
        if not self._owner.verified and not self._closing:
            self._owner.check()
        timestamp = self._wall_ms() if timestamp is None else check_timestamp(timestamp)
        queues = self._topics.get(topic)
        if queues is None:
            return self._hold(topic, Message(value, key, headers, timestamp), partition)
        machine = self._machine
        if key is None and partition is None and headers is None:
            quick = machine.append_value(queues, value, timestamp)
            if quick is not None:
                return Delivery(quick, len(quick.values) - 1)
        try:
            batch = machine.append(queues, key, value, headers, timestamp, partition, self._time())
        except _REFUSALS:
            self._sender.topics.recheck(topic)
            raise
        if machine.wake_at < self._sender.due:
            self._sender.arm(machine.wake_at)
        return Delivery(batch, len(batch.values) - 1)

    def _hold(self, topic: str, message: Message, partition: int | None) -> Delivery:
        """Take a record whose topic must be looked up first."""
        if self._closing:
            raise ClientClosed("the producer is closed")
        queues = self._sender.topics.cached(topic)
        if queues is not None:  # an idle producer raises the same errors as a busy one
            try:
                self._machine.check(queues, message.key, message.value, message.headers)
                if partition is not None:
                    self._machine.queue(queues, partition)
            except _REFUSALS:
                self._sender.topics.recheck(topic)
                raise
        return self._unrouted.add(topic, message, partition)

    def _send_or_defer(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        headers: Headers | None,
        partition: int | None,
        timestamp: int,
    ) -> Delivery:
        """`send_nowait` for `flyq.sync`: a record that cached metadata refuses is tried again after a refresh."""
        try:
            return self.send_nowait(topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp)
        except _REFUSALS:
            return self._unrouted.add(topic, Message(value, key, headers, timestamp), partition)

    async def _recheck(self, topic: str) -> None:
        """Wait for recent metadata before a record is refused."""
        check_loop(self._loop)
        if self._sender.topics.cached(topic) is not None:
            self._sender.topics.recheck(topic)
            await self._sender.topics.wait_for_recheck(topic, self.settings.delivery_timeout_ms / 1000)

    async def send(
        self,
        topic: str,
        value: bytes | None = None,
        *,
        key: bytes | None = None,
        headers: Headers | None = None,
        partition: int | None = None,
        timestamp: int | None = None,
    ) -> Delivery:
        """Enqueue a record. If the buffer is full, callers wait in FIFO order. A cancelled call enqueues nothing.

        Args:
            topic: The topic name.
            value: The value, or None for a tombstone.
            key: The key, from which the partitioner chooses the partition.
            headers: `(name, value)` pairs. The list may be reused once the call returns.
            partition: A partition number that overrides the partitioner.
            timestamp: Milliseconds since the Unix epoch. The default is the current time.

        Returns:
            The record's `Delivery`. It reports later failures, including those found once topic metadata arrives.

        Raises:
            InvalidRecord: The key, value, headers or timestamp is invalid.
            RecordTooLarge: The record exceeds a limit of the topic or the producer.
            UsageError: The partition does not exist.
            ClientClosed: The producer is closed.
        """
        if self._yield.deferred:
            await self._yield.deliver_cancellation()
        if self._waiting:
            await self.room(record_size(key, value, headers) + EMPTY_SIZE)
        rechecked = False
        while True:
            try:
                delivery = self.send_nowait(
                    topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp
                )
                break
            except BufferFull:
                await self.room(record_size(key, value, headers) + EMPTY_SIZE)
            except _REFUSALS:
                if rechecked:
                    raise
                rechecked = True
                await self._recheck(topic)
        yield_at = self._yield_at
        if yield_at <= self._time():  # a send loop must not starve the sender and other tasks
            await self._yield.take()
            if self._yield_at == yield_at:  # concurrent send loops share one interval
                self._yield_at = self._time() + _YIELD_INTERVAL
        return delivery

    async def send_and_wait(
        self,
        topic: str,
        value: bytes | None = None,
        *,
        key: bytes | None = None,
        headers: Headers | None = None,
        partition: int | None = None,
        timestamp: int | None = None,
    ) -> RecordMetadata:
        """Send a record and wait for its acknowledgement. A cancelled call may still deliver the record.

        Args:
            topic: The topic name.
            value: The value, or None for a tombstone.
            key: The key, from which the partitioner chooses the partition.
            headers: `(name, value)` pairs. The list may be reused once the call returns.
            partition: A partition number that overrides the partitioner.
            timestamp: Milliseconds since the Unix epoch. The default is the current time.

        Returns:
            The record's partition, offset and timestamp.

        Raises:
            DeliveryTimeout: No acknowledgement arrived within `delivery_timeout_ms`.
            DeliveryUnknown: The record may have been written and cannot be retried safely.
            FlyqError: The broker rejected the record, or `send` failed.
        """
        if self._waiting:
            await self.room(record_size(key, value, headers) + EMPTY_SIZE)
        rechecked = False
        while True:
            try:
                delivery = self.send_nowait(
                    topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp
                )
                break
            except BufferFull:
                await self.room(record_size(key, value, headers) + EMPTY_SIZE)
            except _REFUSALS:
                if rechecked:
                    raise
                rechecked = True
                await self._recheck(topic)
        self._expedite(delivery._batch)
        return await delivery

    def _expedite(self, batch: Batch) -> None:
        self._machine.expedite(batch, self._time())
        self._sender.pump_if_due()

    # -- many records -------------------------------------------------------------------------------------

    async def send_many(
        self,
        topic: str,
        records: Sequence[bytes | tuple[bytes | None, bytes | None] | Message | None],
        *,
        partition: int | None = None,
    ) -> SendResults:
        """Send records without lingering and wait for all results. A cancelled call may still deliver some of them.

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
        """
        if not isinstance(records, (list, tuple)):
            records = list(records)
        if self._closing:
            raise ClientClosed("the producer is closed")
        check_loop(self._loop)
        queues = self._topics.get(topic) or await self._queues(topic)
        queues.users += 1
        try:
            return await self._send_all(queues, records, partition)
        finally:
            queues.users -= 1

    async def _send_all(self, queues: TopicQueues, records: Sequence[Any], partition: int | None) -> SendResults:
        if partition is not None and not 0 <= partition < queues.count:
            await self._recheck(queues.name)
            self._machine.queue(queues, partition)
        parts: list[Part] = []
        for start in range(0, len(records), _BULK_CHUNK):
            chunk = records if len(records) <= _BULK_CHUNK else records[start : start + _BULK_CHUNK]
            await self._add_chunk(queues, chunk, range(start, start + len(chunk)), partition, parts)
            if start + len(chunk) < len(records):
                self._sender.pump_if_due()  # what is full goes out while the rest is taken in
                await asyncio.sleep(0)
        now = self._time()
        batches = {span.batch: None for _, spans in parts if isinstance(spans, list) for span in spans}
        for batch in batches:
            batch.ready_at = min(batch.ready_at, now)
        self._machine.wake_at = min(self._machine.wake_at, now)
        self._sender.pump_if_due()
        await wait_all(batches)
        return SendResults(len(records), parts)

    async def _add_chunk(
        self,
        queues: TopicQueues,
        chunk: Sequence[Any],
        where: range,
        partition: int | None,
        parts: list[Part],
    ) -> None:
        """Append some records; `parts` gets (their places in the list, their spans or error)."""
        machine = self._machine
        columns = bulk.as_columns(chunk)
        if columns is None or not bulk.all_fit(columns, queues.record_limit):
            await self._add_each(queues, chunk, where, partition, parts)
            return
        room = bulk.bulk_room(columns, queues)
        if room > machine.buffer_memory // 2 and len(chunk) > 1:
            half = len(chunk) // 2
            await self._add_chunk(queues, chunk[:half], where[:half], partition, parts)
            await self._add_chunk(queues, chunk[half:], where[half:], partition, parts)
            return
        if self._waiting or self._closing or not machine.has_room(room):
            try:
                await self.room(min(room, machine.buffer_memory))
            except ClientClosed as error:
                parts.append((where, error))
                return
        if partition is not None and partition >= queues.count:  # recreated during the call: each record fails
            await self._add_each(queues, chunk, where, partition, parts)
            return
        timestamp, now = self._wall_ms(), self._time()
        groups = bulk.spread(queues, columns, partition)
        if groups is None:
            parts.append((where, bulk.extend_sticky(machine, queues, columns, timestamp, now)))
        else:
            for number, indices in groups.items():
                some, places = columns, where
                if indices is not None:
                    some = bulk.pick(columns, indices)
                    places = [where.start + i for i in indices]  # type: ignore[assignment]
                spans = bulk.extend(machine, queues.queues[number], some, timestamp, now)
                parts.append((places, spans))
                if partition is not None:
                    for span in spans:
                        span.batch.explicit.append((span.start, span.length))
        if machine.wake_at < self._sender.due:
            self._sender.arm(machine.wake_at)

    async def _add_each(
        self,
        queues: TopicQueues,
        chunk: Sequence[Any],
        where: range,
        partition: int | None,
        parts: list[Part],
    ) -> None:
        """Records that need looking at: headers, a timestamp, or something wrong with one. Neighbours that come to lie
        side by side in a batch make one span."""
        run: Span | None = None
        first = where.start
        for at, record in zip(where, chunk, strict=True):
            try:
                batch = await self._add_one(queues, record, partition)
            except FlyqError as error:
                parts.append(((at,), error))
                continue
            index = len(batch.values) - 1
            if run is not None and run.batch is batch and run.start + run.length == index and first + run.length == at:
                run = Span(batch, run.start, run.length + 1)
                continue
            if run is not None:
                parts.append((range(first, first + run.length), [run]))
            run, first = Span(batch, index, 1), at
        if run is not None:
            parts.append((range(first, first + run.length), [run]))

    async def _add_one(self, queues: TopicQueues, record: Any, partition: int | None) -> Batch:
        """The batch that holds the record now, as its last."""
        message = as_message(record)
        key, value, headers = message.key, message.value, message.headers
        stamp = self._wall_ms() if message.timestamp is None else check_timestamp(message.timestamp)
        if not self._waiting and not self._closing:
            try:
                return self._machine.append(queues, key, value, headers, stamp, partition, self._time())
            except (BufferFull, RecordTooLarge):
                pass
        try:
            size = self._machine.check(queues, key, value, headers)
        except RecordTooLarge:
            await self._recheck(queues.name)
            size = self._machine.check(queues, key, value, headers)
        await self.room(size)
        return self._machine.append(queues, key, value, headers, stamp, partition, self._time())

    # -- room, flush, close -------------------------------------------------------------------------------

    async def room(self, size: int = 1) -> None:
        """Wait for buffer space, in FIFO order with other callers.

        Args:
            size: The space needed, in bytes. Values above `buffer_memory` wait for an empty buffer.

        Raises:
            ClientClosed: The producer is closed.
        """
        if self._closing:
            raise ClientClosed("the producer is closed")
        check_loop(self._loop)
        size = min(size, self._machine.buffer_memory)
        if not self._waiting and self._machine.has_room(size):
            return
        self._sender.pump_if_due()
        entry = (size, self._loop.create_future())
        self._waiting.append(entry)
        try:
            await entry[1]
        finally:
            if entry in self._waiting:  # cancelled
                self._waiting.remove(entry)
            elif not entry[1].cancelled() and entry[1].exception() is None:
                self._machine.buffered -= size  # the caller takes its room now, before anything else runs
            self._loop.call_soon(self._finished)
        if self._closing:  # since the room was given
            raise ClientClosed("the producer is closed")

    def _finished(self) -> None:
        """Batches are done: those who wait longest get their room, kept for them until they run."""
        while self._waiting and self._machine.has_room(self._waiting[0][0]):
            size, future = self._waiting.popleft()
            if not future.done():
                self._machine.buffered += size
                future.set_result(None)

    async def flush(self, timeout_ms: int | None = None) -> None:
        """Wait until every record enqueued so far is acknowledged or has failed. Failures are not raised here.

        Args:
            timeout_ms: The maximum wait in milliseconds, or None for no limit.

        Raises:
            DeliveryTimeout: The timeout expired. Delivery continues in the background.
        """
        if not self._has_ended:
            check_loop(self._loop)
        try:
            async with asyncio.timeout(None if timeout_ms is None else timeout_ms / 1000):
                lookups = self._unrouted.lookups()
                while lookups:  # a slow lookup must not hold back the records of other topics
                    self._machine.skip_linger(self._time())
                    self._sender.pump_if_due()
                    _, lookups = await asyncio.wait(lookups, return_when=asyncio.FIRST_COMPLETED)
                batches = self._machine.skip_linger(self._time())
                self._sender.pump_if_due()
                await wait_all(dict.fromkeys(batches))
        except TimeoutError:
            raise DeliveryTimeout(
                f"flush timed out with {self._machine.buffered} bytes undelivered after {timeout_ms} ms"
            ) from None

    async def aclose(self, timeout_ms: int | None = None) -> None:
        """Flush and close the producer. Repeated calls wait for the same shutdown, and cancellation does not stop it.

        Calls waiting for buffer space, and records still unacknowledged at the timeout, fail with `ClientClosed`.

        Args:
            timeout_ms: The maximum wait in milliseconds. The default is the client's `close_timeout_ms`.
        """
        if self._has_ended:
            return
        check_loop(self._loop)
        if self._end is None:
            self._closing = True
            self._topics = {}
            for _, future in self._waiting:
                if not future.done():
                    future.set_exception(ClientClosed("the producer is closed"))
            self._waiting.clear()
            limit = self._cluster.settings.close_timeout_ms if timeout_ms is None else timeout_ms
            self._end = self._cluster.spawn(self._close(limit), "flyq-close-producer")
        await asyncio.wait([self._end])

    async def _close(self, limit: int) -> None:
        try:
            await self.flush(limit)
        except DeliveryTimeout:
            pass
        finally:
            self._stop()

    def _stop(self) -> None:
        self._unrouted.stop()
        self._sender.stop(
            ClientClosed("the producer closed before the acknowledgement; the records may or may not be in the log")
        )

    @property
    def is_closed(self) -> bool:
        """Whether the producer is closing or closed."""
        return self._closing

    @property
    def _has_ended(self) -> bool:
        """It is closed, and the outcome of everything is known."""
        return self._end is not None and self._end.done()

    @property
    def buffered_bytes(self) -> int:
        """The size in bytes of the records that await delivery."""
        return self._machine.buffered

    # -- topics -------------------------------------------------------------------------------------------

    async def _queues(self, topic: str) -> TopicQueues:
        """Look up a topic, keeping the call's position among other sends."""
        self._cluster.check_open()
        found = await self._unrouted.queues(topic)
        if isinstance(found, FlyqError):
            raise found
        if self._closing:
            raise ClientClosed("the producer is closed")
        return found


async def wait_all(batches: dict[Batch, None]) -> None:
    """Wait until all these batches are done."""
    left = sum(not batch.done for batch in batches)
    if not left:
        return
    future: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def one_less() -> None:
        nonlocal left
        left -= 1
        if not left and not future.done():
            future.set_result(None)

    for batch in batches:
        if not batch.done:
            batch.waiters.append(one_less)
    await future


def as_message(record: Any) -> Message:
    """A record of any accepted form. Raises `InvalidRecord`."""
    if isinstance(record, Message):
        return record
    if record is None or type(record) is bytes:
        return Message(record)
    if isinstance(record, tuple) and len(record) in (2, 3):
        return Message(record[1], record[0], record[2] if len(record) == 3 else None)
    raise InvalidRecord(
        "a record must be bytes, a (key, value) or (key, value, headers) tuple or a Message, not "
        f"{type(record).__name__}"
    )
