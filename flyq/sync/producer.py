"""The synchronous producer API, over a writer that each process opens on first use."""

from __future__ import annotations

import os
import weakref
from asyncio import _get_running_loop
from collections.abc import Sequence
from datetime import datetime, timedelta
from functools import partial
from types import TracebackType
from typing import Any, Generic, Protocol

from flyq.client.arguments import checked, to_ms
from flyq.client.producer.producer import NOT_TRANSACTIONAL
from flyq.client.producer.producer import Producer as AsyncProducer
from flyq.client.producer.results import SendResults
from flyq.client.producer.send_tracing import SendTracing
from flyq.client.producer.timeout_fence import TimeoutFence
from flyq.client.records import RecordMetadata
from flyq.client.serialization import RecordSerializer, preparing
from flyq.client.settings import ClientSettings, ProducerSettings
from flyq.model.errors import ClientClosed, ClientForked, DeliveryTimeout, UsageError
from flyq.records.message import HeadersLike, Message
from flyq.records.type_variables import K, V
from flyq.sync.connection import Connection
from flyq.sync.delivery import Delivery
from flyq.sync.inbox import Inbox
from flyq.sync.transaction import Transaction
from flyq.sync.transactional import BlockingTransactionalWriter
from flyq.sync.wrappers import same_doc
from flyq.sync.writer import BlockingWriter, FastPath


class ProducerOwner(Protocol):
    """The part of the client that a producer uses to connect."""

    _closed: bool

    @property
    def settings(self) -> ClientSettings: ...

    @property
    def _connection(self) -> Connection: ...


class Producer(Generic[K, V]):
    """A thread-safe producer. Create it with `client.producer(...)`.

    Each thread's records reach a partition in call order. If the client is not connected in this process, the first
    send connects it, and may raise the errors of `Client.start`. Records sent before a fork belong to the parent.
    """

    _writer_type = BlockingWriter

    def __init__(self, client: ProducerOwner, settings: ProducerSettings, serializer: RecordSerializer | None) -> None:
        self._client = client  # keeps the client alive, because a garbage-collected client is closed
        self._settings = settings
        # A transactional writer serializes by itself, because a failure must abort the transaction.
        self._serializer = serializer if settings.transactional_id is None else None
        self._transaction_serializer = serializer
        self._prepare = partial(preparing, serializer)
        # The reference is weak, so that an unreferenced client closes without waiting for the cycle collector.
        producer = weakref.proxy(self)
        self._tracing = SendTracing(client.settings.client_id, lambda: setattr(producer, "_fast_path", None))
        self._writer: BlockingWriter | None = None
        # The inbox's fast path, for records that need no transaction or span.
        self._fast_path: FastPath | None = None
        self._closed = False
        self._fences: dict[int, TimeoutFence] = {}

    @property
    def _timeout_fence(self) -> TimeoutFence:
        """This process's fence, which needs no connection. The runs that hold a parent's fence are not in the child."""
        return self._fences.get(os.getpid()) or self._fences.setdefault(os.getpid(), TimeoutFence())

    @property
    def _own_writer(self) -> BlockingWriter | None:
        """The writer, if this process has opened one."""
        writer = self._writer
        return None if writer is None or writer.background.forked else writer

    def _connected(self) -> BlockingWriter:
        """Return this process's writer, connecting if necessary."""
        writer = self._writer
        if writer is not None and not writer.background.forked:
            return writer
        if self.is_closed:
            raise ClientClosed("the producer is closed")
        if isinstance(writer, BlockingTransactionalWriter) and writer.is_claimed:
            raise ClientForked(
                "the parent process has used this transactional producer, and the child would fence it; create a "
                "producer with another transactional_id in the child"
            )
        connection, limit_ms = self._client._connection, self._settings.delivery_timeout_ms
        if connection.start.is_done and _get_running_loop() is connection.background.loop:  # in a finalizer
            return self._open(connection)

        async def connect() -> BlockingWriter:
            await connection.connect()
            return self._open(connection)

        if not (call := connection.call("connecting", connect)).run(limit_ms / 1000):
            message = connection.explain(f"no broker responded within delivery_timeout_ms={limit_ms}")
            raise DeliveryTimeout(f"{message}; nothing was sent", {"outcome": "not written", "attempts": 0})
        return call.result[0]

    def _open(self, connection: Connection) -> BlockingWriter:
        """Create this process's writer. Only the background loop calls this, so concurrent callers get the same one."""
        if (writer := self._own_writer) is None:
            if self._client._closed or connection.is_closed:
                raise ClientClosed("the client is closed")
            writer = self._adopt(connection, connection.inner._producer(self._settings, None))
            if self._closed:  # by another thread, while this was connecting
                writer.close(None)
        return writer

    def _adopt(self, connection: Connection, inner: AsyncProducer[Any, Any]) -> BlockingWriter:
        """Send through a new asyncio producer, which nothing else uses."""
        inbox = Inbox(connection.background, inner._writer)
        connection.add_inbox(inbox)
        if self._settings.transactional_id is None:
            inner._writer.sender.use_fence(self._timeout_fence)
            writer = self._writer_type(connection, inbox)
            self._fast_path = writer.fast_path
        else:
            writer = BlockingTransactionalWriter(connection, inbox, self._transaction_serializer, inner)
        connection.close_when_dropped(self, lambda: not inbox.closed, writer.close_dropped)
        self._writer = writer
        return writer

    def _transactional(self) -> BlockingTransactionalWriter:
        writer = None if self._settings.transactional_id is None else self._connected()
        if not isinstance(writer, BlockingTransactionalWriter):
            raise UsageError(NOT_TRANSACTIONAL)
        return writer

    @property
    def settings(self) -> ProducerSettings:
        """The effective settings."""
        return self._settings

    def __enter__(self) -> Producer[K, V]:
        writer = self._connected()
        if isinstance(writer, BlockingTransactionalWriter):
            writer._connection.run("starting the producer", writer.claim().__aenter__)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if (writer := self._own_writer) is not None:
            writer.final_flush.note_end(error)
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
        return self._transactional().transaction(self)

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
        """Enqueue a record. This blocks only to connect in this process, and to register a topic's schema.

        Args:
            topic: The topic name.
            value: The value, or `None` for a tombstone.
            key: The key.
            headers: A dict or `(name, value)` pairs. A `str` value is sent as UTF-8.
            partition: A partition number, or `None` to use the partitioner.
            timestamp: A `datetime`, milliseconds since the epoch, or `None` for the current time.

        Returns:
            The delivery, which reports all later errors, including `RecordTooLarge` and an unknown partition.

        Raises:
            BufferFull: The record does not fit in the buffer.
            InvalidRecord: A field has an invalid type or value.
            ClientClosed: The producer is closed.
        """
        if self._serializer is not None:
            key, value = self._serializer.key(topic, key), self._serializer.value(topic, value)
        fast_path = self._fast_path
        if fast_path is not None:
            delivery = fast_path(topic, value, key, headers, partition, timestamp)
            if delivery is not None:
                return delivery
        record = (topic, value, key, headers, partition, timestamp)
        writer = self._connected()
        if (trace := self._tracing.start()) is not None:
            return trace.call(writer.send_nowait, trace.add_to(record))
        return writer.send_nowait(record)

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
            headers: A dict or `(name, value)` pairs. A `str` value is sent as UTF-8.
            partition: A partition number, or `None` to use the partitioner.
            timestamp: A `datetime`, milliseconds since the epoch, or `None` for the current time.

        Returns:
            The delivery, which reports later failures.

        Raises:
            InvalidRecord: A field has an invalid type or value.
            UnknownTopic: The topic does not exist. A topic's first send waits up to two seconds to learn that.
            NotAuthorized: The client may not write the topic.
            RecordTooLarge: The record exceeds a limit of the topic or the producer.
            KeyRequired: The topic is compacted, and the record has no key.
            InvalidBatch: The timestamp is outside the topic's limits.
            UsageError: The partition does not exist.
            ClientClosed: The producer is closed.
            TimeoutError: The time limit of an enclosing `flyq.sync.timeout` block expired. The record was not sent.
        """
        if self._serializer is not None:
            key, value = self._serializer.key(topic, key), self._serializer.value(topic, value)
        fast_path = self._fast_path
        if fast_path is not None:
            delivery = fast_path(topic, value, key, headers, partition, timestamp)
            if delivery is not None:
                return delivery
        record = (topic, value, key, headers, partition, timestamp)
        writer = self._connected()
        if (trace := self._tracing.start()) is not None:
            return trace.call(writer.send, trace.add_to(record))
        return writer.send(record)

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
            headers: A dict or `(name, value)` pairs. A `str` value is sent as UTF-8.
            partition: A partition number, or `None` to use the partitioner.
            timestamp: A `datetime`, milliseconds since the epoch, or `None` for the current time.

        Returns:
            The record's metadata.

        Raises:
            FlyqError: The record is invalid or its delivery failed.
            TimeoutError: The time limit of an enclosing `flyq.sync.timeout` block expired.
        """
        if self._serializer is not None:
            key, value = self._serializer.key(topic, key), self._serializer.value(topic, value)
        record = (topic, value, key, headers, partition, timestamp)
        writer = self._connected()
        if (trace := self._tracing.start()) is not None:
            return trace.call(writer.send_and_wait, trace.add_to(record))
        return writer.send_and_wait(record)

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
        writer = self._connected()
        if (trace := self._tracing.start()) is not None:
            return trace.call(writer.send_many, topic, records, partition, trace.add_after(self._prepare(topic), topic))
        return writer.send_many(topic, records, partition, self._prepare(topic))

    @same_doc(AsyncProducer.room)
    def room(self, size: int = 1) -> None:
        self._connected().room(size)

    @same_doc(AsyncProducer.flush)
    @checked
    def flush(self, timeout_ms: int | timedelta | None = None) -> None:
        if (writer := self._own_writer) is not None:
            writer.flush(to_ms(timeout_ms))

    def _wait_for_outcomes(self, timeout_ms: int | timedelta | None) -> None:
        """Like `flush`, but raise no failure."""
        if (writer := self._own_writer) is not None:
            writer.wait_for_outcomes(to_ms(timeout_ms))

    def _flush_soon(self) -> None:
        """Start a flush without waiting for it. An event loop may call this."""
        if (writer := self._own_writer) is not None:
            writer._inbox.flush_soon()

    @checked
    def close(self, timeout_ms: int | timedelta | None = None) -> None:
        """Flush and close, and wait for the callbacks. Records not acknowledged in time fail with `ClientClosed`.

        Closing in a forked child does not affect the parent's producer.

        Args:
            timeout_ms: The time limit, or `None` for the client's `close_timeout_ms`. If neither is set, delivery
                continues until each record has an outcome.

        Raises:
            DeliveryFailed: Records have failed, and their errors were neither read nor raised before.
        """
        if (writer := self._own_writer) is None:
            self._closed = True
            writer = self._own_writer  # `_open` may have run just before the flag was set
        if writer is not None:
            writer.close(to_ms(timeout_ms))

    @property
    def is_closed(self) -> bool:
        """Whether the producer is closed."""
        return self._closed or self._client._closed or (self._writer is not None and self._writer.is_closed)

    @property
    def _buffer(self) -> Inbox | Producer[K, V]:
        """Has `buffered_bytes`. An inbox is much faster, because it does not check for a fork."""
        return self if (writer := self._own_writer) is None else writer._inbox

    @property
    def buffered_bytes(self) -> int:
        """The size of the undelivered records."""
        return 0 if (writer := self._own_writer) is None else writer._inbox.buffered_bytes
