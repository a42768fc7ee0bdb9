"""A synchronous producer with a transactional id."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Any, TypeVar

from flyq.client.api import Client as AsyncClient
from flyq.client.producer.producer import Producer as AsyncProducer
from flyq.client.producer.results import SendResults
from flyq.client.producer.transactional import TransactionalProducer as AsyncTransactionalProducer
from flyq.client.records import RecordMetadata
from flyq.client.serialization import RecordSerializer
from flyq.model.errors import ClientClosed, FlyqError
from flyq.records.message import HeadersLike
from flyq.sync.delivery import Delivery
from flyq.sync.producer import Producer, ProducerOwner
from flyq.sync.transaction import SendGate, Transaction

T = TypeVar("T")


class TransactionalProducer(Producer[Any, Any]):
    """Sends records in the open transaction.

    Records that a handler sends under `consumer.run(exactly_once=...)` are buffered until that handler call succeeds.
    """

    def __init__(
        self, client: ProducerOwner, factory: Callable[[AsyncClient], AsyncProducer], serializer: RecordSerializer
    ) -> None:
        super().__init__(client, factory)
        self._serializer = serializer
        self._gate = SendGate(lambda: self._transactional._refuse_send())

    def _claim(self) -> AsyncTransactionalProducer:
        """Return the asyncio producer and mark it as used, so that a forked child cannot reconnect and fence it."""
        self._check_open()
        self._inbox.used = True
        return self._transactional

    @property
    def _transactional(self) -> AsyncTransactionalProducer:
        assert isinstance(self._inner, AsyncTransactionalProducer)
        return self._inner

    def __enter__(self) -> Producer[Any, Any]:
        inner = self._claim()
        self._background.run(inner.__aenter__)
        return self

    def transaction(self) -> Transaction:
        return Transaction(self._claim().transaction(), self._inbox, self._gate)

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
        record = (topic, value, key, headers, partition, timestamp)
        return self._hold(*record) or self._send(super().send_nowait, *record)

    def send(
        self,
        topic: str,
        value: Any = None,
        *,
        key: Any = None,
        headers: HeadersLike | None = None,
        partition: int | None = None,
        timestamp: int | datetime | None = None,
    ) -> Delivery:
        record = (topic, value, key, headers, partition, timestamp)
        return self._hold(*record) or self._send(super().send, *record)

    def send_and_wait(
        self,
        topic: str,
        value: Any = None,
        *,
        key: Any = None,
        headers: HeadersLike | None = None,
        partition: int | None = None,
        timestamp: int | datetime | None = None,
    ) -> RecordMetadata:
        record = (topic, value, key, headers, partition, timestamp)
        held = self._hold(*record)
        return self._send(super().send_and_wait, *record) if held is None else held.result()

    def send_many(self, topic: str, records: Sequence[Any], *, partition: int | None = None) -> SendResults:
        serialize = self._serializer.serialize_many if self._serializer.is_active else lambda records: records
        if (attempt := self._transactional._attempt()) is not None:
            try:
                return self._transactional._hold_many(attempt, topic, serialize(records), partition)
            except FlyqError as error:
                attempt.error = attempt.error or error
                raise
        self._check_open()
        with self._gate:
            return super().send_many(topic, serialize(records), partition=partition)

    def _send(
        self,
        send: Callable[..., T],
        topic: str,
        value: Any,
        key: Any,
        headers: HeadersLike | None,
        partition: int | None,
        timestamp: int | datetime | None,
    ) -> T:
        if self._inbox.closed:
            raise ClientClosed("the producer is closed")
        with self._gate:
            key, value = self._serializer.key(key), self._serializer.value(value)
            return send(topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp)

    def _hold(
        self,
        topic: str,
        value: Any,
        key: Any,
        headers: HeadersLike | None,
        partition: int | None,
        timestamp: int | datetime | None,
    ) -> Delivery | None:
        """Buffer the record until the calling handler succeeds. Return None outside an exactly-once handler."""
        inner = self._transactional
        if (attempt := inner._attempt()) is None:
            return None
        delivery = Delivery(self._inbox, 0, topic, None, None, b"", partition, 0)
        serializer = self._serializer if self._serializer.is_active else None
        delivery._inner = inner._holder.hold(attempt, topic, value, key, headers, partition, timestamp, serializer)
        return delivery
