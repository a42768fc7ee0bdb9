"""The in-memory Raft log: contiguous entries after a base index, with non-decreasing terms."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from flyq.raft.journal_format import Entry

ENTRY_COST = 32
"""Bytes of an entry beside its command, in messages and memory, roughly."""


def cost(entry: Entry) -> int:
    """Bytes that count against windows and batches."""
    return len(entry.command) + ENTRY_COST


def total_cost(entries: Sequence[Entry]) -> int:
    """The sum of `cost`, without a call for each entry."""
    return sum([len(entry.command) for entry in entries]) + len(entries) * ENTRY_COST


class RaftLog:
    """Invariant: `entries[i].index == base_index + 1 + i`. `base` is the entry before the first (0, 0 at first)."""

    def __init__(self, base_index: int = 0, base_term: int = 0, entries: Iterable[Entry] = ()) -> None:
        self.base_index = base_index
        self.base_term = base_term
        self._entries = list(entries)
        self._update_last()

    def _update_last(self) -> None:
        self.last_index = self.base_index + len(self._entries)
        self.last_term = self._entries[-1].term if self._entries else self.base_term

    def term_at(self, index: int) -> int | None:
        """Term of an entry or of the base; None outside."""
        if index == self.base_index:
            return self.base_term
        if self.base_index < index <= self.last_index:
            return self._entries[index - self.base_index - 1].term
        return None

    def append(self, entry: Entry) -> None:
        """Add one; its index must follow."""
        if entry.index != self.last_index + 1 or entry.term < self.last_term:
            raise ValueError(f"entry {entry.index} of term {entry.term} does not follow {self.last_index}")
        self._entries.append(entry)
        self.last_index, self.last_term = entry.index, entry.term

    def slice(self, first: int, last: int) -> tuple[Entry, ...]:
        """Entries `first` to `last`, both held."""
        if first <= self.base_index:
            raise ValueError(f"entry {first} was compacted; the log starts after index {self.base_index}")
        return tuple(self._entries[first - self.base_index - 1 : last - self.base_index])

    def batch(self, first: int, max_bytes: int, max_entries: int) -> tuple[tuple[Entry, ...], int]:
        """Entries from `first` on, at least one if there is one, and what they cost."""
        at = first - self.base_index - 1
        size, stop = 0, at
        end = min(len(self._entries), at + max_entries)
        while stop < end:
            more = len(self._entries[stop].command) + ENTRY_COST
            if size + more > max_bytes and stop > at:
                break
            size += more
            stop += 1
        return tuple(self._entries[at:stop]), size

    def truncate_from(self, index: int) -> None:
        """Forget the entries from `index` on."""
        del self._entries[index - self.base_index - 1 :]
        self._update_last()

    def first_of_term_at(self, index: int) -> int:
        """The first index of the run of one term that holds `index`."""
        term = self.term_at(index)
        while index > self.base_index + 1 and self.term_at(index - 1) == term:
            index -= 1
        return index

    def compact(self, index: int) -> None:
        """Make `index` the base."""
        term = self.term_at(index)
        if term is None or index <= self.base_index:
            return
        del self._entries[: index - self.base_index]
        self.base_index, self.base_term = index, term

    def tail_start(self, max_bytes: int) -> int:
        """The smallest index behind which all entries cost at most `max_bytes`."""
        size, at = 0, len(self._entries)
        while at > 0:
            size += cost(self._entries[at - 1])
            if size > max_bytes:
                break
            at -= 1
        return self.base_index + at

    def reset(self, index: int, term: int) -> None:
        """Start over, empty, behind a snapshot."""
        self.base_index, self.base_term = index, term
        self._entries.clear()
        self._update_last()
