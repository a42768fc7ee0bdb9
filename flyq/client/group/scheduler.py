"""Schedules items in order within a key and concurrently across keys. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterable
from typing import Generic, Protocol, TypeVar

T = TypeVar("T")


class ReadyKeys(Protocol):
    """The keys whose first item may start. It is false if there is none."""

    def append(self, order_key: Hashable, /) -> None: ...
    def popleft(self) -> Hashable: ...


class KeyedScheduler(Generic[T]):
    """Runs at most `concurrency` items at a time, taking keys round-robin."""

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self._queues: dict[Hashable, deque[T] | None] = {}
        """A reserved key has None until an item is added, because a deque is slow to create."""
        self._ready: ReadyKeys = deque()
        self._running_keys: set[Hashable] = set()
        self.waiting = 0
        """The number of queued items that have not started."""
        self.keys = self._queues.keys()
        """A live view of the keys with unfinished items."""
        self.reserve: Callable[[Hashable], object] = self._queues.setdefault
        """Like `occupy`, for an item that does not count towards `concurrency`."""

    @property
    def running_count(self) -> int:
        """The number of running items."""
        return len(self._running_keys)

    @property
    def has_room(self) -> bool:
        """Whether a new item may start at once: fewer than `concurrency` are running, and no queued item is ready."""
        return len(self._running_keys) < self._concurrency and not self._ready

    def has_waiting(self, order_key: Hashable) -> bool:
        return bool(self._queues[order_key])

    def queued(self) -> Iterable[T]:
        return (item for queue in self._queues.values() for item in queue or ())

    def release_slot(self, order_key: Hashable) -> None:
        """Stop counting the key's running item towards `concurrency`. The key's later items still wait for it."""
        self._running_keys.discard(order_key)

    def has_slot(self, order_key: Hashable) -> bool:
        return order_key in self._running_keys

    def advance_reserved(self, order_keys: Iterable[Hashable]) -> list[T]:
        """Finish the items of reserved keys, and return the next item of each key. Such a key stays reserved."""
        queues, following = self._queues, []
        if not self.waiting:
            deque(map(queues.pop, order_keys), maxlen=0)  # faster than the loop
            return []
        for order_key in order_keys:
            if queue := queues.pop(order_key):
                queues[order_key] = queue
                following.append(queue.popleft())
        self.waiting -= len(following)
        return following

    def occupy(self, order_key: Hashable) -> None:
        """Mark the key as running an item that started without `take`. The key must be unused, or reserved for it."""
        self.reserve(order_key)
        self._running_keys.add(order_key)

    def add(self, order_key: Hashable, item: T) -> None:
        if order_key in self._queues:
            self._queue(order_key).append(item)
        else:
            self._queues[order_key] = deque((item,))
            self._ready.append(order_key)
        self.waiting += 1

    def add_next(self, order_key: Hashable, items: list[T]) -> None:
        """Queue items directly behind the key's running item."""
        self._queue(order_key).extendleft(reversed(items))
        self.waiting += len(items)

    def _queue(self, order_key: Hashable) -> deque[T]:
        if (queue := self._queues.get(order_key)) is None:
            queue = self._queues[order_key] = deque()
        return queue

    def take(self) -> tuple[Hashable, T] | None:
        """Return the next item that may start, with its key, or None."""
        if len(self._running_keys) >= self._concurrency or not self._ready:
            return None
        order_key = self._ready.popleft()
        self._running_keys.add(order_key)
        self.waiting -= 1
        queue = self._queues[order_key]
        assert queue is not None
        return order_key, queue.popleft()

    def put_back(self, order_key: Hashable, item: T) -> None:
        """Undo `take` for an item that could not be started: put the item back at the front of its key's queue."""
        self._queue(order_key).appendleft(item)
        self.waiting += 1
        self.done(order_key)

    def done(self, order_key: Hashable) -> None:
        """Mark the key's running item as finished."""
        self._running_keys.discard(order_key)
        if self._queues[order_key]:
            self._ready.append(order_key)
        else:
            del self._queues[order_key]
