"""The index of one field in a partition.

It consists of ordered, disjoint parts in files or memory; uncovered offsets are gaps. One thread builds while others
search, so the tuple of parts is replaced as a whole under the partition index's lock.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TypeAlias

from flyq.model.index_fields import IndexField
from flyq.secondary.index_file import IndexFile
from flyq.secondary.memory_part import MemoryPart
from flyq.storage.log.log import Log

AnyPiece: TypeAlias = "IndexFile | MemoryPart"


class FieldIndex:
    """The parts (`pieces`) and indexing progress of one field."""

    def __init__(self, field: IndexField, files: Sequence[IndexFile], now: float) -> None:
        self.field = field
        self.pieces: tuple[AnyPiece, ...] = tuple(files)
        self.reasons: list[tuple[int, int, str]] = []
        """(base offset, next offset, reason) of up to 16 recently discarded parts. An entry is removed when a new index
        file covers its base offset."""
        self.last_build_ms = max((file.footer.build_ms for file in files), default=0)
        self.last_built_at_ms = max((file.footer.built_ms for file in files), default=0)
        self.caught_up_at = now
        """The latest monotonic time (s) such that the index now reaches the high watermark observed at that time.
        Initially the creation time."""
        self._seen = now, 0
        """A time and the high watermark at that time. When the index reaches it, `caught_up_at` moves to that time."""

    def current(self, log: Log) -> tuple[AnyPiece, ...]:
        """Return the parts that still match the log."""
        return tuple(piece for piece in self.pieces if holds(log, piece))

    def gaps(self, log: Log, end: int) -> Iterator[tuple[int, int]]:
        """Yield the unindexed ranges between the log start offset and `end`, in order."""
        at = log.log_start_offset
        for piece in self.current(log):
            if at >= end:
                return
            if piece.base > at:
                yield at, min(piece.base, end)
            at = max(at, piece.next_offset)
        if at < end:
            yield at, end

    def reached(self, indexed_to: int, end: int, now: float) -> None:
        """Record that indexing has reached `indexed_to` at `now`, when the high watermark is `end`."""
        seen_at, seen_end = self._seen
        if indexed_to >= end:
            self.caught_up_at = now
        elif indexed_to >= seen_end:
            self.caught_up_at = max(seen_at, self.caught_up_at)
        else:
            return
        self._seen = now, end

    def part_at(self, offset: int) -> MemoryPart:
        """Return the in-memory part that ends at `offset`, or a new one that starts there."""
        for piece in self.pieces:
            if isinstance(piece, MemoryPart) and piece.next_offset == offset:
                return piece
        return MemoryPart(offset)

    def put(self, fresh: AnyPiece, instead_of: Sequence[AnyPiece] = ()) -> bool:
        """Add a part that replaces `instead_of`. If any of those is already gone, change nothing and return False."""
        if not all(piece in self.pieces for piece in instead_of):
            return False
        kept = [piece for piece in self.pieces if piece not in instead_of and piece is not fresh]
        self.pieces = tuple(sorted((*kept, fresh), key=lambda piece: piece.base))
        return True

    def drop(self, piece: AnyPiece) -> None:
        """Remove a part that is damaged or covers deleted records."""
        self.pieces = tuple(other for other in self.pieces if other is not piece)

    def drop_all(self, reason: str) -> None:
        """Remove all parts, so that the index is rebuilt."""
        if self.pieces:
            self.reasons = [(self.pieces[0].base, self.pieces[-1].next_offset, reason)]
            self.pieces = ()

    def reason(self, low: int, high: int) -> str:
        """Return why [low, high) is not indexed."""
        return next((why for a, b, why in self.reasons if a < high and low < b), "not indexed yet")

    def lost(self, piece: AnyPiece, reason: str) -> None:
        """Remove a part and record the reason."""
        self.drop(piece)
        self.reasons = [*self.reasons[-15:], (piece.base, piece.next_offset, reason)]


def holds(log: Log, piece: AnyPiece) -> bool:
    """Return whether a part still matches the log.

    Comparing the leader epoch of its last offset is enough: an offset and epoch identify all records up to that offset.
    """
    last = piece.next_offset - 1
    return log.log_start_offset <= last < log.log_end_offset and log.leader_epochs.epoch_at(last) == piece.epoch
