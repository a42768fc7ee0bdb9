"""Decides how many rows the relay publishes in one transaction. No I/O."""

from __future__ import annotations

from collections.abc import Iterable

from flyq.model.limits import MIB
from flyq.outbox.rows import RowInfo

MAX_ROWS = 400
"""Deleting a batch takes two SQL parameters per row, and some SQLite builds allow only 999."""
MAX_BYTES = 4 * MIB
"""The database driver and the producer each hold copies of a batch. A larger row is published alone."""
_MAX_ADDED_SECONDS = 4.0
"""Batches grow while they take at most this much longer than a single row, and shrink otherwise.

That keeps transactions far from their timeout under a quota or on a slow link. Smaller batches do not help with a slow
broker, which delays a single row as much as a batch.
"""
_MAX_LATENCY_SECONDS = 10.0
"""A longer delay is attributed to the size of the rows."""


class Batching:
    def __init__(self) -> None:
        self.limit = 1
        self._latency = 0.0
        """The duration of the last transaction with one row, or of a faster one since."""

    def take(self, rows: Iterable[RowInfo]) -> list[RowInfo]:
        """Return the first rows, as many as fit in a batch."""
        batch: list[RowInfo] = []
        size = 0
        for row in rows:
            size += row.size
            if batch and (len(batch) >= self.limit or size > MAX_BYTES):
                break
            batch.append(row)
        return batch

    def committed(self, count: int, seconds: float) -> None:
        self._latency = min(seconds, _MAX_LATENCY_SECONDS if count == 1 else self._latency)
        if seconds - self._latency > _MAX_ADDED_SECONDS:
            self.limit = max(1, count // 2)
        elif seconds > _MAX_ADDED_SECONDS:  # the rows may have become larger, so the earlier limit is not safe
            self.limit = min(MAX_ROWS, 2 * count)
        else:
            self.limit = min(MAX_ROWS, max(self.limit, 2 * count))

    def gave_up(self, count: int, seconds: float) -> None:
        """Grow, to find further unavailable partitions together, unless the batch may have been too slow to send."""
        self.limit = 1 if seconds > _MAX_LATENCY_SECONDS else min(MAX_ROWS, max(self.limit, 2 * count))

    def aborted(self) -> None:
        """Continue with single rows, to find the one that failed."""
        self.limit = 1
