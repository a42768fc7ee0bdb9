"""Applies a fetch's size limits, which only the first partition with data may exceed. No I/O."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import count

from flyq.model.messages.core import ONE_BATCH, FetchPartition

MAX_WAITING = 20_000
"""Offsets that `OversizedBatches` remembers; the oldest are forgotten."""


def partition_limit(wanted: FetchPartition, size: int) -> int:
    """Return the limit that applies to a partition's read of `size` bytes."""
    return size if wanted.max_bytes == ONE_BATCH else wanted.max_bytes


class OversizedBatches:
    """Gives turns to batches that exceed a limit, and so can only be first in a response.

    Without turns, such a batch would starve behind a busy partition if the client always names them in the same order.
    """

    def __init__(self) -> None:
        self._waiting: dict[tuple[int, int, int], tuple[int, int]] = {}
        self._tickets = count()

    def add(self, wanted: FetchPartition, size: int = 0) -> None:
        """Queue a partition's offset, with its batch size if known. It keeps an earlier place."""
        key = _key(wanted)
        ticket, known = self._waiting.get(key) or (next(self._tickets), 0)
        self._waiting[key] = ticket, size or known
        if len(self._waiting) > MAX_WAITING:
            del self._waiting[next(iter(self._waiting))]

    def remove(self, wanted: FetchPartition) -> None:
        """Forget an offset that was served."""
        if self._waiting:
            self._waiting.pop(_key(wanted), None)

    def size(self, wanted: FetchPartition) -> int:
        """Return the size of a queued batch, or 0."""
        return self._waiting.get(_key(wanted), (0, 0))[1] if self._waiting else 0

    def take_turn(self, partitions: Iterable[FetchPartition]) -> int:
        """Dequeue the partition that has waited longest and return its index, or 0 if none waits."""
        if not self._waiting:
            return 0
        keys = enumerate(map(_key, partitions))
        waiting = [(self._waiting[key], index, key) for index, key in keys if key in self._waiting]
        if not waiting:
            return 0
        _, index, key = min(waiting)
        del self._waiting[key]
        return index


def _key(wanted: FetchPartition) -> tuple[int, int, int]:
    return wanted.topic_id, wanted.partition, wanted.offset
