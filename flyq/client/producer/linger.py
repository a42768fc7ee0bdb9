"""Adaptive batching: how long batches wait when `linger_ms` is not set. No I/O; time is an argument."""

from __future__ import annotations

BURST = 16
"""Records between two observations that make a producer busy."""
_MIN_SECONDS = 0.005
_MAX_SECONDS = 0.1
_SECONDS_PER_PARTITION = 0.0004
"""Several times what a batch costs the client and the broker, so that this cost stays a small share."""


class AdaptiveLinger:
    """Batches wait only while the producer is busy. They wait in common rounds, so that they share requests."""

    def __init__(self, buffer_memory: int, delivery_timeout: float) -> None:
        self.busy = False
        self._max_bytes = buffer_memory // 2  # one round fills while the previous one is in flight
        self._max_seconds = min(_MAX_SECONDS, delivery_timeout / 10)
        self._round_end = 0.0
        self._bytes = self._bytes_before_round = 0

    def ready_at(self, now: float, partitions: int) -> float:
        """Return when to send a batch that is opened now, while `partitions` partitions have undelivered records."""
        if not self.busy:
            return now
        if self._round_end <= now:
            self._round_end = now + min(max(partitions * _SECONDS_PER_PARTITION, _MIN_SECONDS), self._max_seconds)
            self._bytes_before_round = self._bytes
        return self._round_end

    def observe(self, records: int, total_bytes: int) -> bool:
        """Take the records since the last call and the bytes ever buffered. Returns whether the round ends early."""
        self.busy = records >= BURST
        self._bytes = total_bytes
        if not self._round_end or (self.busy and total_bytes - self._bytes_before_round < self._max_bytes):
            return False
        self._round_end = 0.0
        return True
