"""Merges the records of several partitions by timestamp, and keeps the order within each partition."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from heapq import heapify, heappop, heapreplace
from typing import TypeVar

from flyq.client.records import ConsumerRecord
from flyq.model.ids import TopicPartition


class Stream:
    """The fetched records of one partition that are not merged yet. `head` is the first of them."""

    def __init__(self, tp: TopicPartition) -> None:
        self.tp = tp
        self.head: ConsumerRecord | None = None
        self.rest: Iterator[ConsumerRecord] = iter(())
        self.is_complete = False
        """Whether the broker has no further records for this stream."""

    @property
    def needs_fetch(self) -> bool:
        return self.head is None and not self.is_complete

    def put(self, records: Iterator[ConsumerRecord]) -> None:
        """Give an empty stream the records of a response."""
        self.head, self.rest = next(records, None), records


S = TypeVar("S", bound=Stream)


async def merged(
    streams: Sequence[S], fill: Callable[[Sequence[S]], Awaitable[None]], limit: int | None, *, newest_first: bool
) -> AsyncIterator[ConsumerRecord]:
    """Yield up to `limit` records. Of equal timestamps, that of the earlier stream comes first.

    `fill` must fetch until none of the streams that it is given needs a fetch. Its errors propagate.
    """
    if limit == 0:
        return
    await fill(streams)
    sign, count = -1 if newest_first else 1, 0
    heap = [(sign * it.head.timestamp, index, it.head) for index, it in enumerate(streams) if it.head is not None]
    heapify(heap)
    while heap:
        _, index, record = heap[0]
        yield record
        if (count := count + 1) == limit:
            return
        stream = streams[index]
        stream.head = next(stream.rest, None)
        if stream.head is None:
            await fill([stream])
        if stream.head is None:
            heappop(heap)
        else:
            heapreplace(heap, (sign * stream.head.timestamp, index, stream.head))
