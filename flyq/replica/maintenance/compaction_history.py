"""In-memory compaction statistics for each log since the broker started."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

import msgspec

from flyq.model.ids import PartitionId
from flyq.storage.compaction.cleaner import PassReport


class Pass(NamedTuple):
    """One that was finished: when (wall clock, ms), how long it took, and what it did."""

    ended_ms: int
    seconds: float
    report: PassReport


class LogHistory(msgspec.Struct):
    """Of one log. `ended` counts all attempts, whatever came of them; `failed` is why the last one did not work, empty
    once one has."""

    ended: int = 0
    passes: int = 0
    failures: int = 0
    reclaimed_bytes: int = 0
    reclaimed_records: int = 0
    last: Pass | None = None
    failed: str = ""
    failed_ms: int = 0


class CompactionHistory:
    """Of all logs; those of partitions that are gone are forgotten."""

    def __init__(self) -> None:
        self._logs: dict[PartitionId, LogHistory] = {}
        self.total = LogHistory()
        """Of all together, also of those that are gone."""

    def of(self, partition_id: PartitionId) -> LogHistory:
        """That of a log; an empty one if nothing was done."""
        return self._logs.get(partition_id) or LogHistory()

    def finished(self, partition_id: PartitionId, done: Pass) -> None:
        """A pass is over, and all that it wrote is in place."""
        history, report = self._touched(partition_id), done.report
        for counted in (history, self.total):
            counted.passes += 1
            counted.reclaimed_bytes += report.size_before - report.size_after
            counted.reclaimed_records += report.records_before - report.records_after
        history.last, history.failed = done, ""

    def failed(self, partition_id: PartitionId, reason: str, now_ms: int) -> None:
        """An attempt came to nothing."""
        history = self._touched(partition_id)
        history.failures += 1
        self.total.failures += 1
        history.failed, history.failed_ms = reason, now_ms

    def nothing_to_do(self, partition_id: PartitionId) -> None:
        """Somebody asked for a pass, and there was nothing left to do."""
        self._touched(partition_id)

    def keep(self, partition_ids: Collection[PartitionId]) -> None:
        """Forget all others."""
        self._logs = {p: history for p, history in self._logs.items() if p in partition_ids}

    def _touched(self, partition_id: PartitionId) -> LogHistory:
        history = self._logs.setdefault(partition_id, LogHistory())
        history.ended += 1
        return history
