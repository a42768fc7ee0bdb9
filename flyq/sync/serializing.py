"""A synchronous producer with serializers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import datetime
from typing import Any

from flyq.client.api import Client as AsyncClient
from flyq.client.producer.producer import Producer as AsyncProducer
from flyq.client.producer.results import SendResults
from flyq.client.records import RecordMetadata
from flyq.client.serialization import RecordSerializer
from flyq.records.message import HeadersLike
from flyq.sync.delivery import Delivery
from flyq.sync.producer import Producer, ProducerOwner


class SerializingProducer(Producer[Any, Any]):
    """Serializes in the calling thread, so the caller may change an object as soon as the send method returns."""

    def __init__(
        self, client: ProducerOwner, factory: Callable[[AsyncClient], AsyncProducer], serializer: RecordSerializer
    ) -> None:
        super().__init__(client, factory)
        self._serializer = serializer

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
        return super().send_nowait(topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp)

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
        key, value = self._serializer.key(key), self._serializer.value(value)
        return super().send(topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp)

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
        key, value = self._serializer.key(key), self._serializer.value(value)
        return super().send_and_wait(topic, value, key=key, headers=headers, partition=partition, timestamp=timestamp)

    def send_many(self, topic: str, records: Sequence[Any], *, partition: int | None = None) -> SendResults:
        return super().send_many(topic, self._serializer.serialize_many(records), partition=partition)
