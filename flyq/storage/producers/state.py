"""The producer state of a partition, derived from the batches in its log (P2). No I/O.

Each producer has an epoch, a last append time and a window of recent batches (first and last sequence, base offset),
packed as bytes to save memory. Replicas apply the same batches and so have the same state (I13).

Times are monotonic milliseconds. Producers are ordered by last append, oldest first.

A broker can hold millions of producers that will never write again. Only the recent ones are therefore objects, which
an append changes in place. The older ones are *packed*. Packing changes neither a producer's state nor the order.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Container, Iterable, Iterator
from itertools import chain
from typing import Final

from flyq.model.limits import MAX_PRODUCERS_PER_PARTITION, PRODUCER_EXPIRY_MS
from flyq.storage.producers.evictions import FIRST_PAGE_ROW, EvictedProducers
from flyq.storage.producers.packed import PackedProducers
from flyq.storage.producers.window import ENTRY, ENTRY_SIZE, WINDOW, ProducerState, last_sequence_of

SEQUENCES = 2**31
"""Sequences count records and wrap from 2^31 - 1 to 0 (P4)."""
SEQUENCE_MASK = SEQUENCES - 1

_RETAINED_BYTES: Final = (WINDOW - 1) * ENTRY_SIZE
RECENT_PRODUCERS: Final = 8
"""Above this many recent producers, each new one packs the two longest idle. A producer that returns packs none, so any
number of them can take turns without being packed."""
PACK_AFTER_MS: Final = 60_000
"""The idle time after which `pack_idle` packs a producer."""
_MAX_IDLE_MS: Final = 2**62
_BLOCKS_PER_RECENT: Final = 6
_BLOCKS_PER_PACKED: Final = 2


class ProducerTable:
    """The producers of a partition. Above `limit`, the least recently used is evicted. Only one thread changes it."""

    def __init__(self, limit: int | None = None) -> None:
        self.limit = MAX_PRODUCERS_PER_PARTITION if limit is None else limit
        self.evicted = EvictedProducers()
        """The ids of the producers that were evicted because the table was full."""
        self.in_transaction: Container[int] = ()
        """The ids of the producers with an open transaction in the log. They neither expire nor are evicted (T8)."""
        self.replayed_batches = 0
        """The number of batches after the snapshot from which the table was restored."""
        self._packed = PackedProducers()
        self._recent: OrderedDict[int, ProducerState] = OrderedDict()
        """The producers that follow all packed ones."""
        self._seen_since_ms = -_MAX_IDLE_MS
        """No producer's last append is older, so `expire` rarely needs to look at one."""
        self._lock = threading.Lock()
        """Held to move or remove a producer, so that a worker thread's copy has each producer exactly once."""

    def __len__(self) -> int:
        return len(self._packed) + len(self._recent)

    def __iter__(self) -> Iterator[int]:
        return chain(self._packed.ids(), self._recent)

    @property
    def heap_blocks(self) -> int:
        """An estimate of the table's share of `sys.getallocatedblocks`."""
        return len(self._packed) * _BLOCKS_PER_PACKED + len(self._recent) * _BLOCKS_PER_RECENT

    def get(self, producer_id: int) -> ProducerState | None:
        """Return a producer's state for reading, even if it has expired, or None if it is unknown."""
        return self._recent.get(producer_id) or self._packed.get(producer_id)

    def live(self, producer_id: int, now_ms: int) -> ProducerState | None:
        """Like `get`, but an expired producer is removed, and the result is None."""
        state = self._recent.get(producer_id)
        if state is None:  # calling `get` would slow every append in a build that is not compiled
            state = self._packed.get(producer_id)
        if (
            state is not None
            and now_ms - state.seen_ms >= PRODUCER_EXPIRY_MS
            and producer_id not in self.in_transaction
        ):
            self._remove([producer_id])
            return None
        return state

    def appended(
        self,
        producer_id: int,
        epoch: int,
        base_sequence: int,
        last_offset_delta: int,
        base_offset: int,
        now_ms: int,
    ) -> None:
        """Record an appended batch, without validating its epoch or sequence.

        A batch that does not continue the known sequence (a new epoch, or a producer that expired on the leader) starts
        a new window. The last sequence comes from `last_offset_delta`, not from the record count, so compaction does
        not change it (S8).
        """
        recent, mask = self._recent, SEQUENCE_MASK
        first = base_sequence & mask
        last = (base_sequence + last_offset_delta) & mask
        entry = ENTRY.pack(first, last, base_offset)
        state = recent.get(producer_id)
        if state is None:
            state = self._unpack(producer_id)
        if state is not None and state.epoch == epoch and (state.last_sequence + 1) & mask == first:
            state.window = state.window[-_RETAINED_BYTES:] + entry
            state.last_sequence = last
            state.seen_ms = now_ms
            recent.move_to_end(producer_id)
            return
        recent[producer_id] = ProducerState(epoch, last, now_ms, entry)
        recent.move_to_end(producer_id)
        if len(self) > self.limit:
            self._evict(now_ms)
        if state is None:
            for _ in range(min(2, len(recent) - RECENT_PRODUCERS)):
                self._pack_oldest()

    def _evict(self, now_ms: int) -> None:
        self.expire(now_ms)
        newest = next(reversed(self._recent))
        while len(self) > self.limit:
            producer_id, seen_ms = self._next_to_evict(now_ms)
            # If every other producer has an open transaction, exceed the limit. The table is still bounded, because
            # the cluster limits the number of open transactions.
            if producer_id in (newest, -1):
                return
            # Add before removing, so that a worker thread always finds the id in the table or in `evicted`.
            self.evicted.add(producer_id, seen_ms)
            self._remove([producer_id])

    def _times(self) -> Iterator[tuple[int, int]]:
        """Iterate over each producer's id and the time of its last append, longest idle first."""
        yield from self._packed.times()
        for producer_id, state in self._recent.items():
            yield producer_id, state.seen_ms

    def _next_to_evict(self, now_ms: int) -> tuple[int, int]:
        """Return the first item of `_times` without an open transaction, or (-1, `now_ms`)."""
        for producer_id, seen_ms in self._times():
            if producer_id not in self.in_transaction:
                return producer_id, seen_ms
        return -1, now_ms

    def _remove(self, producer_ids: list[int]) -> None:
        with self._lock:
            for producer_id in producer_ids:
                if self._recent.pop(producer_id, None) is None:
                    self._packed.remove(producer_id)

    def active(self, now_ms: int, wall_ms: int) -> list[tuple[int, int, int, int]]:
        """Return the id, epoch, last sequence and wall-clock time of the last append of each unexpired producer."""
        return [
            (producer_id, epoch, last_sequence_of(window), wall_ms - idle_ms)
            for producer_id, epoch, idle_ms, window in self._producer_rows(now_ms)
            if idle_ms < PRODUCER_EXPIRY_MS or producer_id in self.in_transaction
        ]

    def longest_idle_ms(self, now_ms: int) -> int:
        """Return the idle time of the producer that would be evicted next; 0 if there is none."""
        return now_ms - self._next_to_evict(now_ms)[1]

    def expire(self, now_ms: int) -> int:
        """Remove the producers that have been idle for `PRODUCER_EXPIRY_MS`, and return their number."""
        self.evicted.expire(now_ms)
        if now_ms - self._seen_since_ms < PRODUCER_EXPIRY_MS:
            return 0
        expired = []
        for producer_id, seen_ms in self._times():
            if now_ms - seen_ms < PRODUCER_EXPIRY_MS:
                break
            if producer_id not in self.in_transaction:
                expired.append(producer_id)
        self._remove(expired)
        self._seen_since_ms = next(self._times(), (-1, now_ms))[1]
        return len(expired)

    # -- packing ------------------------------------------------------------------------------------------

    def pack_idle(self, now_ms: int) -> None:
        """Pack the producers that have been idle for `PACK_AFTER_MS`."""
        recent = self._recent
        while recent and now_ms - next(iter(recent.values())).seen_ms >= PACK_AFTER_MS:
            self._pack_oldest()
        if not recent:
            recent.clear()  # frees the hash table, which removals do not shrink

    def _pack_oldest(self) -> None:
        with self._lock:
            producer_id, state = self._recent.popitem(last=False)
            self._packed.add(producer_id, state.epoch, state.seen_ms, state.window)

    def _unpack(self, producer_id: int) -> ProducerState | None:
        """Make a packed producer the most recent one, and return its state. Return None if it is unknown."""
        state = self._packed.get(producer_id)
        if state is not None:
            with self._lock:
                self._packed.remove(producer_id)
                self._recent[producer_id] = state
        return state

    # -- snapshots ----------------------------------------------------------------------------------------

    def rows(self, now_ms: int) -> list[tuple[int, int, int, bytes]]:
        """Return the table as snapshot rows.

        The rows that hold the bitmaps of evicted ids come first. Then each producer has a row of (id, epoch, idle ms,
        window), longest idle first.
        """
        rows = self._producer_rows(now_ms)
        return self.evicted.rows(now_ms) + rows

    def _producer_rows(self, now_ms: int) -> list[tuple[int, int, int, bytes]]:
        """Return a row for each producer. A worker thread may call this during appends."""
        with self._lock:
            packed = self._packed.copy()
            # Listing the items would allocate tuples. That can start a collection, whose callbacks release the GIL.
            recent = [(producer_id, self._recent[producer_id]) for producer_id in list(self._recent)]
        rows = [(n, state.epoch, max(0, now_ms - state.seen_ms), state.window) for n, state in recent]
        return packed.rows(now_ms) + rows

    def rows_as_of(self, earlier: ProducerTable, now_ms: int) -> list[tuple[int, int, int, bytes]]:
        """Return the rows of `earlier`, which holds this partition's producer state at an earlier offset.

        Producers that are no longer in this table are omitted, and idle times are taken from this table (P4).
        """
        rows = []
        for producer_id, _, idle_ms, _ in self._producer_rows(now_ms):
            if (old := earlier.get(producer_id)) is not None:
                rows.append((producer_id, old.epoch, idle_ms, old.window))
        return self.evicted.rows(now_ms) + rows

    def load(self, rows: Iterable[tuple[int, int, int, bytes]], now_ms: int) -> None:
        """Load the output of `rows` into a new table, restoring the saved idle times.

        Raises `ValueError` for an invalid row, after which the table must not be used.
        """
        found = []
        for producer_id, epoch, idle_ms, window in rows:
            count, rest = divmod(len(window), ENTRY_SIZE)
            if rest or not 1 <= count <= WINDOW:
                raise ValueError(f"producer {producer_id} has an invalid batch window of {len(window)} bytes")
            if producer_id < 0 or not 0 <= epoch <= 32_767 or not 0 <= idle_ms < _MAX_IDLE_MS:
                raise ValueError(f"invalid producer state: id {producer_id}, epoch {epoch}, idle for {idle_ms} ms")
            first, last, _ = ENTRY.unpack_from(window, len(window) - ENTRY_SIZE)
            if first > SEQUENCE_MASK or last > SEQUENCE_MASK:
                raise ValueError(f"producer {producer_id} has invalid sequence {max(first, last)}")
            found.append((now_ms - idle_ms, producer_id, epoch, window))
        found.sort(key=lambda item: item[0])
        for seen_ms, producer_id, epoch, window in found:
            if producer_id >= FIRST_PAGE_ROW:  # not a producer: the row holds a bitmap of evicted ids
                self.evicted.load_row(producer_id, window, seen_ms)
            else:
                self._packed.add(producer_id, epoch, seen_ms, window)


def window_base_offsets(rows: Iterable[tuple[int, int, int, bytes]]) -> frozenset[int]:
    """Return the base offsets of all batches in the windows of `rows`, skipping the bitmaps of evicted ids."""
    return frozenset(base for row in rows if row[0] < FIRST_PAGE_ROW for _, _, base in ENTRY.iter_unpack(row[3]))
