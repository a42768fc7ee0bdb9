"""Cache a leader's latest appends, so that followers that keep up are served without reading the log.

Invariants: the cache equals the end of the log, so any change to the log other than an append must clear the cache.
A broker's caches together hold at most `MAX_BYTES` bytes and `MAX_APPENDS` appends; the oldest are evicted first.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from typing import Final

from flyq.host.filesystem import Buffer
from flyq.replica.core.messages import copy_if_small_slice

MAX_BYTES = 16 * 1024 * 1024
MAX_APPENDS: Final = 4096


class BatchRange:
    """Whole record batches that cover the offsets [start_offset, next_offset)."""

    __slots__ = ("data", "next_offset", "start_offset")

    def __init__(self, data: Buffer, start_offset: int, next_offset: int) -> None:
        self.data = data
        self.start_offset = start_offset
        self.next_offset = next_offset


class Tails:
    """Enforces the size limits that all of a broker's tail caches share."""

    def __init__(self, max_bytes: int = MAX_BYTES, max_appends: int = MAX_APPENDS) -> None:
        self.size = 0
        self._max_bytes = max_bytes
        self._max_appends = max_appends
        self._entries: OrderedDict[tuple[int, int], tuple[Tail, int]] = OrderedDict()
        self._number = 0

    def new(self) -> Tail:
        """Create the cache for one partition and leader epoch."""
        self._number += 1
        return Tail(self, self._number)

    def added(self, tail: Tail, start: int, size: int) -> None:
        """Count a new append in `tail`, and evict the broker's oldest appends while a limit is exceeded."""
        self._entries[tail.number, start] = (tail, size)
        self.size += size
        while self.size > self._max_bytes or len(self._entries) > self._max_appends:
            next(iter(self._entries.values()))[0].drop_first()

    def dropped(self, tail: Tail, start: int) -> None:
        """Stop counting the append at offset `start`, which `tail` has evicted."""
        self.size -= self._entries.pop((tail.number, start))[1]


class Tail:
    """The latest appends of one partition in one leader epoch."""

    def __init__(self, tails: Tails, number: int) -> None:
        self.number = number
        self._tails = tails
        self._appends: deque[BatchRange] = deque()
        self._last_read: BatchRange | None = None

    def __len__(self) -> int:
        return len(self._appends)

    def add(self, data: memoryview, start: int, next_offset: int) -> None:
        """Cache an append of the offsets [start, next_offset)."""
        self._appends.append(BatchRange(copy_if_small_slice(data), start, next_offset))
        self._tails.added(self, start, len(data))

    def drop_first(self) -> None:
        """Evict the oldest append."""
        self._tails.dropped(self, self._appends.popleft().start_offset)
        self._last_read = None

    def drop_below(self, offset: int) -> None:
        """Evict the appends that lie entirely below `offset`."""
        while self._appends and self._appends[0].next_offset <= offset:
            self.drop_first()

    def clear(self) -> None:
        """Evict everything, because the log has changed or the leader epoch has ended."""
        while self._appends:
            self.drop_first()

    def read(self, offset: int, max_bytes: int) -> BatchRange | None:
        """Return about `max_bytes` of appends from `offset`, or None if no cached append begins there.

        At least one append is returned. Followers at the same offset share one buffer.
        """
        last = self._last_read
        if last is not None and last.start_offset == offset:
            return last
        if not self._appends or offset < self._appends[0].start_offset:
            return None
        if offset == self._appends[-1].start_offset:
            return self._appends[-1]
        buffers: list[Buffer] = []
        size, next_offset = 0, -1
        for batch_range in self._appends:
            data, start, end = batch_range.data, batch_range.start_offset, batch_range.next_offset
            if not buffers:
                if start > offset:
                    return None
                if start < offset:
                    continue
            elif size + len(data) > max_bytes:
                break
            buffers.append(data)
            size += len(data)
            next_offset = end
        if not buffers:
            return None
        batch_range = self._last_read = BatchRange(
            buffers[0] if len(buffers) == 1 else b"".join(buffers), offset, next_offset
        )
        return batch_range
