"""Buffers the records that a handler sends under `run(exactly_once=...)`, until the handler call has succeeded.

Records are validated as they are buffered, so that an invalid record fails its handler instead of a whole transaction.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from flyq.client.arguments import check_destination, wrong_type
from flyq.client.producer import checked_record
from flyq.client.producer.batch import EMPTY_SIZE, Batch, Delivery
from flyq.client.producer.checked_record import CheckedRecord
from flyq.client.producer.transactions.attempt import OUTPUT_TOPIC, AttemptOutput
from flyq.model.errors import FlyqError, RecordTooLarge, UsageError
from flyq.records.scalars import plain_int

if TYPE_CHECKING:
    from flyq.client.cluster.cluster import Cluster
    from flyq.client.cluster.metadata import TopicView
    from flyq.client.serialization import Record, RecordSerializer
    from flyq.client.settings import ProducerSettings

_OVERHEAD = 100 + checked_record.PER_RECORD
"""The approximate memory of a buffered record, apart from its key, value and headers."""
_NO_TIMESTAMP = checked_record.NO_TIMESTAMP


class _Topic:
    """A topic's limits, and the completed `Delivery` that `add` returns for all of its records.

    `limit` is the largest `record_size` that needs no exact check, or -1 if its metadata or schemas are not known yet.
    """

    __slots__ = ("delivery", "limit", "partitions")

    def __init__(self, name: Any, limit: int, partitions: int) -> None:
        batch = Batch(name, -1, 0.0, 0.0)
        batch.replace_timestamps(-1)
        batch.finish(-1, None)
        self.limit, self.partitions, self.delivery = limit, partitions, Delivery(batch, 0)


class SendBuffer:
    """Validates and buffers the sends of one producer's attempts. Any thread may call `add`."""

    def __init__(
        self,
        cluster: Cluster,
        settings: ProducerSettings,
        check_size: Callable[[str, int, CheckedRecord], None],
        serializer: RecordSerializer | None = None,
    ) -> None:
        self._serializer = serializer
        self._cluster = cluster
        self._max_bytes = int(min(settings.max_record_bytes, settings.buffer_memory, 2**62))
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

    def add(self, attempt: AttemptOutput, fields: Record, serializer: RecordSerializer | None = None) -> Delivery:
        """Add a record to the attempt, and return a `Delivery` that is already done.

        The record is written only after the handler returns, so a handler that waited for the write would deadlock.
        """
        sends: list[CheckedRecord] | None = attempt.sends
        if sends is None:
            raise _late_send(attempt, fields[0])
        try:
            if serializer is not None:
                return self.add(attempt, serializer.serialize(fields))
            record: CheckedRecord = checked_record.check_record(fields, _NO_TIMESTAMP)
            if type(record.topic) is not str:
                check_destination(record.topic, record.partition)
            if record.partition is not None and type(record.partition) is not int:
                record.partition = plain_int(record.partition)
                if type(record.partition) is not int:
                    raise wrong_type("partition", "int | None", record.partition)
        except FlyqError as error:
            attempt.error = attempt.error or error
            raise
        topic: _Topic | None = self._topics.get(record.topic)
        if topic is None:
            topic = self._describe(record.topic)
        if record.size > topic.limit or (record.partition is not None and not 0 <= record.partition < topic.partitions):
            attempt.unchecked.append(record)
        sends.append(record)
        attempt.size += record.size + _OVERHEAD
        return topic.delivery

    def _describe(self, name: Any) -> _Topic:
        view = self._cluster.cache.topics.get(name)
        if view is None or (self._serializer is not None and not self._serializer.is_prepared(name)):
            return _Topic(name, -1, 0)
        self._partition_counts[name] = len(view.partitions)
        topic = self._topics[name] = _Topic(name, self._limit(view) - EMPTY_SIZE, len(view.partitions))
        return topic

    def _limit(self, view: TopicView) -> int:
        return min(self._max_bytes, view.max_message_bytes or self._max_bytes)

    async def check(self, attempt: AttemptOutput) -> None:
        """Validate the attempt's `unchecked` records. Raises `UnknownTopic`, `RecordTooLarge` or `UsageError`."""
        records, attempt.unchecked = attempt.unchecked, []
        for record in records:
            try:
                await self._check(record)
            except (RecordTooLarge, UsageError):  # the cached metadata may be out of date
                with suppress(FlyqError):
                    await self._cluster.refresh((record.topic,))
                await self._check(record)

    async def _check(self, record: CheckedRecord) -> None:
        topic, partition = record.topic, record.partition
        try:
            view = await self._cluster.topic(topic, timeout=self._lookup_seconds)
            if self._serializer is not None:
                await self._serializer.prepare(topic, self._lookup_seconds)
        except FlyqError as error:
            raise type(error)(error.message, error.details | {OUTPUT_TOPIC: topic}) from None
        record.complete()
        self._partition_counts[topic] = len(view.partitions)
        self._check_size(topic, self._limit(view), record)
        if partition is not None and not 0 <= partition < len(view.partitions):
            raise UsageError(f"topic {topic} has partitions 0 to {len(view.partitions) - 1}, not {partition!r}")


def _late_send(attempt: AttemptOutput, topic: object) -> UsageError:
    message = "the handler that started this task has returned; await its sends before it returns"
    if attempt.on_late_send is not None:
        attempt.on_late_send(UsageError(f"a record for {topic!r} was not sent: {message}"))
    return UsageError(message)
