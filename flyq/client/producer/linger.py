"""Adaptive batching: how long batches wait when `linger_ms` is not set. Does no I/O and reads no clock."""

from __future__ import annotations

MIN_BUSY_RECORDS = 16
"""The producer counts as busy if at least this many records are sent between two calls of `observe`."""
_MIN_SECONDS = 0.005
_MAX_SECONDS = 0.1
_SECONDS_PER_PARTITION = 0.0004
"""The delay added for each partition with undelivered records. It is several times the CPU time that sending a batch
takes, so that the per-batch overhead stays a small part of the producer's time."""


class AdaptiveLinger:
    """Delays batches only while the producer is busy.

    All batches that are opened during one delay become ready at its end, so that they are sent together.
    """

    def __init__(self, buffer_memory: int, delivery_timeout: float) -> None:
        self.busy = False
        self._max_bytes = buffer_memory // 2  # one half fills while the other is in flight
        self._max_seconds = min(_MAX_SECONDS, delivery_timeout / 10)
        self._delay_end = 0.0
        self._bytes = self._bytes_before_delay = 0

    def ready_at(self, now: float, partitions: int) -> float:
        """Return when to send a batch that is opened now, while `partitions` partitions have undelivered records."""
        if not self.busy:
            return now
        if self._delay_end <= now:
            self._delay_end = now + min(max(partitions * _SECONDS_PER_PARTITION, _MIN_SECONDS), self._max_seconds)
            self._bytes_before_delay = self._bytes
        return self._delay_end

    def observe(self, records: int, total_bytes: int) -> bool:
        """Update `busy`, and return whether to end the delay early: the producer is not busy, or has buffered enough.

        `records` counts the records sent since the last call, and `total_bytes` all bytes ever buffered.
        """
        self.busy = records >= MIN_BUSY_RECORDS
        self._bytes = total_bytes
        if not self._delay_end or (self.busy and total_bytes - self._bytes_before_delay < self._max_bytes):
            return False
        self._delay_end = 0.0
        return True
