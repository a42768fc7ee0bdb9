"""Lets fetches that wake together, and ask for the same, use the results of the first of them. No I/O.

Consumers that follow a topic wait at the same offsets, so one write wakes many equal fetches. Only the reading is
shared: each fetch has been authorized on its own, and is charged to its own quota.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple, TypeAlias

from flyq.broker.services.fetch.limits import FetchLimits
from flyq.broker.services.fetch.slots import Slot, SlotSet
from flyq.host.filesystem import Buffer
from flyq.model.messages.core import FetchResult
from flyq.replica.waiters import Watchers

Key: TypeAlias = tuple[object, ...]


class Results(NamedTuple):
    """One result for each slot, and their records. Several replies may contain these, so nothing may modify them."""

    results: list[FetchResult]
    payload: list[Buffer]


def key_of(slot_set: SlotSet, slots: Sequence[Slot], limits: FetchLimits) -> Key | None:
    """Return all that a fetch's results depend on, if it has read nothing yet. None if it has an error or disk read."""
    key: list[object] = [slot_set.reader, slot_set.incremental, slot_set.partition_count(), limits]
    for slot in slots:
        if slot.error is not None or slot.disk_read is not None:
            return None
        wanted = slot.wanted
        key += slot.partition, wanted.offset, wanted.max_bytes, wanted.leader_epoch, wanted.last_epoch
    return tuple(key)


class SharedResults:
    """The results that are still current. It is a `Watcher` of their partitions, and any change discards them all."""

    def __init__(self) -> None:
        self.is_open = False
        self._known: dict[Key, Results] = {}
        self.get = self._known.get
        self._watched: list[Watchers] = []

    @contextmanager
    def sharing(self) -> Iterator[None]:
        """Return a context in which results are kept. It must not span an `await`."""
        self.is_open = True
        try:
            yield
        finally:
            self.is_open = False
            self._known.clear()
            while self._watched:
                self._watched.pop().pop(self, None)

    def add(self, key: Key, slots: Sequence[Slot], results: Results) -> None:
        """Keep the results of one pass over `slots`, unless a slot is unread or has failed."""
        for slot, result in zip(slots, results.results, strict=True):
            if not (slot.idle and result.lease) or slot.error is not None or slot.disk_read is not None:
                return
            if slot.download is not None:
                return
            assert slot.partition is not None
            self._watched.append(watchers := slot.partition.watchers)
            watchers[self] = None
        self._known[key] = results

    def advanced(self, stable: int, watermark: int) -> None:
        """See `Watcher`."""
        self.changed()

    def changed(self) -> None:
        """See `Watcher`."""
        self._known.clear()
