"""`flyq consume --order` without an index: the matches of all partitions, merged as the HTTP API merges them.

Each partition is filtered before the merge, so the order does not depend on the timestamps of other records.
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from itertools import groupby
from typing import TYPE_CHECKING

from flyq.client.consumer.merge import Stream, merged
from flyq.client.records import ConsumerRecord
from flyq.model.ids import TopicPartition

if TYPE_CHECKING:
    from flyq.cli.consume.record_filter import RecordFilter
    from flyq.client.consumer.bounded import BoundedRead
    from flyq.client.consumer.consumer import Consumer

_FILTERED_AT_ONCE = 100


def newest_first(
    consumer: Consumer, tps: Sequence[TopicPartition], wanted: RecordFilter, limit: int | None
) -> AsyncIterator[ConsumerRecord]:
    """Yield up to `limit` matches, from the current ends of the partitions backwards."""
    if not wanted.is_active:
        return consumer.backwards(limit or sys.maxsize, *tps)
    sources = {tp: consumer.backwards(sys.maxsize, tp) for tp in tps}

    async def fill(streams: Sequence[Stream]) -> None:
        for stream in streams:
            while stream.needs_fetch:
                records = []
                async for record in sources[stream.tp]:
                    records.append(record)
                    if len(records) == _FILTERED_AT_ONCE:
                        break
                stream.is_complete = len(records) < _FILTERED_AT_ONCE
                stream.put(iter(await wanted.select(consumer._cluster, records)))

    return merged([Stream(tp) for tp in tps], fill, limit, newest_first=True)


def oldest_first(
    consumer: Consumer,
    tps: Sequence[TopicPartition],
    read: BoundedRead,
    poll: Callable[[], Awaitable[list[ConsumerRecord]]],
) -> AsyncIterator[ConsumerRecord]:
    """Yield the matches that `poll` gets from `read`. A partition is paused while it has some that wait."""
    streams = {tp: Stream(tp) for tp in tps}

    async def fill(empty: Sequence[Stream]) -> None:
        if waiting := {stream.tp for stream in empty if stream.tp in read.positions}:
            consumer.resume(*waiting)
        while waiting := {tp for tp in waiting if tp in read.positions and streams[tp].head is None}:
            for tp, records in groupby(await poll(), lambda record: TopicPartition(record.topic, record.partition)):
                streams[tp].put(iter(list(records)))
                consumer.pause(tp)

    return merged(list(streams.values()), fill, None, newest_first=False)
