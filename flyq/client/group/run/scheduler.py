"""Schedules items in order within a key and concurrently across keys. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable, Iterable
from typing import Protocol

from flyq.client.group.run.item import Item
from flyq.client.records import ConsumerRecord


def by_key(record: ConsumerRecord) -> Hashable:
    """Return the ordering key with `ordering="key"`. Records without a key need no order."""
    key = record.key
    return record.topic, record.partition, record.offset if key is None else key


def by_partition(record: ConsumerRecord) -> Hashable:
    return record.topic, record.partition


class ReadyKeys(Protocol):
    """The keys whose first item may start. It is false if there is none."""

    def append(self, order_key: Hashable, /) -> None: ...
    def popleft(self) -> Hashable: ...


class KeyedScheduler:
    """Runs at most `concurrency` items at a time, taking keys round-robin."""

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self._queues: dict[Hashable, deque[Item] | None] = {}
        """An occupied key has None until an item is added, because a deque is slow to create."""
        self._ready: ReadyKeys = deque()
        self._running_keys: set[Hashable] = set()
        self.waiting = 0
        """The number of queued items that have not started."""
        self.keys = self._queues.keys()
        """A live view of the keys with unfinished items."""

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

    def queued(self) -> Iterable[Item]:
        return (item for queue in self._queues.values() for item in queue or ())

    def release_slot(self, order_key: Hashable) -> None:
        """Stop counting the key's running item towards `concurrency`. The key's later items still wait for it."""
        self._running_keys.discard(order_key)

    def occupy(self, order_key: Hashable) -> None:
        """Mark an unused key as running an item that started without `take`."""
        self._queues[order_key] = None
        self._running_keys.add(order_key)

    def move(self, old_key: Hashable, new_key: Hashable) -> None:
        """Do as `done` and then `occupy`, for a key without queued items."""
        del self._queues[old_key]
        self._running_keys.discard(old_key)
        self._queues[new_key] = None
        self._running_keys.add(new_key)

    def take_waiting(self, order_key: Hashable, may_take: Callable[[Item], bool]) -> list[Item]:
        """Remove the items behind the key's running item, if all of them may be taken."""
        if not (queue := self._queues[order_key]) or not all(map(may_take, queue)):
            return []
        self._queues[order_key] = None
        self.waiting -= len(queue)
        return list(queue)

    def peek_after(self, order_key: Hashable) -> Item | None:
        """Return the item that `take` would give if the key's running item were done. Keys must take turns."""
        queue = self._queues[self._ready[0] if self._ready else order_key]  # type: ignore[index]
        return queue[0] if queue else None

    def add(self, order_key: Hashable, item: Item) -> None:
        if order_key in self._queues:
            self._queue(order_key).append(item)
        else:
            self._queues[order_key] = deque((item,))
            self._ready.append(order_key)
        self.waiting += 1

    def add_next(self, order_key: Hashable, items: list[Item]) -> None:
        """Queue items before the key's other queued items, and behind its running one."""
        if order_key not in self._queues:
            self._ready.append(order_key)
        self._queue(order_key).extendleft(reversed(items))
        self.waiting += len(items)

    def _queue(self, order_key: Hashable) -> deque[Item]:
        if (queue := self._queues.get(order_key)) is None:
            queue = self._queues[order_key] = deque()
        return queue

    def take(self) -> tuple[Hashable, Item] | None:
        """Return the next item that may start, with its key, or None."""
        if len(self._running_keys) >= self._concurrency or not self._ready:
            return None
        order_key = self._ready.popleft()
        self._running_keys.add(order_key)
        self.waiting -= 1
        queue = self._queues[order_key]
        assert queue is not None
        return order_key, queue.popleft()

    def put_back(self, order_key: Hashable, item: Item) -> None:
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
