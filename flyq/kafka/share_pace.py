"""Decides whether a share fetch may exceed `max.poll.records` to complete a batch (Q11)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from flyq.model.limits import MAX_UNFINISHED_RECORDS
from flyq.model.messages.share import ACCEPT, RENEW, AcknowledgedPartition, ShareFetchResult

DEFAULT_MAX_POLL_RECORDS = 500
"""Kafka's default. An application that lowers it relies on the limit."""
_LOCK_FRACTION = 0.5
"""The part of the lock duration in which a member must be able to finish the largest possible poll."""


class SharePace:
    """How fast the member of one session finished its previous poll."""

    def __init__(self) -> None:
        self._ranges: dict[tuple[int, int], tuple[int, int]] = {}
        self._delivered_at = self._lock_seconds = 0.0
        self._delivered = self._acknowledged = self._accepted = 0
        self._capacity = 0.0
        """The number of records that the member can finish well within their locks."""

    def completes_batch(self, max_records: int) -> bool:
        """Return whether a fetch for `max_records` may continue to the end of a batch."""
        return (
            max_records >= DEFAULT_MAX_POLL_RECORDS
            and self._acknowledged >= self._delivered
            and max_records + MAX_UNFINISHED_RECORDS <= self._capacity
        )

    def delivered(self, results: Iterable[ShareFetchResult], lock_ms: int, now: float) -> None:
        """Start timing a poll, unless it is empty."""
        if not (served := [result for result in results if result.acquired]):
            return
        if self._acknowledged < self._delivered:
            self._capacity = 0.0
        self._ranges = {
            (result.topic_id, result.partition): (
                min(run.first for run in result.acquired),
                max(run.last for run in result.acquired),
            )
            for result in served
        }
        self._delivered = sum(run.last - run.first + 1 for result in served for run in result.acquired)
        self._acknowledged = self._accepted = 0
        self._delivered_at, self._lock_seconds = now, lock_ms / 1000

    def acknowledged(self, partitions: Sequence[AcknowledgedPartition], now: float) -> None:
        """Count the acknowledgements that belong to the previous poll, and measure that poll once it is complete."""
        if self._acknowledged >= self._delivered:
            return
        for partition in partitions:
            first, last = self._ranges.get((partition.topic_id, partition.partition), (0, -1))
            for item in partition.acknowledgements:
                count = max(0, min(item.last, last) - max(item.first, first) + 1)
                self._acknowledged += count if item.action != RENEW else 0
                self._accepted += count if item.action == ACCEPT else 0
        if self._acknowledged < self._delivered:
            return
        # Only accepted records count, because a job can fail much faster than it succeeds.
        capacity = self._accepted * _LOCK_FRACTION * self._lock_seconds / max(now - self._delivered_at, 1e-6)
        # A few quick jobs say little about a backlog, so a small poll can only lower the estimate.
        self._capacity = capacity if self._delivered >= DEFAULT_MAX_POLL_RECORDS else min(capacity, self._capacity)
