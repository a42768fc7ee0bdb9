"""The state of producers that have stopped writing, in a form that the garbage collector does not track.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from typing import Final

from flyq.storage.producers.window import ProducerState, last_sequence_of

_HEAD: Final = struct.Struct(">qi")
"""The time of the last append and the epoch. The window follows."""
_HEAD_SIZE: Final = _HEAD.size
_ENTRIES_PER_GAP: Final = 16


class PackedProducers:
    """Maps producer ids to their state, in the order in which they were added."""

    def __init__(self) -> None:
        self._entries: dict[int, bytes] = {}
        self._gaps = 0

    def __len__(self) -> int:
        return len(self._entries)

    def ids(self) -> Iterator[int]:
        """Iterate over the producer ids."""
        return iter(self._entries)

    def get(self, producer_id: int) -> ProducerState | None:
        """Return a copy of a producer's state, or None."""
        entry = self._entries.get(producer_id)
        if entry is None:
            return None
        seen_ms, epoch = _HEAD.unpack_from(entry)
        window = entry[_HEAD_SIZE:]
        return ProducerState(epoch, last_sequence_of(window), seen_ms, window)

    def times(self) -> Iterator[tuple[int, int]]:
        """Iterate over each producer's id and the time of its last append."""
        for producer_id, entry in self._entries.items():
            yield producer_id, _HEAD.unpack_from(entry)[0]

    def rows(self, now_ms: int) -> list[tuple[int, int, int, bytes]]:
        """Return each producer's id, epoch, idle time in ms and window."""
        rows = []
        for producer_id, entry in self._entries.items():
            seen_ms, epoch = _HEAD.unpack_from(entry)
            rows.append((producer_id, epoch, max(0, now_ms - seen_ms), entry[_HEAD_SIZE:]))
        return rows

    def add(self, producer_id: int, epoch: int, seen_ms: int, window: bytes) -> None:
        """Add a producer after all others."""
        self._entries[producer_id] = _HEAD.pack(seen_ms, epoch) + window

    def remove(self, producer_id: int) -> None:
        """Remove a producer. Raises `KeyError` if there is none."""
        del self._entries[producer_id]
        self._gaps += 1
        # A deletion leaves a gap in a dict, which takes memory and slows the search for the first entry.
        if self._gaps * _ENTRIES_PER_GAP > len(self._entries):
            self._entries, self._gaps = {**self._entries}, 0  # `copy`, and `dict` in mypyc, keep the gaps

    def copy(self) -> PackedProducers:
        """Return a copy, without a step of Python code per producer."""
        copy = PackedProducers()
        copy._entries = self._entries.copy()
        return copy
