"""Writes the records of a synchronous producer with a transactional id."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, TypeVar

from flyq.client.producer.producer import Producer as AsyncProducer
from flyq.client.producer.results import SendResults
from flyq.client.producer.transactions.writer import TransactionalWriter
from flyq.client.records import RecordMetadata
from flyq.client.serialization import Prepare, Record, RecordSerializer
from flyq.model.errors import ClientClosed
from flyq.sync.connection import Connection
from flyq.sync.delivery import Delivery
from flyq.sync.inbox import Inbox
from flyq.sync.queued_record import queued_record
from flyq.sync.transaction import SendGate, Transaction
from flyq.sync.writer import BlockingWriter

T = TypeVar("T")


class BlockingTransactionalWriter(BlockingWriter):
    """Sends records in the open transaction.

    Records that a handler sends under `consumer.run(exactly_once=...)` are buffered until that handler call succeeds.
    """

    _inner: TransactionalWriter

    def __init__(
        self, connection: Connection, inbox: Inbox, serializer: RecordSerializer | None, producer: AsyncProducer
    ) -> None:
        super().__init__(connection, inbox)
        self._serializer = serializer
        self.is_claimed = False
        self._producer = producer
        self._gate = SendGate(inbox, self._inner.refuse_send)

    def claim(self) -> AsyncProducer:
        """Return the asyncio producer and mark it as used, so that a forked child cannot reconnect and fence it."""
        self._check_open()
        self.is_claimed = True
        return self._producer

    def transaction(self, producer: object) -> Transaction:
        return Transaction(producer, self._connection, self.claim().transaction(), self._gate)

    def send_nowait(self, record: Record) -> Delivery:
        return self._buffer_one(record) or self._send(super().send_nowait, record)

    def send(self, record: Record) -> Delivery:
        return self._buffer_one(record) or self._send(super().send, record)

    def send_and_wait(self, record: Record) -> RecordMetadata:
        buffered = self._buffer_one(record)
        return self._send(super().send_and_wait, record) if buffered is None else buffered.result()

    def send_many(self, topic: str, records: Sequence[Any], partition: int | None, prepare: Prepare) -> SendResults:
        if (attempt := self._inner.attempt()) is not None:
            return self._inner.buffer_many(attempt, topic, records, partition, prepare)
        self._check_open()
        return self._gate.send(partial(super().send_many, topic, records, partition, prepare))

    def _send(self, send: Callable[[Record], T], record: Record) -> T:
        if self._inbox.closed:
            raise ClientClosed("the producer is closed")
        return self._gate.send(lambda: send(record if self._serializer is None else self._serializer.serialize(record)))

    def _buffer_one(self, record: Record) -> Delivery | None:
        """Buffer the record until the calling handler succeeds. Return None outside an exactly-once handler."""
        if (attempt := self._inner.attempt()) is None:
            return None
        buffered = queued_record((record[0], None, None, None, None, None), 0)
        buffered.follow(self._inner.buffer.add(attempt, record, self._serializer))
        return Delivery(self._inbox, buffered)
