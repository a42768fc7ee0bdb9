"""Decide what share of the event loop's time TLS handshakes may take. No I/O; the caller supplies the clocks."""

from __future__ import annotations

from flyq.model.limits import BUSY_HANDSHAKE_SHARE, IDLE_HANDSHAKE_SHARE

WINDOW_SECONDS = 0.25
"""The shortest period over which the other load is measured."""
_MAX_WINDOW_SECONDS = 2.0
"""The average over a longer period says too little about the current load."""
_HEADROOM = 0.2
"""The share that a raised allowance leaves idle, so that the other load can grow."""


class HandshakeShare:
    """Raises the share from `BUSY_HANDSHAKE_SHARE` up to `IDLE_HANDSHAKE_SHARE` while the broker has time to spare."""

    def __init__(self) -> None:
        self._share = BUSY_HANDSHAKE_SHARE
        self._window_began = -_MAX_WINDOW_SECONDS
        self._cpu_before = 0.0
        self._handshake_seconds = 0.0

    def gap(self, now: float, cpu: float, cost: float) -> float:
        """Record a handshake of `cost` seconds, and return by how many seconds it must follow the previous one.

        `now` is a monotonic time, and `cpu` the CPU time of the event loop's thread.
        """
        window = now - self._window_began
        if window >= WINDOW_SECONDS:
            other_load = (cpu - self._cpu_before - self._handshake_seconds) / window
            spare = 1 - _HEADROOM - other_load if window < _MAX_WINDOW_SECONDS else 0.0
            self._share = min(max(spare, BUSY_HANDSHAKE_SHARE), IDLE_HANDSHAKE_SHARE)
            self._window_began, self._cpu_before, self._handshake_seconds = now, cpu, 0.0
        self._handshake_seconds += cost
        return cost / self._share
