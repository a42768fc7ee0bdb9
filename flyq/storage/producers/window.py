"""One producer's state in a partition (P2), with its window of recent batches.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

WINDOW: Final = 5
"""The number of batches remembered per producer. A client has at most this many in flight per partition (P4)."""

ENTRY: Final = struct.Struct(">IIQ")
_SEQUENCE_RANGE: Final = struct.Struct(">II")
ENTRY_SIZE: Final = ENTRY.size


def last_sequence_of(window: bytes) -> int:
    """Return the last sequence of the newest batch in a window."""
    last: int = ENTRY.unpack_from(window, len(window) - ENTRY_SIZE)[1]
    return last


class SeenBatch(NamedTuple):
    """The first sequence, last sequence and base offset of a batch in a producer's window."""

    first: int
    last: int
    base_offset: int


class ProducerState:
    """One producer. `last_sequence` is that of the newest batch; `window` packs the newest `WINDOW` batches."""

    __slots__ = ("epoch", "last_sequence", "seen_ms", "window")

    def __init__(self, epoch: int, last_sequence: int, seen_ms: int, window: bytes) -> None:
        self.epoch = epoch
        self.last_sequence = last_sequence
        self.seen_ms = seen_ms
        self.window = window

    @property
    def batches(self) -> list[SeenBatch]:
        """The window, oldest first."""
        return [SeenBatch._make(entry) for entry in ENTRY.iter_unpack(self.window)]

    def offset_of(self, first: int, last: int) -> int:
        """Return the base offset of the batch in the window with exactly these sequences, or -1."""
        sequences = _SEQUENCE_RANGE.pack(first, last)
        for position in range(0, len(self.window), ENTRY_SIZE):
            if self.window.startswith(sequences, position):
                return int.from_bytes(self.window[position + 8 : position + 16], "big")
        return -1
