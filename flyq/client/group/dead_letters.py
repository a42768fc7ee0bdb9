"""Sends records whose handler failed to a dead-letter topic, with their origin and error in headers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from flyq.client.cluster.cluster import Cluster
from flyq.client.producer.producer import Producer
from flyq.client.records import ConsumerRecord, RecordMetadata
from flyq.client.settings import ProducerSettings
from flyq.model.errors import FlyqError, RecordTooLarge, UnknownTopic
from flyq.model.limits import MAX_HEADERS_PER_RECORD

_MAX_ERROR_LENGTH = 1_000

Write = Callable[..., Awaitable[RecordMetadata]]
"""A function like `Producer.send_and_wait`."""


class DeadLetters:
    """Writes failed records to `topic`. If `topic` is None, `send` raises the handler's error instead."""

    def __init__(self, cluster: Cluster, topic: str | None) -> None:
        self._cluster = cluster
        self._topic = topic
        self._producer: Producer | None = None

    async def check(self) -> None:
        """Raise if the brokers report that the dead-letter topic is missing or may not be used."""
        if self._topic is None:
            return
        try:
            await self._cluster.refresh((self._topic,))
        except FlyqError as failure:
            if failure.retriable:
                return  # a temporary outage must not stop the consumer
            raise
        error = None if self._topic in self._cluster.cache.topics else self._cluster.cache.errors.get(self._topic)
        if isinstance(error, UnknownTopic):
            raise UnknownTopic(f"dead-letter topic {self._topic!r} does not exist; create it first", error.details)
        if error is not None and not error.retriable:
            raise type(error)(f"dead-letter topic {self._topic!r} cannot be used: {error.message}", error.details)

    async def send(self, record: ConsumerRecord, attempts: int, error: Exception) -> None:
        """Write the record to the dead-letter topic, and wait until all in-sync replicas have it.

        Raises the error of a failed write, or `error` if no topic is configured. The record then stays unprocessed.
        """
        report = await self.write(record, attempts, error, None)
        report()

    async def write(
        self, record: ConsumerRecord, attempts: int, error: Exception, write: Write | None
    ) -> Callable[[], None]:
        """Like `send`, but through `write` if it is given. Return a function that emits the `dead_letter` event."""
        if self._topic is None:
            raise error
        added = [
            ("flyq-topic", record.topic.encode()),
            ("flyq-partition", b"%d" % record.partition),
            ("flyq-offset", b"%d" % record.offset),
            ("flyq-timestamp", b"%d" % record.timestamp),
            ("flyq-attempts", b"%d" % attempts),
            ("flyq-error", f"{type(error).__name__}: {error}"[:_MAX_ERROR_LENGTH].encode("utf-8", "replace")),
        ]
        sent, count = await self._write(write or self._send_and_wait(), self._topic, record, added)
        omitted = ", ".join(name for name, _ in added[count:])
        target = sent.topic if sent.partition < 0 else f"{sent.topic}-{sent.partition} offset {sent.offset}"
        return partial(
            self._cluster.events.emit,
            "dead_letter",
            (f"{record.topic}-{record.partition} offset {record.offset} failed {attempts} times and was sent to "
             f"{target}: {error!r}")
            + (f"; headers that did not fit: {omitted}" if omitted else ""),
            topic=record.topic, partition=record.partition, offset=record.offset, attempts=attempts,
        )  # fmt: skip

    def _send_and_wait(self) -> Write:
        if self._producer is None:
            self._producer = Producer(self._cluster, ProducerSettings())
        return self._producer.send_and_wait

    async def _write(
        self, write: Write, topic: str, record: ConsumerRecord, added: list[tuple[str, bytes]]
    ) -> tuple[RecordMetadata, int]:
        """Write the record with as many of the `added` headers as fit. Return its metadata and the number that fit."""
        send = partial(write, topic, record.value, key=record.key)
        for count in range(min(len(added), MAX_HEADERS_PER_RECORD - len(record.headers)), 0, -1):
            with suppress(RecordTooLarge):
                return await send(headers=[*record.headers, *added[:count]]), count
        return await send(headers=record.headers), 0

    async def aclose(self) -> None:
        if self._producer is not None:
            await self._producer.aclose()
