"""Long iterations that let other tasks run. They count items instead of time, so that short ones never yield."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import AsyncIterator, Iterable, Iterator
from itertools import islice
from typing import TypeVar

T = TypeVar("T")

ITEMS_PER_TURN = 200
IDS_PER_SORT = 4_000


class Paced(AsyncIterator[T]):
    """Yields to the event loop after every `ITEMS_PER_TURN` items. Copy a collection that can change meanwhile.

    Unlike an asynchronous generator, it needs no closing after a `break`.
    """

    def __init__(self, items: Iterable[T], pause_seconds: float = 0) -> None:
        self._items, self._pause_seconds = enumerate(items), pause_seconds

    async def __anext__(self) -> T:
        for number, item in self._items:
            if number and number % ITEMS_PER_TURN == 0:
                await asyncio.sleep(self._pause_seconds)
            return item
        raise StopAsyncIteration


async def sorted_after(ids: Iterable[bytes], after: bytes) -> Iterator[bytes]:
    """Return the ids above `after` in order. They are sorted in runs, which are merged on demand."""
    runs: list[list[bytes]] = []
    remaining = iter(ids)
    while run := list(islice(remaining, IDS_PER_SORT)):
        if runs:
            await asyncio.sleep(0)
        runs.append(sorted([name for name in run if name > after]))
    return iter(heapq.merge(*runs))
