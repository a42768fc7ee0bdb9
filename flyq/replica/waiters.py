"""Cancellable long polls that wait for an offset to become readable."""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable


class ReadWaiters:
    """Callbacks ordered by the offset that they wait for. Each is called at most once."""

    def __init__(self) -> None:
        self._heap: list[tuple[int, int]] = []
        self._wake: dict[int, Callable[[], None]] = {}
        self._numbers = itertools.count()

    def __len__(self) -> int:
        return len(self._wake)

    def add(self, offset: int, wake: Callable[[], None]) -> Callable[[], None]:
        """Call `wake` when `offset` becomes readable. Return a function that cancels the wait."""
        number = next(self._numbers)
        self._wake[number] = wake
        heapq.heappush(self._heap, (offset, number))

        def cancel() -> None:
            self._wake.pop(number, None)
            if len(self._heap) > 2 * len(self._wake) + 64:  # cancelled entries must not accumulate
                self._heap = [entry for entry in self._heap if entry[1] in self._wake]
                heapq.heapify(self._heap)

        return cancel

    def advanced(self, end: int) -> None:
        """Wake the waiters for offsets below `end`, the new end of the readable part of the log."""
        heap = self._heap
        while heap and heap[0][0] < end:
            wake = self._wake.pop(heapq.heappop(heap)[1], None)
            if wake is not None:
                wake()

    def wake_all(self) -> None:
        """Wake every waiter, so that it rechecks the partition's state."""
        waiting, self._wake = self._wake, {}
        self._heap.clear()
        for wake in waiting.values():
            wake()
