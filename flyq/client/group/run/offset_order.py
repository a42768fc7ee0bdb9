"""The scheduler of a run with a rate limit, which starts each partition's records in offset order. No I/O.

Taking keys in turn leaves unstarted records before finished ones. A stop or a revocation normally handles those first,
but must not wait for the rate limit, so the finished records would be delivered again.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from heapq import heappop, heappush
from itertools import count

from flyq.client.group.membership.assignment import AssignedPartition
from flyq.client.group.run.item import Item
from flyq.client.group.run.scheduler import KeyedScheduler


class OffsetOrderScheduler(KeyedScheduler):
    """Partitions take turns, and each starts its oldest record whose key is free."""

    def __init__(self, concurrency: int) -> None:
        super().__init__(concurrency)
        self._ready = _KeysByOffset(lambda order_key: self._queue(order_key)[0])


class _KeysByOffset:
    """A `ReadyKeys`. `first_item` returns the next item of a key."""

    def __init__(self, first_item: Callable[[Hashable], Item]) -> None:
        self._first_item = first_item
        self._heaps: dict[AssignedPartition, list[tuple[int, int, Hashable]]] = {}
        self._serials = count()  # after a seek, offsets can repeat, and keys cannot be compared

    def __bool__(self) -> bool:
        return bool(self._heaps)

    def append(self, order_key: Hashable, /) -> None:
        item = self._first_item(order_key)
        heappush(self._heaps.setdefault(item.owned, []), (item.record.offset, next(self._serials), order_key))

    def popleft(self) -> Hashable:
        heap = self._heaps.pop(owned := next(iter(self._heaps)))
        *_, order_key = heappop(heap)
        if heap:
            self._heaps[owned] = heap
        return order_key
