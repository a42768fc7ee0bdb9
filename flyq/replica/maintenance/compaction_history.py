"""In-memory compaction statistics for each log since the broker started."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

import msgspec

from flyq.model.ids import PartitionId
from flyq.storage.compaction.cleaner import PassReport


class Pass(NamedTuple):
    """A completed compaction pass. `ended_ms` is wall-clock time."""

    ended_ms: int
    seconds: float
    report: PassReport


class LogHistory(msgspec.Struct):
    """The statistics of one log.

    `attempts` counts all compaction attempts, whatever their outcome, and `passes` counts the completed ones. `failed`
    is the latest error message, which a successful pass clears. `failed_ms` is the wall-clock time of that error.
    """

    attempts: int = 0
    passes: int = 0
    failures: int = 0
    reclaimed_bytes: int = 0
    reclaimed_records: int = 0
    last: Pass | None = None
    failed: str = ""
    failed_ms: int = 0


class CompactionHistory:
    """The statistics of all logs on this broker."""

    def __init__(self) -> None:
        self._logs: dict[PartitionId, LogHistory] = {}
        self.total = LogHistory()
        """Totals over all logs, including removed ones."""

    def of(self, partition_id: PartitionId) -> LogHistory:
        """Return a log's history, which is empty if compaction was never attempted."""
        return self._logs.get(partition_id) or LogHistory()

    def finished(self, partition_id: PartitionId, completed: Pass) -> None:
        """Record a pass whose compacted segments have all replaced the original ones."""
        history, report = self._count_attempt(partition_id), completed.report
        for stats in (history, self.total):
            stats.passes += 1
            stats.reclaimed_bytes += report.size_before - report.size_after
            stats.reclaimed_records += report.records_before - report.records_after
        history.last, history.failed = completed, ""

    def failed(self, partition_id: PartitionId, reason: str, now_ms: int, *, attempt: bool = True) -> None:
        """Record a failure.

        Pass `attempt=False` for a failure outside a compaction pass. It must not increase `attempts`, because callers
        that requested a pass watch that count to learn when the pass has ended.
        """
        history = self._count_attempt(partition_id) if attempt else self._logs.setdefault(partition_id, LogHistory())
        history.failures += 1
        self.total.failures += 1
        history.failed, history.failed_ms = reason, now_ms

    def nothing_to_do(self, partition_id: PartitionId) -> None:
        """Record a requested pass that found nothing to compact."""
        self._count_attempt(partition_id)

    def keep_only(self, partition_ids: Collection[PartitionId]) -> None:
        """Drop the histories of all other partitions."""
        self._logs = {p: history for p, history in self._logs.items() if p in partition_ids}

    def _count_attempt(self, partition_id: PartitionId) -> LogHistory:
        history = self._logs.setdefault(partition_id, LogHistory())
        history.attempts += 1
        return history
