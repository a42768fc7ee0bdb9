"""Schedules items in order within a key and concurrently across keys. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from typing import Generic, TypeVar

T = TypeVar("T")


class KeyedScheduler(Generic[T]):
    """Runs at most `concurrency` items at a time, taking keys round-robin."""

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self._queues: dict[Hashable, deque[T]] = {}
        self._ready: deque[Hashable] = deque()
        self._at_work: set[Hashable] = set()
        self.waiting = 0
        """Items that wait."""

    @property
    def at_work(self) -> int:
        """Items that were taken and are not done."""
        return len(self._at_work)

    def add(self, lane: Hashable, item: T) -> None:
        queue = self._queues.get(lane)
        if queue is None:
            queue = self._queues[lane] = deque()
            self._ready.append(lane)
        queue.append(item)
        self.waiting += 1

    def take(self) -> tuple[Hashable, T] | None:
        """What may begin now; None = nothing."""
        if len(self._at_work) >= self._concurrency or not self._ready:
            return None
        lane = self._ready.popleft()
        self._at_work.add(lane)
        self.waiting -= 1
        return lane, self._queues[lane].popleft()

    def back(self, lane: Hashable, item: T) -> None:
        """Return an item that could not start to the front of its queue."""
        self._queues[lane].appendleft(item)
        self.waiting += 1
        self.done(lane)

    def done(self, lane: Hashable) -> None:
        """Mark the key's running item as finished."""
        self._at_work.remove(lane)
        if self._queues[lane]:
            self._ready.append(lane)
        else:
            del self._queues[lane]
