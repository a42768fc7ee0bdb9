"""A producer with serializers. It is a separate class so that sending bytes needs no extra check."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Any

from flyq.client.producer.batch import Delivery
from flyq.client.producer.producer import Producer
from flyq.client.producer.results import SendResults
from flyq.client.producer.transaction import Transaction
from flyq.client.records import RecordMetadata
from flyq.client.serialization import RecordSerializer
from flyq.records.message import HeadersLike


class SerializingProducer(Producer[Any, Any]):
    """Serializes records and delegates to a bytes producer.

    It cannot use the inherited send methods, because they call each other and would serialize a record twice.
    """

    def __init__(self, inner: Producer, serializer: RecordSerializer) -> None:
        self.settings = inner.settings
        self._inner = inner
        self._serializer = serializer

    def transaction(self) -> Transaction:
        return self._inner.transaction()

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
        key, value = self._serializer.key(key), self._serializer.value(value)
        return self._inner.send_nowait(topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp)

    async def send(
        self,
        topic: str,
        value: Any = None,
        *,
        key: Any = None,
        headers: HeadersLike | None = None,
        partition: int | None = None,
        timestamp: int | datetime | None = None,
    ) -> Delivery:
        key, value = self._serializer.key(key), self._serializer.value(value)
        return await self._inner.send(topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp)

    async def send_and_wait(
        self,
        topic: str,
        value: Any = None,
        *,
        key: Any = None,
        headers: HeadersLike | None = None,
        partition: int | None = None,
        timestamp: int | datetime | None = None,
    ) -> RecordMetadata:
        key, value = self._serializer.key(key), self._serializer.value(value)
        return await self._inner.send_and_wait(
            topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp
        )

    async def send_many(self, topic: str, records: Sequence[Any], *, partition: int | None = None) -> SendResults:
        return await self._inner.send_many(topic, self._serializer.serialize_many(records), partition=partition)

    async def room(self, size: int = 1) -> None:
        await self._inner.room(size)

    async def flush(self, timeout_ms: int | timedelta | None = None) -> None:
        await self._inner.flush(timeout_ms)

    async def aclose(self, timeout_ms: int | timedelta | None = None) -> None:
        await self._inner.aclose(timeout_ms)

    @property
    def is_closed(self) -> bool:
        return self._inner.is_closed

    @property
    def buffered_bytes(self) -> int:
        return self._inner.buffered_bytes
