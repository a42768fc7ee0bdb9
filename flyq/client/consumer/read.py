"""`Client.read`: batches of records up to the current end offsets."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from datetime import datetime
from typing import Any

from flyq.client.arguments import to_timestamp
from flyq.client.cluster.cluster import Cluster
from flyq.client.consumer.bounded import TimeRange, read_to_end
from flyq.client.consumer.compacted import CompleteRead
from flyq.client.consumer.consumer import Consumer
from flyq.client.records import ConsumerBatch
from flyq.client.serialization import RecordDeserializer
from flyq.model.errors import (
    CorruptBatch,
    InvalidRecord,
    LogTruncated,
    OffsetOutOfRange,
    UnknownTopicId,
    UnsupportedCodec,
    UsageError,
)
from flyq.model.ids import TopicPartition
from flyq.model.limits import MAX_DECOMPRESSED_BYTES
from flyq.records.builder import check_timestamp


async def read_batches(
    new_consumer: Callable[..., Consumer],
    topics: Sequence[str],
    partitions: Iterable[TopicPartition],
    since: int | datetime | None,
    until: int | datetime | None,
    max_records: int | None,
    isolation_level: str,
    deserializer: RecordDeserializer | None,
) -> AsyncGenerator[ConsumerBatch[Any, Any], None]:
    """Implement `Client.read`. `new_consumer` is `Client.consumer`."""
    tps, times = [TopicPartition(*tp) for tp in partitions or ()], _time_range(since, until)
    if bool(topics) == bool(tps):
        raise UsageError("read() needs either topics or partitions" + (", not both" if tps else ""))
    if max_records is not None and (not max_records or max_records < 1):
        raise UsageError(f"max_records must be at least 1, not {max_records!r}")
    async with new_consumer(
        auto_offset_reset="none", isolation_level=isolation_level, max_decompressed_bytes=MAX_DECOMPRESSED_BYTES
    ) as consumer:
        tps = await _current_partitions(consumer._cluster, topics, tps)
        read = await read_to_end(consumer, tps, times, new_read=CompleteRead)
        while not read.is_done:
            try:
                records, failure = await read.poll(max_records), None
            except (CorruptBatch, LogTruncated, OffsetOutOfRange, UnknownTopicId, UnsupportedCodec) as error:
                # The consumer's advice is to seek or skip, which the caller cannot do.
                raise type(error)(f"{error.message.partition(';')[0]}; the read is incomplete", error.details) from None
            if deserializer is not None:
                seconds = consumer._cluster.settings.request_timeout_ms / 1000
                records, failure = await deserializer.until_error_waiting(records, seconds)
            if records:
                yield ConsumerBatch(records)
            if failure is not None:
                raise failure


def _time_range(since: int | datetime | None, until: int | datetime | None) -> TimeRange:
    times = TimeRange(_timestamp("since", since), _timestamp("until", until))
    if times.since is not None and times.until is not None and times.until < times.since:
        raise UsageError(f"until ({until}) is before since ({since})")
    return times


def _timestamp(name: str, time: int | datetime | None) -> int | None:
    if time is None:
        return None
    try:
        return check_timestamp(to_timestamp(name, time))
    except InvalidRecord:
        raise UsageError(f"{name} must be a datetime or an int of milliseconds, from 1970 on, not {time!r}") from None


async def _current_partitions(
    cluster: Cluster, topics: Sequence[str], tps: list[TopicPartition]
) -> list[TopicPartition]:
    """Return `tps` or the partitions of `topics`. Refreshes cached metadata, which may lack new partitions."""
    if cached := {*topics, *(tp.topic for tp in tps)} & cluster.cache.topics.keys():
        await cluster.retrying(lambda: cluster.refresh(cached))
    counts = {topic: len((await cluster.topic(topic)).partitions) for topic in topics}
    return tps or [TopicPartition(topic, number) for topic, count in counts.items() for number in range(count)]
