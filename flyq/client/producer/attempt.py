"""Buffers the records that a handler sends under `run(exactly_once=...)`, until the handler call has succeeded.

Records are validated as they are buffered, so that an invalid record fails its handler instead of a whole transaction.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import msgspec

from flyq.client.arguments import check_destination, wrong_type
from flyq.client.cluster.cluster import Cluster
from flyq.client.cluster.metadata import TopicView
from flyq.client.producer.accumulator import PER_RECORD
from flyq.client.producer.batch import EMPTY_SIZE, Batch, Delivery
from flyq.client.producer.columns import size_of
from flyq.client.producer.timestamps import check_send_timestamp
from flyq.client.serialization import Record, RecordSerializer
from flyq.client.settings import ProducerSettings
from flyq.host import accelerator
from flyq.model.errors import FlyqError, RecordTooLarge, UsageError
from flyq.model.limits import MAX_HEADERS_PER_RECORD
from flyq.records.message import Headers, HeadersLike, copy_headers
from flyq.records.scalars import plain_int

if TYPE_CHECKING or accelerator.ENABLED:
    from flyq.client.producer import _records

Send: TypeAlias = tuple[str, bytes | None, bytes | None, Headers | None, int | None, int | None]
"""The topic, value, key, headers, partition and timestamp of a record."""
CheckSize: TypeAlias = Callable[[str, int, bytes | None, bytes | None, HeadersLike | None], int]

OUTPUT_TOPIC = "output_topic"
"""The detail that names the topic in the error of a handler's send, if the topic cannot be used."""

_OVERHEAD = 100 + PER_RECORD
"""The approximate memory of a buffered record, apart from its key, value and headers."""


class AttemptOutput(msgspec.Struct, eq=False):
    """The records that one call of a handler has sent.

    Attributes:
        sends: The records sent so far, or None once the call has ended.
        unchecked: The records whose validation needs a metadata request.
        unstarted: One item for each send whose coroutine has not been awaited. Unlike a counter, it is thread-safe.
        error: The first failed send, which fails the attempt even if the handler catches it.
        on_late_send: Set once the call has succeeded. A later send would be missing from the record's output.
    """

    buffer: SendBuffer
    sends: list[Send] | None = []
    size: int = 0
    unchecked: list[Send] = []
    unstarted: list[None] = []
    error: FlyqError | None = None
    on_late_send: Callable[[FlyqError], None] | None = None


current_output: ContextVar[AttemptOutput | None] = ContextVar("flyq_output", default=None)
"""The output of the attempt to which the caller belongs. Tasks that a handler starts inherit it."""


class _Topic(NamedTuple):
    """A topic's limits, and the completed `Delivery` that `add` returns for all of its records.

    `limit` is the largest `record_size` that needs no exact check, or -1 if the topic's metadata is not cached.
    """

    limit: int
    partitions: int
    delivery: Delivery


def _plain_headers_size(headers: Headers) -> int:
    """Return what the headers add to `record_size`, or -1 unless they are tuples of an ASCII name and bytes.

    Such headers, which a consumer returns, are valid and immutable. Encoding and copying them would take a fifth of the
    CPU time of a run.
    """
    size = 5
    for header in headers:
        if type(header) is not tuple or len(header) != 2:
            return -1
        name, value = header
        if type(name) is not str or type(value) is not bytes or not name.isascii():
            return -1
        size += 11 + len(name) + len(value)
    return size if 0 < len(headers) <= MAX_HEADERS_PER_RECORD else -1


async def complete_send(send: _records.PendingSend) -> Delivery:
    """The coroutine of a compiled `send`. Unlike a compiled coroutine, it satisfies `inspect.iscoroutine`."""
    return send.try_at_once() or await send.in_python()


complete_send.__qualname__ = "Producer.send"  # for the warning about a coroutine that was never awaited


class SendBuffer:
    """Validates and buffers the sends of one producer's attempts. Any thread may call `add`."""

    def __init__(self, cluster: Cluster, settings: ProducerSettings, check_size: CheckSize) -> None:
        self._cluster = cluster
        self._max_bytes = min(settings.max_record_bytes, settings.buffer_memory)
        self._lookup_seconds = settings.delivery_timeout_ms / 1000
        self._check_size = check_size
        self._topics: dict[str, _Topic] = {}
        self._partition_counts: dict[str, int] = {}

    @property
    def partition_count(self) -> int:
        """The number of partitions of all topics that handlers have sent to."""
        return sum(self._partition_counts.copy().values())  # a copy, because handlers' threads add topics

    def forget_metadata(self) -> None:
        """Discard the cached topic limits, so that they are read from the client's metadata again."""
        self._topics = {}

    def add(self, attempt: AttemptOutput, record: Record, serializer: RecordSerializer | None = None) -> Delivery:
        """Add a record to the attempt, and return a `Delivery` that is already done.

        The record is written only after the handler returns, so a handler that waited for the write would deadlock.
        """
        if serializer is None and accelerator.ENABLED:
            delivery = _records.buffer_send(attempt, self._topics, record, _OVERHEAD)
            if delivery is not None:
                return delivery
        topic, value, key, headers, partition, timestamp = record
        sends = attempt.sends
        if sends is None:
            message = "the handler that started this task has returned; await its sends before it returns"
            if attempt.on_late_send is not None:
                attempt.on_late_send(UsageError(f"a record for {topic!r} was not sent: {message}"))
            raise UsageError(message)
        try:
            if serializer is not None:
                return self.add(attempt, serializer.serialize(record))
            copied: Headers | None = None
            size = 0
            if headers:
                copied = tuple(headers) if type(headers) is tuple or type(headers) is list else ()
                size = _plain_headers_size(copied)
            if size >= 0 and type(value) is bytes and (key is None or type(key) is bytes):
                size += PER_RECORD + len(value) + (len(key) if key else 0)
            else:
                size, copied = size_of(key, value, headers), copy_headers(headers) if headers else None
            if type(topic) is not str:
                check_destination(topic, partition)
            if partition is not None and type(partition := plain_int(partition)) is not int:
                raise wrong_type("partition", "int | None", partition)
            limit, partitions, delivery = self._topics.get(topic) or self._describe(topic)
            send = (
                topic,
                value,
                key,
                copied,
                partition,
                None if timestamp is None else check_send_timestamp(timestamp),
            )
        except FlyqError as error:
            attempt.error = attempt.error or error
            raise
        if size > limit or (partition is not None and not 0 <= partition < partitions):
            attempt.unchecked.append(send)
        sends.append(send)
        attempt.size += size + _OVERHEAD
        return delivery

    def _describe(self, name: str) -> _Topic:
        batch = Batch(name, -1, 0.0, 0.0)
        batch.replace_timestamps(-1)
        batch.finish(-1, None)
        view = self._cluster.cache.topics.get(name)
        if view is None:
            return _Topic(-1, 0, Delivery(batch, 0))
        self._partition_counts[name] = len(view.partitions)
        topic = self._topics[name] = _Topic(self._limit(view) - EMPTY_SIZE, len(view.partitions), Delivery(batch, 0))
        return topic

    def _limit(self, view: TopicView) -> int:
        return min(self._max_bytes, view.max_message_bytes or self._max_bytes)

    async def check(self, attempt: AttemptOutput) -> None:
        """Validate the attempt's `unchecked` records. Raises `UnknownTopic`, `RecordTooLarge` or `UsageError`."""
        sends, attempt.unchecked = attempt.unchecked, []
        for send in sends:
            try:
                await self._check(send)
            except (RecordTooLarge, UsageError):  # the cached metadata may be out of date
                with suppress(FlyqError):
                    await self._cluster.refresh((send[0],))
                await self._check(send)

    async def _check(self, send: Send) -> None:
        topic, value, key, headers, partition, _ = send
        try:
            view = await self._cluster.topic(topic, timeout=self._lookup_seconds)
        except FlyqError as error:
            raise type(error)(error.message, error.details | {OUTPUT_TOPIC: topic}) from None
        self._partition_counts[topic] = len(view.partitions)
        self._check_size(topic, self._limit(view), key, value, headers)
        if partition is not None and not 0 <= partition < len(view.partitions):
            raise UsageError(f"topic {topic} has partitions 0 to {len(view.partitions) - 1}, not {partition!r}")
