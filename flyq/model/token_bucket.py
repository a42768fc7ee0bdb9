"""A token bucket whose balance can be negative. The caller passes in the current time."""

from __future__ import annotations

MAX_WAIT_SECONDS = 3600.0
"""The longest wait that `TokenBucket.wait` returns. It is also the wait for a rate of 0."""


class TokenBucket:
    """A token bucket with amounts in any unit, and times in seconds of one monotonic clock. Rate 0 allows nothing."""

    __slots__ = ("_balance", "_updated_at", "burst", "rate")

    def __init__(self, rate: float, burst: float, now: float) -> None:
        """Create a full bucket that refills at `rate` units per second."""
        self.rate = rate
        self.burst = burst
        self._balance = burst
        self._updated_at = now

    def take(self, amount: float, now: float) -> None:
        """Charge for work that is already done. The balance may become negative."""
        self._balance = self.balance(now) - amount
        self._updated_at = now

    def wait(self, now: float, amount: float = 0) -> float:
        """Return the seconds until the balance is no longer negative, if `amount` were taken now."""
        if self.rate <= 0:
            return MAX_WAIT_SECONDS
        balance = self.balance(now) - amount
        return 0.0 if balance >= 0 else min(MAX_WAIT_SECONDS, -balance / self.rate)

    def has(self, amount: float, now: float) -> bool:
        return self.balance(now) >= amount

    def balance(self, now: float) -> float:
        return min(self.burst, self._balance + max(0.0, now - self._updated_at) * self.rate)


class Throttle:
    """An optional bandwidth limit in bytes per second. A transfer may exceed `burst`; the next one then waits."""

    def __init__(self, rate: int | None, burst: int = 4 * 1024 * 1024) -> None:
        self._bucket = None if rate is None else TokenBucket(rate, burst, 0.0)
        self._last_checked_at = 0.0

    def wait_until(self, now: float) -> float:
        """Return the time at which the next transfer may start."""
        self._last_checked_at = now
        return now if self._bucket is None else now + self._bucket.wait(now)

    def is_exhausted(self, now: float) -> bool:
        """Whether the next transfer must wait. Safe to call from any thread."""
        return self._bucket is not None and not self._bucket.has(1, now)

    def take(self, size: int) -> None:
        """Charge `size` bytes, as of the `now` that was last passed to `wait_until`. A negative size is a refund."""
        if self._bucket is not None:
            self._bucket.take(size, self._last_checked_at)
