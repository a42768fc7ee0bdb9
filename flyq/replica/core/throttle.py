"""Catch-up under a throttle: followers that are far behind must not eat the disk and network of those that are not."""

from __future__ import annotations


class Throttle:
    """A bucket of bytes that fills at `rate` (bytes/s; None = no limit) up to `burst`. It may be overdrawn by one
    piece, so that a piece larger than the burst gets through."""

    def __init__(self, rate: int | None, burst: int = 4 * 1024 * 1024) -> None:
        self._rate = rate
        self._burst = burst
        self._room = float(burst)
        self._at: float | None = None

    def wait_until(self, now: float) -> float:
        """When the next piece may go (seconds); at or before `now` = at once."""
        if self._rate is None:
            return now
        if self._at is not None:
            self._room = min(self._burst, self._room + max(0.0, now - self._at) * self._rate)
        self._at = now
        return now if self._room > 0 else now - self._room / self._rate

    def is_dry(self, now: float) -> bool:
        """Would the next piece have to wait? From any thread: nothing changes."""
        if self._rate is None or self._at is None:
            return False
        return self._room + max(0.0, now - self._at) * self._rate <= 0

    def take(self, size: int) -> None:
        """`size` bytes went out."""
        if self._rate is not None:
            self._room -= size
