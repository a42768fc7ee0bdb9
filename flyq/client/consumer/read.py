"""`Client.read`: batches of records up to the current end offsets."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Iterable, Sequence
from datetime import datetime
from functools import partial
from typing import Any

from flyq.client.cluster.cluster import Cluster
from flyq.client.consumer.bounded import TimeRange, read_to_end
from flyq.client.consumer.compacted import CatchUpRead, CheckedRead
from flyq.client.consumer.consumer import Consumer
from flyq.client.events import log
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

_OTHER_UNITS = {
    "seconds": range(10**8, 10**10),
    "microseconds": range(10**15 + 1, 4 * 10**15),
    "nanoseconds": range(10**18 + 1, 4 * 10**18),
}
"""Plausible times in each unit. They exclude numbers that mean "no limit", such as 0, 10**18 and 2**62."""


async def read_batches(
    new_consumer: Callable[..., Consumer],
    topics: Sequence[str],
    partitions: Iterable[TopicPartition],
    since: int | datetime | None,
    until: int | datetime | None,
    max_records: int | None,
    isolation_level: str,
    deserializer: RecordDeserializer | None,
    catch_up: bool,
) -> AsyncGenerator[ConsumerBatch[Any, Any], None]:
    """Implement `Client.read`. `new_consumer` is `Client.consumer`."""
    tps, times = [TopicPartition(*tp) for tp in partitions or ()], _time_range(since, until)
    if bool(topics) == bool(tps):
        raise UsageError("read() needs either topics or partitions" + (", not both" if tps else ""))
    if max_records is not None and (not max_records or max_records < 1):
        raise UsageError(f"max_records must be at least 1, not {max_records!r}")
    if catch_up and until is not None:
        raise UsageError("catch_up cannot be combined with until, which would omit the later records of a key")
    new_read = CatchUpRead if catch_up else partial(CheckedRead, catch_up_option="catch_up=True")
    async with new_consumer(
        auto_offset_reset="none", isolation_level=isolation_level, max_decompressed_bytes=MAX_DECOMPRESSED_BYTES
    ) as consumer:
        tps = await _current_partitions(consumer._cluster, topics, tps)
        read = await read_to_end(consumer, tps, times, new_read=new_read)
        while not read.is_done:
            try:
                records, failure = await read.poll(max_records), None
            except (CorruptBatch, LogTruncated, OffsetOutOfRange, UnknownTopicId, UnsupportedCodec) as error:
                # The consumer's advice is to seek or skip, which the caller cannot do.
                raise type(error)(f"{error.message.partition(';')[0]}; the read is incomplete", error.details) from None
            if deserializer is not None:
                records, failure = deserializer.until_error(records)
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
        ms = check_timestamp(time)
    except InvalidRecord:
        raise UsageError(f"{name} must be a datetime or an int of milliseconds, from 1970 on, not {time!r}") from None
    for unit, plausible in _OTHER_UNITS.items():
        if ms in plausible and not isinstance(time, datetime):
            log.warning("read(): %s=%d looks like %s, but is taken as milliseconds; pass a datetime", name, ms, unit)
    return ms


async def _current_partitions(
    cluster: Cluster, topics: Sequence[str], tps: list[TopicPartition]
) -> list[TopicPartition]:
    """Return `tps` or the partitions of `topics`. Refreshes cached metadata, which may lack new partitions."""
    if cached := {*topics, *(tp.topic for tp in tps)} & cluster.cache.topics.keys():
        await cluster.retrying(lambda: cluster.refresh(cached))
    counts = {topic: len((await cluster.topic(topic)).partitions) for topic in topics}
    return tps or [TopicPartition(topic, number) for topic, count in counts.items() for number in range(count)]
