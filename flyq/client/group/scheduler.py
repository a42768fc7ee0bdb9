"""Work in lanes: what shares a lane is done one after the other, in order; lanes run side by side, as many as there is
room for. Pure."""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable
from typing import Generic, TypeVar

T = TypeVar("T")


class KeyedScheduler(Generic[T]):
    """At most `concurrency` items at work at once. Lanes take turns."""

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
        """Behind all others of its lane."""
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
        """It could not begin: it is the first of its lane again."""
        self._queues[lane].appendleft(item)
        self.waiting += 1
        self.done(lane)

    def done(self, lane: Hashable) -> None:
        """The item of this lane that was taken is done."""
        self._at_work.remove(lane)
        if self._queues[lane]:
            self._ready.append(lane)
        else:
            del self._queues[lane]
