"""Limit the bandwidth of follower catch-up and background work, to protect live traffic."""

from __future__ import annotations

from flyq.security.bucket import TokenBucket


class Throttle:
    """An optional bandwidth limit in bytes per second. One transfer may overdraw it, so it may exceed `burst`."""

    def __init__(self, rate: int | None, burst: int = 4 * 1024 * 1024) -> None:
        self._bucket = None if rate is None else TokenBucket(rate, burst, 0.0)
        self._now = 0.0

    def wait_until(self, now: float) -> float:
        """Return the time at which the next transfer may start."""
        self._now = now
        return now if self._bucket is None else now + self._bucket.wait(now)

    def is_exhausted(self, now: float) -> bool:
        """Whether the next transfer must wait. Safe to call from any thread."""
        return self._bucket is not None and not self._bucket.has(1, now)

    def take(self, size: int) -> None:
        """Charge `size` bytes at the time of the last `wait_until`. A negative size is a refund."""
        if self._bucket is not None:
            self._bucket.take(size, self._now)
