"""The synchronous producer.

It passes records through a thread-safe queue, the `Inbox`, to an asyncio producer that runs in a background thread.
"""

from __future__ import annotations

import asyncio
import threading
import time
from asyncio import _get_running_loop
from collections.abc import Callable, Sequence
from datetime import datetime, timedelta
from types import TracebackType
from typing import Any, Generic, Protocol

from flyq.client.api import Client as AsyncClient
from flyq.client.arguments import checked, to_ms
from flyq.client.producer.batch import EMPTY_SIZE
from flyq.client.producer.columns import encode_headers
from flyq.client.producer.producer import NOT_TRANSACTIONAL
from flyq.client.producer.producer import Producer as AsyncProducer
from flyq.client.producer.results import SendResults
from flyq.client.records import RecordMetadata
from flyq.client.settings import ProducerSettings
from flyq.host.clock import SystemClock
from flyq.model.errors import BufferFull, ClientClosed, DeliveryTimeout, FlyqError, UsageError
from flyq.model.limits import MIB
from flyq.records.builder import check_timestamp, record_size
from flyq.records.message import HeadersLike, Message
from flyq.records.type_variables import K, V
from flyq.sync.deadline import seconds_left
from flyq.sync.delivery import Delivery, Inbox
from flyq.sync.transaction import Transaction
from flyq.sync.wrappers import same_doc

_wall_ms = SystemClock().wall_ms
_INBOX_THROTTLE_BYTES = MIB
"""Above this many bytes in the inbox, `send` sleeps briefly once per millisecond to release the GIL. Otherwise the
event loop's thread would wait 5 ms for the GIL after each system call."""
_PAUSE_SECONDS = 0.00005


class ProducerOwner(Protocol):
    """The part of the client that a producer uses to connect, and to reconnect after a fork."""

    _start_lock: threading.Lock

    def _open_producer(
        self, factory: Callable[[AsyncClient], AsyncProducer]
    ) -> tuple[AsyncProducer[Any, Any], Inbox]: ...

    def _for_child(self) -> ProducerOwner: ...


class Producer(Generic[K, V]):
    """A thread-safe producer. Create it with `client.producer(...)` and use it in `with`.

    Each thread's records reach a partition in call order. A producer that has sent nothing can be used in forked
    children.
    """

    def __init__(self, client: ProducerOwner, factory: Callable[[AsyncClient], AsyncProducer]) -> None:
        self._client = client  # keeps the client alive, because a garbage-collected client is closed
        self._factory = factory
        self._inner, self._inbox = client._open_producer(factory)
        self._background = self._inbox.background

    def _reopen(self) -> None:
        """Connect again in a forked child. Raises `ClientForked` if the parent has sent records with this producer."""
        with self._client._start_lock:
            if not self._background.forked:
                return  # another thread has already reconnected
            if self._inbox.used:
                self._background.check()  # raises `ClientForked`
            if self._inbox.closed:
                raise ClientClosed("the producer is closed")
            self._inner, self._inbox = self._client._for_child()._open_producer(self._factory)
            self._background = self._inbox.background  # set this last, because other threads read it without the lock

    @property
    def settings(self) -> ProducerSettings:
        """The effective settings."""
        return self._inner.settings

    def __enter__(self) -> Producer[K, V]:
        if self._background.forked:
            self._reopen()
        self._background.check()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def transaction(self) -> Transaction:
        """Create a transaction, for `with`. Every record sent until the block ends is part of it, from any thread.

        Returns:
            The transaction. Entering and leaving its block raise the errors below.

        Raises:
            TransactionAborted: Nothing was committed, and the consumers were rewound. The producer can continue.
            OutcomeUnknown: The commit is not confirmed. No transaction begins until its outcome is known.
            FencedProducer: A newer producer has the same `transactional_id`, or an operator aborted the transaction.
            RequestTimedOut: No transaction could begin within `request_timeout_ms`. The consumers were rewound.
            UsageError: The producer has no `transactional_id`, a transaction is open, or the brokers are too old.
            TimeoutError: An enclosing `flyq.sync.timeout` expired. The transaction's `state` gives the outcome.
        """
        raise UsageError(NOT_TRANSACTIONAL)

    # -- one record ---------------------------------------------------------------------------------------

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
        """Enqueue a record without blocking.

        Args:
            topic: The topic name.
            value: The value, or `None` for a tombstone.
            key: The key.
            headers: A dict or `(name, value)` pairs.
            partition: A partition number, or `None` to use the partitioner.
            timestamp: A `datetime`, milliseconds since the epoch, or `None` for the current time.

        Returns:
            The delivery, which reports all later errors, including `RecordTooLarge` and an unknown partition.

        Raises:
            BufferFull: The record does not fit in the buffer.
            InvalidRecord: A field has an invalid type or value.
            ClientClosed: The producer is closed.
        """
        if self._background.forked:
            self._reopen()
        # `handoff` is the compiled fast path. Its `put` returns None if the Python code below must handle the record,
        # which is always the case once the clock has moved past the millisecond `handoff.now_ms`.
        handoff = self._inbox.handoff
        if handoff is not None:
            delivery = handoff.put(topic, value, key, headers, partition, timestamp)
            if delivery is not None:
                return delivery
            handoff.now_ms = _wall_ms()
        delivery = self._delivery(topic, value, key, headers, partition, timestamp)
        if not self._inbox.has_room(delivery._size):
            raise BufferFull(
                f"{self.buffered_bytes} of buffer_memory={self.settings.buffer_memory} bytes are in use, with no "
                f"room for {delivery._size} more; use send() or room() to wait, or increase buffer_memory"
            )
        self._inbox.put(delivery)
        return delivery

    def send(
        self,
        topic: str,
        value: V | None = None,
        *,
        key: K | None = None,
        headers: HeadersLike | None = None,
        partition: int | None = None,
        timestamp: int | datetime | None = None,
    ) -> Delivery:
        """Enqueue a record, blocking while the buffer is full. A timeout or Ctrl-C during that wait cancels the send.

        Args:
            topic: The topic name.
            value: The value, or `None` for a tombstone.
            key: The key.
            headers: A dict or `(name, value)` pairs.
            partition: A partition number, or `None` to use the partitioner.
            timestamp: A `datetime`, milliseconds since the epoch, or `None` for the current time.

        Returns:
            The delivery, which reports all later errors, including `RecordTooLarge` and an unknown partition.

        Raises:
            InvalidRecord: A field has an invalid type or value.
            ClientClosed: The producer is closed.
            TimeoutError: The time limit of an enclosing `flyq.sync.timeout` block expired. The record was not sent,
                unless the error message says that it may still be delivered.
        """
        if self._background.forked:
            self._reopen()
        # `handoff` is the compiled fast path; see `send_nowait`.
        handoff = self._inbox.handoff
        if handoff is not None and _get_running_loop() is None:
            delivery = handoff.put(topic, value, key, headers, partition, timestamp)
            if delivery is not None:
                return delivery
            if _wall_ms() != handoff.now_ms and self._inbox.waiting_bytes > _INBOX_THROTTLE_BYTES:
                time.sleep(_PAUSE_SECONDS)
            handoff.now_ms = _wall_ms()
        self._background.check()
        delivery = self._delivery(topic, value, key, headers, partition, timestamp)
        if self._inbox.has_room(delivery._size):
            self._inbox.put(delivery)
        else:
            delivery._put_and_wait()
        return delivery

    def send_and_wait(
        self,
        topic: str,
        value: V | None = None,
        *,
        key: K | None = None,
        headers: HeadersLike | None = None,
        partition: int | None = None,
        timestamp: int | datetime | None = None,
    ) -> RecordMetadata:
        """Send a record and wait for its acknowledgement. An interrupted call may have sent the record.

        Args:
            topic: The topic name.
            value: The value, or `None` for a tombstone.
            key: The key.
            headers: A dict or `(name, value)` pairs.
            partition: A partition number, or `None` to use the partitioner.
            timestamp: A `datetime`, milliseconds since the epoch, or `None` for the current time.

        Returns:
            The record's metadata.

        Raises:
            FlyqError: The record is invalid or its delivery failed.
            TimeoutError: The time limit of an enclosing `flyq.sync.timeout` block expired.
        """
        if self._background.forked:
            self._reopen()
        self._background.check()
        delivery = self._delivery(topic, value, key, headers, partition, timestamp)
        done = threading.Lock()
        done.acquire()
        delivery._set_waiter(done.release)
        self._inbox.put(delivery)
        limit = seconds_left()
        if not done.acquire(timeout=limit):
            self._background.call_soon(delivery._withdraw)
            raise TimeoutError(f"the record for {topic} was not acknowledged within {limit:g} s; it may be in the log")
        return delivery.result()

    def _delivery(
        self,
        topic: str,
        value: Any,
        key: Any,
        headers: HeadersLike | None,
        partition: int | None,
        timestamp: int | datetime | None,
    ) -> Delivery:
        # `EMPTY_SIZE` is the size of a batch without records: the record may need a batch of its own.
        size = record_size(key, value, None) + EMPTY_SIZE
        encoded, header_size = encode_headers(headers) if headers else (b"", 0)
        stamp = _wall_ms() if timestamp is None else check_timestamp(timestamp)
        return Delivery(self._inbox, size + header_size, topic, value, key, encoded, partition, stamp)

    # -- many records -------------------------------------------------------------------------------------

    @same_doc(AsyncProducer.send_many)
    def send_many(
        self,
        topic: str,
        records: Sequence[
            V | tuple[K | None, V | None] | tuple[K | None, V | None, HeadersLike | None] | Message[K, V] | None
        ],
        *,
        partition: int | None = None,
    ) -> SendResults:

        async def send() -> SendResults:
            await self._inbox.drain()
            return await self._inner.send_many(topic, records, partition=partition)

        self._check_open()
        self._inbox.used = True
        try:
            return self._background.run(send)
        except TimeoutError as error:
            if isinstance(error, FlyqError):
                raise
            raise TimeoutError(f"{error}; some of the records for {topic} may still be delivered") from None

    # -- buffer space, flush, close -----------------------------------------------------------------------

    @same_doc(AsyncProducer.room)
    def room(self, size: int = 1) -> None:

        async def wait() -> None:
            await self._inbox.drain()
            await self._inner.room(size)

        self._check_open()
        self._background.run(wait)

    @same_doc(AsyncProducer.flush)
    @checked
    def flush(self, timeout_ms: int | timedelta | None = None) -> None:
        if self._background.forked and not self._inbox.used:
            return
        self._background.run(self._flush, to_ms(timeout_ms))

    async def _flush(self, timeout_ms: int | None) -> None:
        deadline = None if timeout_ms is None else self._background.loop.time() + timeout_ms / 1000
        try:
            async with asyncio.timeout_at(deadline):
                await self._inbox.drain()
        except TimeoutError:
            raise DeliveryTimeout(
                f"{self.buffered_bytes} bytes were still not delivered after {timeout_ms} ms"
            ) from None
        remaining_ms = None if deadline is None else max(0, round((deadline - self._background.loop.time()) * 1000))
        await self._inner.flush(remaining_ms)

    @checked
    def close(self, timeout_ms: int | timedelta | None = None) -> None:
        """Flush and close. Records that are not acknowledged in time fail with `ClientClosed`.

        Closing in a forked child does not affect the parent's producer.

        Args:
            timeout_ms: The time limit, or `None` for the client's `close_timeout_ms`.
        """
        if self._background.forked:
            self._inbox.closed = True
        elif not self._inbox.has_ended:
            self._background.run(self._inbox.finish, to_ms(timeout_ms))

    def _check_open(self) -> None:
        if self._background.forked:
            self._reopen()
        self._background.check()
        if self._inbox.closed:
            raise ClientClosed("the producer is closed")

    @property
    def is_closed(self) -> bool:
        """Whether the producer is closed."""
        return self._inbox.closed or self._inner.is_closed

    @property
    def buffered_bytes(self) -> int:
        """The size of the undelivered records."""
        return self._inbox.waiting_bytes + self._inner.buffered_bytes
