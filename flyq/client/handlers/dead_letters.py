"""Sends records whose handler failed to a dead-letter topic, with their origin and error in headers."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from math import inf

from flyq.client import tracing
from flyq.client.cluster.cluster import Cluster
from flyq.client.handlers.call import name_of
from flyq.client.handlers.failure import Failed, Failure, shorten
from flyq.client.producer.producer import Producer
from flyq.client.records import ConsumerRecord, RecordMetadata
from flyq.client.settings import ProducerSettings
from flyq.host.clock import boot_time
from flyq.model.dead_letters import LETTER_HEADERS, compaction_warning
from flyq.model.errors import FlyqError, InvalidConfig, RecordTooLarge, UnknownTopic
from flyq.model.limits import MAX_HEADERS_PER_RECORD
from flyq.model.messages.core import DescribeTopicsRequest, DescribeTopicsResponse
from flyq.protocol import apis
from flyq.records.message import Headers

_POLICY_CHECK_SECONDS = 60.0
_MAX_TRACEBACK_BYTES = 4_096
_SHORT_TRACEBACK_BYTES = 512

Write = Callable[..., Awaitable[RecordMetadata]]
"""A function like `Producer.send_and_wait`."""


class DeadLetters:
    """Writes failed records to `topic`. If `topic` is None, `send` raises the handler's error instead."""

    def __init__(self, cluster: Cluster, topic: str | None, group_id: bytes) -> None:
        self._policy_checked_at = -inf
        self._group_id = group_id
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
        await self._check_cleanup_policy(self._topic)

    async def _check_cleanup_policy(self, topic: str) -> None:
        """Raise `InvalidConfig` for a compacted topic, which would lose letters."""
        if boot_time() < self._policy_checked_at + _POLICY_CHECK_SECONDS:
            return
        request = DescribeTopicsRequest([topic])
        try:
            response = await self._cluster.request_any_broker(apis.DESCRIBE_TOPICS, request, DescribeTopicsResponse)
        except FlyqError:
            return  # the next dead letter repeats the check
        policies = (each.configs.get("cleanup.policy") for each in response.topics)
        if any(policy is not None and "compact" in policy.value for policy in policies):
            raise InvalidConfig(compaction_warning(topic))
        self._policy_checked_at = boot_time()

    async def send(self, record: ConsumerRecord, attempts: int, failure: Failure) -> None:
        """Write the record to the dead-letter topic, and wait until all in-sync replicas have it.

        Raises the error of a failed write, or `Failed` if no topic is configured. The record then stays unprocessed.
        """
        report = await self.write(record, attempts, failure, None)
        report()

    async def write(
        self, record: ConsumerRecord, attempts: int, failure: Failure, write: Write | None
    ) -> Callable[[], None]:
        """Like `send`, but through `write` if it is given. Return a function that emits the `dead_letter` event."""
        if self._topic is None:
            raise Failed(failure)
        await self._check_cleanup_policy(self._topic)
        trace = shorten(failure.traceback, _MAX_TRACEBACK_BYTES)
        facts = (record.topic, record.partition, record.offset, record.timestamp, attempts, failure.summary)
        values = [*(str(fact).encode("utf-8", "replace") for fact in facts), self._group_id, trace]
        added = list(zip(LETTER_HEADERS, values, strict=True))
        sent, count = await self._write(write or self._send_and_wait(), self._topic, record, added)
        omitted = ", ".join(LETTER_HEADERS[count:])
        target = sent.topic if sent.partition < 0 else f"{sent.topic}-{sent.partition} offset {sent.offset}"
        emit = partial(
            self._cluster.events.emit,
            "dead_letter",
            f"{name_of(record)} failed {attempts} times and was sent to {target}: {failure.text}"
            + (f"; headers that did not fit: {omitted}" if omitted else ""),
            # A deferred report must not keep the handler's frames alive.
            exception=failure.for_log if write is None else trace.decode(),
            topic=record.topic, partition=record.partition, offset=record.offset, attempts=attempts,
        )  # fmt: skip
        log_scope = failure.log_scope

        def report() -> None:
            with log_scope():
                emit()

        return report

    def _send_and_wait(self) -> Write:
        if self._producer is None:
            # Each letter is awaited, and one that is stuck must not delay the commits of other records.
            self._producer = Producer(self._cluster, ProducerSettings(raise_errors=False))
        return self._producer.send_and_wait

    async def _write(
        self, write: Write, topic: str, record: ConsumerRecord, added: list[tuple[str, bytes]]
    ) -> tuple[RecordMetadata, int]:
        """Write the record with as many of the `added` headers as fit. Return its metadata and the number that fit."""
        send = partial(write, topic, record.value, key=record.key)
        own = [header for header in record.headers if header[0] not in LETTER_HEADERS]
        if (tracer := tracing.active()) is None:
            return await _send_what_fits(send, own, own, added)
        # The producer must not add the trace headers itself, because they may not fit.
        traced, span = tracer.start_send(topic, own, self._cluster.settings.client_id)
        try:
            with tracer.suppressed():
                sent, count = await _send_what_fits(send, own, traced, added)
        except BaseException as error:
            span.end(error)
            raise
        span.end(sent)
        return sent, count

    async def aclose(self) -> None:
        if self._producer is not None:
            await self._producer.aclose()


async def _send_what_fits(
    send: Write, own: Headers, traced: Headers, added: list[tuple[str, bytes]]
) -> tuple[RecordMetadata, int]:
    for headers, count in _header_choices(own, traced, added):
        if len(headers) <= MAX_HEADERS_PER_RECORD:
            with suppress(RecordTooLarge):
                return await send(headers=headers), count
    return await send(headers=own), 0


def _header_choices(own: Headers, traced: Headers, added: list[tuple[str, bytes]]) -> Iterator[tuple[Headers, int]]:
    """Yield ever smaller headers, each with the number of `added` headers among them."""
    *others, (name, trace) = added
    yield [*traced, *added], len(added)
    yield [*traced, *others, (name, shorten(trace, _SHORT_TRACEBACK_BYTES))], len(added)
    for count in range(len(others), 0, -1):
        yield [*own, *others[:count]], count
