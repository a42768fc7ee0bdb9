"""Decides how many rows the relay publishes in one transaction. No I/O."""

from __future__ import annotations

from collections.abc import Iterable

from flyq.model.limits import MIB
from flyq.outbox.rows import RowInfo

MAX_ROWS = 2_000
"""A transaction costs milliseconds, whatever its size. Its checkpoint takes up to 26 bytes for each row."""
MAX_BYTES = 4 * MIB
"""The database driver and the producer each hold copies of a batch. A larger row is published alone."""
_TARGET_SECONDS = 2.0
"""Batches grow only while they take less, so that a quota or a slow link cannot make a transaction time out."""
_SMALL_ROW_BYTES = 4096
"""If one such row misses the target, the cause is a slow broker, and smaller batches do not help."""
_MAX_LATENCY_SECONDS = 10.0
"""A longer delay is attributed to the size of the rows."""
_FEW_ROWS = 32
_MAX_STALLED_BATCHES = 5
"""After this many full batches of few, small rows without growth, a single row shows whether a broker is slow."""


class Batching:
    def __init__(self) -> None:
        self.limit = 1
        self._latency = 0.0
        """The duration of the last transaction with one small row, or of a faster one since."""
        self._stalled_batches = 0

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

    def committed(self, count: int, seconds: float, largest_row: int = 0) -> None:
        """Adjust the limit to the duration of a transaction. `largest_row` is in bytes."""
        small = largest_row <= _SMALL_ROW_BYTES
        self._latency = min(seconds, _MAX_LATENCY_SECONDS if small and count == 1 else self._latency)
        limit = min(MAX_ROWS, self._next_limit(count, seconds))
        stalled = small and count < _FEW_ROWS and count == self.limit == limit
        self._stalled_batches = self._stalled_batches + 1 if stalled else 0
        self.limit = 1 if self._stalled_batches >= _MAX_STALLED_BATCHES else limit

    def _next_limit(self, count: int, seconds: float) -> int:
        broker_delay = self._latency if self._latency >= _TARGET_SECONDS else 0
        if seconds - broker_delay > 2 * _TARGET_SECONDS:
            return max(1, count // 2)
        if seconds > 2 * _TARGET_SECONDS:  # the rows may have become larger, so the earlier limit is not safe
            return 2 * count
        if broker_delay or seconds < _TARGET_SECONDS:
            return max(self.limit, 2 * count)
        return self.limit

    def gave_up(self, count: int, seconds: float) -> None:
        """Grow, to find further unavailable partitions together, unless the batch may have been too slow to send."""
        self.limit = 1 if seconds > _MAX_LATENCY_SECONDS else min(MAX_ROWS, max(self.limit, 2 * count))

    def aborted(self) -> None:
        """Continue with single rows, to find the one that failed."""
        self.limit = 1
