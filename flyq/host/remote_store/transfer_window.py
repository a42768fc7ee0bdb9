"""Fits the transfers in one direction of the link to the remote store to that link's rate (U13). No I/O."""

from __future__ import annotations

from typing import NamedTuple

from flyq.model.limits import KIB, MIB

SMALL_BYTES = 64 * KIB
"""A smaller transfer needs no room in a window, so that markers and indexes never wait for blocks."""
_FIRST_BYTES = 8 * MIB
_SLOWEST_BYTES_PER_SECOND = 16 * KIB
_MARGIN = 4
"""A deadline is this many times the expected duration."""


class Transfer(NamedTuple):
    """A running transfer, which may take `seconds`. `delivered` is what the window had delivered at its start."""

    size: int
    seconds: float
    began: float
    delivered: int


class TransferWindow:
    """Admits as many bytes as the link carries in a fraction of `deadline_seconds`, but always one transfer.

    A store's client shows no progress within a request, so the rate is that of the transfers which have ended.
    """

    def __init__(self, deadline_seconds: float) -> None:
        self._deadline_seconds = deadline_seconds
        self._limit: float = _FIRST_BYTES
        self._running = self._delivered = 0
        self._seconds_per_byte = 0.0

    def has_room(self, size: int) -> bool:
        return not self._running or self._running + size <= self._limit

    def start(self, size: int, now: float) -> Transfer:
        """Admit a transfer. The caller must `end` it."""
        self._running += size
        allowed = size * min(self._seconds_per_byte, 1 / _SLOWEST_BYTES_PER_SECOND)
        return Transfer(size, max(self._deadline_seconds, allowed), now, self._delivered)

    def succeeded(self, transfer: Transfer, now: float) -> None:
        self._delivered += transfer.size
        self._seconds_per_byte = _MARGIN * (now - transfer.began) / transfer.size
        self._measure(transfer, now)

    def failed(self, transfer: Transfer, now: float) -> None:
        """After a slow failure, the next attempt gets twice as long, and fewer run unless others have progressed."""
        if (seconds := now - transfer.began) > transfer.seconds / 2:
            self._seconds_per_byte = 2 * seconds / transfer.size
            self._measure(transfer, now)

    def end(self, transfer: Transfer) -> None:
        self._running -= transfer.size

    def _measure(self, transfer: Transfer, now: float) -> None:
        seconds, target = max(now - transfer.began, 1e-6), self._deadline_seconds / _MARGIN
        limit = (self._delivered - transfer.delivered) / seconds * target
        # A quick transfer may have had the link to itself, so it shows only a lower bound.
        self._limit = limit if seconds > target else max(self._limit, limit)
