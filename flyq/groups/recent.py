"""A mapping of limited size whose entries expire."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from typing import Generic, TypeVar

K = TypeVar("K")
V = TypeVar("V")


class Recent(Generic[K, V]):
    """Keeps each entry for `seconds` after it was last put. Beyond `limit` entries, the oldest is dropped early."""

    def __init__(self, seconds: float, limit: int) -> None:
        self._seconds = seconds
        self._limit = limit
        self._entries: OrderedDict[K, tuple[float, V]] = OrderedDict()

    def __contains__(self, key: K) -> bool:
        return key in self._entries

    def get(self, key: K) -> V | None:
        return self._entries[key][1] if key in self._entries else None

    def values(self) -> Iterator[V]:
        return (value for _, value in self._entries.values())

    def put(self, key: K, value: V, now: float) -> None:
        self._entries[key] = now + self._seconds, value
        self._entries.move_to_end(key)
        if len(self._entries) > self._limit:
            self._entries.popitem(last=False)

    def discard(self, key: K) -> None:
        self._entries.pop(key, None)

    def expire(self, now: float) -> None:
        """Drop the entries whose time has passed."""
        while self._entries and next(iter(self._entries.values()))[0] <= now:
            self._entries.popitem(last=False)
