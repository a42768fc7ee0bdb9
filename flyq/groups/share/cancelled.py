"""The cancelled jobs of one share group in one partition, on its leader, without I/O (Q19)."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable

from flyq.model.errors import GroupFull
from flyq.model.queues.cancellations import Cancellation, decode_cancellations, encode_cancellations


class CancelledJobs:
    """The stored list, without the records from `lost_from` on (Q10).

    Attributes:
        rows: The cancellations by offset, oldest first.
    """

    def __init__(self, stored: bytes | None, lost_from: int | None) -> None:
        self.rows = {row.offset: row for row in decode_cancellations(stored, lost_from)}
        self._offsets = sorted(self.rows)
        self._changed_seq = 0
        self._is_changed = bool(stored) and lost_from is not None

    def first_from(self, offset: int, limit: int) -> int:
        """Return the first cancelled offset from `offset` on, or `limit` if that is lower."""
        position = bisect_left(self._offsets, offset)
        return min(self._offsets[position], limit) if position < len(self._offsets) else limit

    def add(self, row: Cancellation, capacity: int, is_finished: Callable[[int], bool]) -> None:
        """Add a job. A full list forgets the oldest that no longer needs it. Raises `GroupFull`."""
        if len(self.rows) >= capacity:
            if (oldest := next(filter(is_finished, self.rows), None)) is None:
                raise GroupFull(
                    f"{len(self.rows):,} cancelled jobs of this partition are still ahead of the workers; "
                    "let them continue, or skip the jobs with reset-offsets"
                )
            del self.rows[oldest]
            self._offsets.remove(oldest)
        self.rows[row.offset], self._is_changed = row, True
        insort(self._offsets, row.offset)

    def checkpoint(self, seq: int, stored_seq: int) -> bytes | None:
        """Return the list for checkpoint `seq`, or None if all changes are stored."""
        if self._is_changed:
            self._changed_seq, self._is_changed = seq, False
        return encode_cancellations(self.rows.values()) if self._changed_seq > stored_seq else None
