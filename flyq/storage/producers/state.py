"""The producer state of a partition, derived from the batches in its log (P2). No I/O.

Each producer has an epoch, a last append time and a window of recent batches (first and last sequence, base offset),
packed as bytes to save memory. Replicas apply the same batches and so have the same state (I13).

Times are monotonic milliseconds. Producers are ordered by last append, oldest first.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container, Iterable, Iterator
from typing import Final

from flyq.model.limits import MAX_PRODUCERS_PER_PARTITION, PRODUCER_EXPIRY_MS
from flyq.storage.producers.evictions import FIRST_PAGE_ROW, EvictedProducers
from flyq.storage.producers.window import ENTRY, ENTRY_SIZE, WINDOW, ProducerState

SEQUENCES = 2**31
"""Sequences count records and wrap from 2^31 - 1 to 0 (P4)."""
SEQUENCE_MASK = SEQUENCES - 1

_RETAINED_BYTES: Final = (WINDOW - 1) * ENTRY_SIZE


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
        self._states: OrderedDict[int, ProducerState] = OrderedDict()

    def __len__(self) -> int:
        return len(self._states)

    def __iter__(self) -> Iterator[int]:
        return iter(self._states)

    def live(self, producer_id: int, now_ms: int) -> ProducerState | None:
        """Return a producer's state, or None if it is unknown or has expired. An expired producer is removed."""
        state = self._states.get(producer_id)
        if (
            state is not None
            and now_ms - state.seen_ms >= PRODUCER_EXPIRY_MS
            and producer_id not in self.in_transaction
        ):
            del self._states[producer_id]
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
        states, mask = self._states, SEQUENCE_MASK
        first = base_sequence & mask
        last = (base_sequence + last_offset_delta) & mask
        entry = ENTRY.pack(first, last, base_offset)
        state = states.get(producer_id)
        if state is not None and state.epoch == epoch and (state.last_sequence + 1) & mask == first:
            state.window = state.window[-_RETAINED_BYTES:] + entry
            state.last_sequence = last
            state.seen_ms = now_ms
            states.move_to_end(producer_id)
            return
        states[producer_id] = ProducerState(epoch, last, now_ms, entry)
        states.move_to_end(producer_id)
        if len(states) > self.limit:
            self._evict(now_ms)

    def _evict(self, now_ms: int) -> None:
        self.expire(now_ms)
        newest = next(reversed(self._states))
        while len(self._states) > self.limit:
            producer_id, state = next(self._evictable(), (newest, self._states[newest]))
            # If every other producer has an open transaction, exceed the limit. The table is still bounded, because
            # the cluster limits the number of open transactions.
            if producer_id == newest:
                return
            # Add before deleting, so that a worker thread always finds the id in `_states` or in `evicted`.
            self.evicted.add(producer_id, state.seen_ms)
            del self._states[producer_id]

    def _evictable(self) -> Iterator[tuple[int, ProducerState]]:
        """Iterate over the producers without an open transaction, longest idle first."""
        for producer_id, state in self._states.items():
            if producer_id not in self.in_transaction:
                yield producer_id, state

    def active(self, now_ms: int, wall_ms: int) -> list[tuple[int, int, int, int]]:
        """Return the id, epoch, last sequence and wall-clock time of the last append of each unexpired producer."""
        return [
            (producer_id, state.epoch, state.last_sequence, wall_ms - (now_ms - state.seen_ms))
            for producer_id, state in list(self._states.items())
            if now_ms - state.seen_ms < PRODUCER_EXPIRY_MS or producer_id in self.in_transaction
        ]

    def longest_idle_ms(self, now_ms: int) -> int:
        """Return the idle time of the producer that would be evicted next; 0 if there is none."""
        return next((now_ms - state.seen_ms for _, state in self._evictable()), 0)

    def expire(self, now_ms: int) -> int:
        """Remove the producers that have been idle for `PRODUCER_EXPIRY_MS`, and return their number."""
        self.evicted.expire(now_ms)
        expired = []
        for producer_id, state in self._evictable():
            if now_ms - state.seen_ms < PRODUCER_EXPIRY_MS:
                break
            expired.append(producer_id)
        for producer_id in expired:
            del self._states[producer_id]
        return len(expired)

    # -- snapshots ----------------------------------------------------------------------------------------

    def rows(self, now_ms: int) -> list[tuple[int, int, int, bytes]]:
        """Return the table as snapshot rows.

        The rows that hold the bitmaps of evicted ids come first. Then each producer has a row of (id, epoch, idle ms,
        window), longest idle first.
        """
        states = list(self._states.items())
        rows = [
            (producer_id, state.epoch, max(0, now_ms - state.seen_ms), state.window) for producer_id, state in states
        ]
        return self.evicted.rows(now_ms) + rows

    def rows_as_of(self, earlier: ProducerTable, now_ms: int) -> list[tuple[int, int, int, bytes]]:
        """Return the rows of `earlier`, which holds this partition's producer state at an earlier offset.

        Producers that are no longer in this table are omitted, and idle times are taken from this table (P4).
        """
        states = list(self._states.items())
        found = [(producer_id, state.seen_ms, earlier._states.get(producer_id)) for producer_id, state in states]
        rows = [(n, old.epoch, max(0, now_ms - seen), old.window) for n, seen, old in found if old is not None]
        return self.evicted.rows(now_ms) + rows

    def load(self, rows: Iterable[tuple[int, int, int, bytes]], now_ms: int) -> None:
        """Load the output of `rows`, restoring the saved idle times.

        Raises `ValueError` for an invalid row, after which the table must not be used.
        """
        found = []
        for producer_id, epoch, idle_ms, window in rows:
            count, rest = divmod(len(window), ENTRY_SIZE)
            if rest or not 1 <= count <= WINDOW:
                raise ValueError(f"producer {producer_id} has an invalid batch window of {len(window)} bytes")
            if producer_id < 0 or not 0 <= epoch <= 32_767 or idle_ms < 0:
                raise ValueError(f"invalid producer state: id {producer_id}, epoch {epoch}, idle for {idle_ms} ms")
            first, last, _ = ENTRY.unpack_from(window, len(window) - ENTRY_SIZE)
            if first > SEQUENCE_MASK or last > SEQUENCE_MASK:
                raise ValueError(f"producer {producer_id} has invalid sequence {max(first, last)}")
            found.append((now_ms - idle_ms, producer_id, ProducerState(epoch, last, now_ms - idle_ms, window)))
        found.sort(key=lambda item: item[0])
        for _, producer_id, state in found:
            if producer_id >= FIRST_PAGE_ROW:  # not a producer: the row holds a bitmap of evicted ids
                self.evicted.load_row(producer_id, state.window, state.seen_ms)
            else:
                self._states[producer_id] = state


def window_base_offsets(rows: Iterable[tuple[int, int, int, bytes]]) -> frozenset[int]:
    """Return the base offsets of all batches in the windows of `rows`, skipping the bitmaps of evicted ids."""
    return frozenset(base for row in rows if row[0] < FIRST_PAGE_ROW for _, _, base in ENTRY.iter_unpack(row[3]))
