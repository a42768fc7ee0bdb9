"""The secondary index of one record field in one partition.

The index consists of parts, each in a file or in memory, that cover ordered, disjoint offset ranges. A range that no
part covers is a gap. One thread builds the index while others search it, so the tuple of parts is only replaced as a
whole, while the caller holds the lock of the partition's indexes.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TypeAlias

from flyq.model.index_fields import IndexField
from flyq.secondary.index_file import IndexFile
from flyq.secondary.memory_part import MemoryPart
from flyq.storage.log.log import Log

AnyPart: TypeAlias = "IndexFile | MemoryPart"


class FieldIndex:
    """The parts and indexing progress of one field."""

    def __init__(self, field: IndexField, files: Sequence[IndexFile], now: float) -> None:
        self.field = field
        self.parts: tuple[AnyPart, ...] = tuple(files)
        self.discard_reasons: list[tuple[int, int, str]] = []
        """(base offset, next offset, reason) of up to 16 recently discarded parts. An entry is removed when a new index
        file covers its base offset."""
        self.last_build_ms = max((file.footer.build_ms for file in files), default=0)
        """How long the last build of an index file took. `last_built_at_ms` is the wall-clock time of that build."""
        self.last_built_at_ms = max((file.footer.built_ms for file in files), default=0)
        self.caught_up_at = now
        """The index covers all records that were committed at this monotonic time (s). It is used to report the
        lag. Its initial value is the time at which this object was created."""
        self._catch_up_target = now, 0
        """A time, and the high watermark at that time. When indexing reaches that offset, `caught_up_at` moves to that
        time."""

    def valid_parts(self, log: Log) -> tuple[AnyPart, ...]:
        """Return the parts that still match the log."""
        return tuple(part for part in self.parts if matches_log(log, part))

    def gaps(self, log: Log, end: int) -> Iterator[tuple[int, int]]:
        """Yield the unindexed ranges between the log start offset and `end`, in order."""
        offset = log.log_start_offset
        for part in self.valid_parts(log):
            if offset >= end:
                return
            if part.base > offset:
                yield offset, min(part.base, end)
            offset = max(offset, part.next_offset)
        if offset < end:
            yield offset, end

    def record_progress(self, indexed_to: int, end: int, now: float) -> None:
        """Record that indexing has reached `indexed_to` at `now`, when the high watermark is `end`."""
        target_time, target_offset = self._catch_up_target
        if indexed_to >= end:
            self.caught_up_at = now
        elif indexed_to >= target_offset:
            self.caught_up_at = max(target_time, self.caught_up_at)
        else:
            return
        self._catch_up_target = now, end

    def memory_part_ending_at(self, offset: int) -> MemoryPart:
        """Return the in-memory part that ends at `offset`, or a new one that starts there."""
        for part in self.parts:
            if isinstance(part, MemoryPart) and part.next_offset == offset:
                return part
        return MemoryPart(offset)

    def put(self, new_part: AnyPart, replaced: Sequence[AnyPart] = ()) -> bool:
        """Add `new_part` and remove the `replaced` parts. If any of those is gone, change nothing and return False."""
        if not all(part in self.parts for part in replaced):
            return False
        kept = [part for part in self.parts if part not in replaced and part is not new_part]
        self.parts = tuple(sorted((*kept, new_part), key=lambda part: part.base))
        return True

    def drop(self, part: AnyPart) -> None:
        """Remove a part that is damaged or covers deleted records."""
        self.parts = tuple(other for other in self.parts if other is not part)

    def drop_all(self, reason: str) -> None:
        """Remove all parts, so that the index is rebuilt."""
        if self.parts:
            self.discard_reasons = [(self.parts[0].base, self.parts[-1].next_offset, reason)]
            self.parts = ()

    def gap_reason(self, low: int, high: int) -> str:
        """Return why [low, high) is not indexed."""
        return next((reason for a, b, reason in self.discard_reasons if a < high and low < b), "not indexed yet")

    def discard(self, part: AnyPart, reason: str) -> None:
        """Remove a part and record the reason."""
        self.drop(part)
        self.discard_reasons = [*self.discard_reasons[-15:], (part.base, part.next_offset, reason)]


def matches_log(log: Log, part: AnyPart) -> bool:
    """Return whether a part still matches the log.

    Comparing the leader epoch of its last offset is enough: an offset and epoch identify all records up to that offset.
    """
    last = part.next_offset - 1
    return log.log_start_offset <= last < log.log_end_offset and log.leader_epochs.epoch_at(last) == part.epoch
