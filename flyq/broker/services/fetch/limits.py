"""Applies a fetch's size limits, which only the first partition with data may exceed. No I/O."""

from __future__ import annotations

from itertools import count

import msgspec

from flyq.broker.services.fetch.slots import Slot
from flyq.model.messages.core import ONE_BATCH, FetchPartition

MAX_WAITING = 20_000
"""The limit on entries in `LeftOutPartitions`. The oldest are dropped."""


class FetchLimits(msgspec.Struct, frozen=True, gc=False):
    """The limits of one fetch, after the broker has applied its own."""

    min_bytes: int
    max_bytes: int
    reduced: bool
    """Whether `max_bytes` is less than the client requested."""
    awaits_disk: bool
    """Whether to wait for a slow disk instead of returning no records, which the client may take for the log's end."""


def partition_limit(fetch_partition: FetchPartition, size: int) -> int:
    """Return the limit that applies to a partition's read of `size` bytes."""
    # `ONE_BATCH` is a special value of `max_bytes` that requests one batch of any size.
    return size if fetch_partition.max_bytes == ONE_BATCH else fetch_partition.max_bytes


class LeftOutPartitions:
    """A queue of partitions whose records a response omitted, because of an oversized batch or a limit of the broker.

    A fetch starts reading at the partition that has been queued longest. Otherwise it would starve behind a busy
    partition if the client always lists its partitions in the same order.
    """

    def __init__(self) -> None:
        self._waiting: dict[tuple[int, int, int], tuple[int, int]] = {}
        self._sequence = count()

    def add(self, fetch_partition: FetchPartition, size: int = 0) -> None:
        """Queue a partition's fetch offset, with its batch size if known. If already queued, it keeps its position."""
        key = _key(fetch_partition)
        sequence, known_size = self._waiting.get(key) or (next(self._sequence), 0)
        self._waiting[key] = sequence, size or known_size
        if len(self._waiting) > MAX_WAITING:
            del self._waiting[next(iter(self._waiting))]

    def remove(self, fetch_partition: FetchPartition) -> None:
        """Remove a partition's fetch offset from the queue, because its batch was sent."""
        if self._waiting:
            self._waiting.pop(_key(fetch_partition), None)

    def size(self, fetch_partition: FetchPartition) -> int:
        """Return the size of the batch at this fetch offset, or 0 if it is not queued or its size is unknown."""
        return self._waiting.get(_key(fetch_partition), (0, 0))[1] if self._waiting else 0

    def pop_oldest(self, slots: list[Slot]) -> int:
        """Dequeue the longest-queued partition of `slots`. Return its index, or 0 if none is queued."""
        if not self._waiting:
            return 0
        keys = enumerate(_key(slot.wanted) for slot in slots)
        waiting = [(self._waiting[key], index, key) for index, key in keys if key in self._waiting]
        if not waiting:
            return 0
        _, index, key = min(waiting)
        del self._waiting[key]
        return index


def _key(fetch_partition: FetchPartition) -> tuple[int, int, int]:
    return fetch_partition.topic_id, fetch_partition.partition, fetch_partition.offset
