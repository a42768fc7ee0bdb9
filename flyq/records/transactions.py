"""Derives a partition's open and aborted transactions from its batch headers (T8). No I/O."""

from __future__ import annotations

import struct
import threading
from array import array
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from flyq.records.header import TRANSACTIONAL, BatchHeader
from flyq.records.markers import commits, is_marker

NONE_OPEN = 2**63 - 1
"""`TransactionFold.first_open_offset` while no transaction is open. It exceeds every offset."""
_ENTRY = struct.Struct(">qqqq")
"""An aborted range: producer id, first offset, marker offset, and a lower bound for the start of all later ranges."""


class OpenTransaction(NamedTuple):
    """A transaction that has no marker yet. All fields are those of its first batch in the partition."""

    first_offset: int
    producer_epoch: int
    leader_epoch: int


class AbortedRange(NamedTuple):
    """The producer's transactional batches that start in [first_offset, marker_offset) are aborted."""

    producer_id: int
    first_offset: int
    marker_offset: int


class AbortedRanges:
    """Aborted ranges in the order of their markers, at 48 bytes each. Safe to use from any thread."""

    def __init__(self) -> None:
        self._entries = bytearray()
        self._bounds: dict[int, array[int]] = {}
        """By producer id, the first offset and marker offset of each range, in one flat array. The array is sorted,
        because a producer's ranges do not overlap."""
        self._lock = threading.Lock()

    def __len__(self) -> int:
        return len(self._entries) // _ENTRY.size

    def add(self, aborted: AbortedRange, stable_offset: int) -> None:
        """Append a range. No range that is added later may start below `stable_offset`."""
        with self._lock:
            self._entries += _ENTRY.pack(*aborted, stable_offset)
            self._add_bounds(*aborted)

    def _add_bounds(self, producer_id: int, first: int, marker: int) -> None:
        if producer_id not in self._bounds:
            self._bounds[producer_id] = array("q")
        self._bounds[producer_id].extend((first, marker))

    def overlapping(self, start: int, end: int) -> list[AbortedRange]:
        """Return the ranges that include an offset in [start, end)."""
        found = []
        with self._lock:
            for position in range(self._position(start + 1), len(self._entries), _ENTRY.size):
                producer_id, first, marker, stable = _ENTRY.unpack_from(self._entries, position)
                if first < end:
                    found.append(AbortedRange(producer_id, first, marker))
                if stable >= end:
                    break
        return found

    def covers(self, producer_id: int, offset: int) -> bool:
        """Return whether the producer's transactional batch that starts at `offset` is aborted."""
        # `overlapping` is too slow here: it would visit every abort that happened while an older transaction was open.
        with self._lock:
            return bisect_right(self._bounds.get(producer_id, ()), offset) % 2 == 1

    def forget_below(self, offset: int) -> None:
        """Drop the ranges whose marker is below `offset`."""
        with self._lock:
            end = self._position(offset)
            for producer_id, count in Counter(entry[0] for entry in _ENTRY.iter_unpack(self._entries[:end])).items():
                del self._bounds[producer_id][: 2 * count]
                if not self._bounds[producer_id]:
                    del self._bounds[producer_id]
            del self._entries[:end]

    def packed(self, start: int, end: int) -> bytes:
        """Encode the ranges whose marker is in [start, end), for `extend`."""
        with self._lock:
            return bytes(self._entries[self._position(start) : self._position(end)])

    def extend(self, packed: bytes) -> None:
        """Append ranges encoded by the `packed` method. Raises `ValueError`, and adds nothing, for a partial entry."""
        if len(packed) % _ENTRY.size:
            raise ValueError(f"{len(packed)} bytes are not a whole number of aborted ranges")
        with self._lock:
            self._entries += packed
            for producer_id, first, marker, _ in _ENTRY.iter_unpack(packed):
                self._add_bounds(producer_id, first, marker)

    def _position(self, offset: int) -> int:
        """Return the position of the first entry whose marker is at or after `offset`."""
        entries, size = self._entries, _ENTRY.size
        return size * bisect_left(range(len(self)), offset, key=lambda n: _ENTRY.unpack_from(entries, n * size)[2])


class TransactionFold:
    """The transactions of the batches seen so far. One thread calls `apply` with each header, in offset order.

    Attributes:
        open: The open transactions by producer id, oldest first.
        first_open_offset: Where the oldest open transaction starts, or `NONE_OPEN`. Other threads may read it.
        aborted: The aborted ranges. A range is added before `first_open_offset` passes it.
    """

    def __init__(self) -> None:
        self.open: dict[int, OpenTransaction] = {}
        self.first_open_offset = NONE_OPEN
        self.aborted = AbortedRanges()

    def apply(self, header: BatchHeader) -> OpenTransaction | None:
        """Account for the next batch, and return the transaction that it ends, if any."""
        if not header.attributes & TRANSACTIONAL:
            return None
        producer_id, offset, marker = header.producer_id, header.base_offset, is_marker(header)
        ended = self.open.get(producer_id)
        if ended is not None:
            if not marker and header.producer_epoch == ended.producer_epoch:
                return None
            del self.open[producer_id]
            # A marker always precedes the records of a new producer epoch (T5). If that marker was lost, the old
            # records may have been aborted, so they must not join the new transaction (T11).
            if not (marker and commits(header)):
                stable = min(self._oldest(), offset)
                self.aborted.add(AbortedRange(producer_id, ended.first_offset, offset), stable)
        if not marker:
            self.open[producer_id] = OpenTransaction(offset, header.producer_epoch, header.leader_epoch)
        self.first_open_offset = self._oldest()
        return ended

    def resume(self, transactions: Iterable[tuple[int, OpenTransaction]]) -> None:
        """Replace the open transactions with saved (producer id, transaction) pairs."""
        self.open.clear()
        self.open.update(sorted(transactions, key=lambda pair: pair[1].first_offset))
        self.first_open_offset = self._oldest()

    def _oldest(self) -> int:
        return next((transaction.first_offset for transaction in self.open.values()), NONE_OPEN)
