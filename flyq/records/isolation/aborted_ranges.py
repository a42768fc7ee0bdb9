"""The offset ranges of a partition's aborted transactions (T8). No I/O.

A log can have millions of them. They are kept in blocks, so that no operation holds the GIL or the lock for long, and
loading them takes no step per range.
"""

from __future__ import annotations

import struct
import sys
import threading
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterator

_ENTRY = struct.Struct(">qqqq")
"""An aborted range: producer id, first offset, marker offset, and a lower bound for the start of all later ranges."""
RANGE_BYTES = _ENTRY.size
_BLOCK_BYTES = 2048 * RANGE_BYTES


class _Block:
    """Consecutive entries. The first lookup builds an index of them by producer.

    Attributes:
        overlapped_by: The later blocks that have a range which starts before this block's last marker.
    """

    __slots__ = ("_bounds", "_producers", "entries", "overlapped_by")

    def __init__(self, entries: bytearray) -> None:
        self.entries = entries
        self.overlapped_by: list[_Block] = []
        self._producers: array[int] | None = None
        """The producer id of each range, sorted."""
        self._bounds = array("q")
        """The first offset and marker offset of each range, in that order. One producer's bounds are sorted, because
        its ranges do not overlap."""

    def columns(self) -> tuple[array[int], array[int], array[int]]:
        """Return the producer ids, first offsets and marker offsets."""
        numbers = array("q", self.entries)
        if sys.byteorder == "little":
            numbers.byteswap()
        return numbers[::4], numbers[1::4], numbers[2::4]

    def add(self, producer_id: int, first: int, marker: int, stable: int) -> None:
        self.entries += _ENTRY.pack(producer_id, first, marker, stable)
        if self._producers is not None:
            index = bisect_right(self._producers, producer_id)
            self._producers.insert(index, producer_id)
            self._bounds[2 * index : 2 * index] = array("q", (first, marker))

    def covers(self, producer_id: int, offset: int) -> bool:
        producers = self._producers or self._build_index()
        low = bisect_left(producers, producer_id)
        return bisect_right(self._bounds, offset, 2 * low, 2 * bisect_right(producers, producer_id, low)) % 2 == 1

    def _build_index(self) -> array[int]:
        rows = sorted(zip(*self.columns(), strict=True))
        self._bounds = array("q", [bound for row in rows for bound in row[1:]])
        self._producers = array("q", [row[0] for row in rows])
        return self._producers

    def position(self, offset: int) -> int:
        """Return the position of the first entry whose marker is at or after `offset`."""
        positions = range(0, len(self.entries), RANGE_BYTES)
        return RANGE_BYTES * bisect_left(positions, offset, key=lambda at: _ENTRY.unpack_from(self.entries, at)[2])


class AbortedRanges:
    """Aborted ranges in the order of their markers. Safe to use from any thread.

    A range takes 32 bytes, and 24 more once its block has had a lookup.
    """

    def __init__(self) -> None:
        self._blocks: list[_Block] = []
        self._last_markers: list[int] = []
        """The last marker offset of each block."""
        self._count = 0
        self._lock = threading.Lock()

    def __len__(self) -> int:
        return self._count

    def add(self, aborted: tuple[int, int, int], stable_offset: int) -> None:
        """Append a range: (producer id, first offset, marker offset).

        The producer's transactional batches that start in [first offset, marker offset) are aborted. No range that is
        added later may start below `stable_offset`.
        """
        producer_id, first, marker = aborted
        with self._lock:
            if not self._blocks or len(self._blocks[-1].entries) >= _BLOCK_BYTES:
                self._blocks.append(_Block(bytearray()))
                self._last_markers.append(marker)
            self._blocks[-1].add(producer_id, first, marker, stable_offset)
            self._last_markers[-1] = marker
            self._count += 1
            self._link_last_block(first)

    def extend(self, packed: bytes) -> None:
        """Append ranges encoded by the `packed` method. Raises `ValueError`, and adds nothing, for a partial entry."""
        if len(packed) % RANGE_BYTES:
            raise ValueError(f"{len(packed)} bytes are not a whole number of aborted ranges")
        for position in range(0, len(packed), _BLOCK_BYTES):
            block = _Block(bytearray(memoryview(packed)[position : position + _BLOCK_BYTES]))
            _, firsts, markers = block.columns()
            with self._lock:
                self._blocks.append(block)
                self._last_markers.append(markers[-1])
                self._count += len(markers)
                self._link_last_block(min(firsts))

    def _link_last_block(self, first_offset: int) -> None:
        """Record that the last block has a range that starts at `first_offset`."""
        last, index = self._blocks[-1], len(self._blocks) - 2
        while index >= 0 and self._last_markers[index] > first_offset:
            if last not in (later := self._blocks[index].overlapped_by)[-1:]:
                later.append(last)
            index -= 1

    def covers(self, producer_id: int, offset: int) -> bool:
        """Return whether the producer's transactional batch that starts at `offset` is aborted."""
        with self._lock:
            index = bisect_right(self._last_markers, offset)
            if index == len(self._blocks):
                return False
            block = self._blocks[index]
            if block.covers(producer_id, offset):
                return True
            for later in block.overlapped_by:  # noqa: SIM110 (a generator would double the time of a lookup)
                if later.covers(producer_id, offset):
                    return True
            return False

    def packed(self, start: int, end: int) -> bytes:
        """Encode the ranges whose marker is in [start, end), for `extend`."""
        return b"".join(self._slices(start, end))

    def _slices(self, start: int, end: int) -> Iterator[bytearray]:
        """Yield the entries whose marker is in [start, end), one block at a time."""
        while start < end:
            with self._lock:
                index = bisect_left(self._last_markers, start)
                if index == len(self._blocks):
                    return
                block = self._blocks[index]
                entries = block.entries[block.position(start) : block.position(end)]
                start = self._last_markers[index] + 1
            yield entries

    def forget_below(self, offset: int) -> None:
        """Drop the ranges whose marker is below `offset`."""
        while self._forget_in_first_block(offset):
            pass

    def _forget_in_first_block(self, offset: int) -> bool:
        with self._lock:
            if not self._blocks or not (size := self._blocks[0].position(offset)):
                return False
            block = self._blocks[0]
            self._count -= size // RANGE_BYTES
            if size == len(block.entries):
                del self._blocks[0], self._last_markers[0]
            else:
                self._blocks[0] = _Block(block.entries[size:])
                self._blocks[0].overlapped_by = block.overlapped_by
            return True
