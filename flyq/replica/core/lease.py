"""The leader lease (L9) and the broker heartbeats that renew it (B5).

The lease runs from the send time of the latest acknowledged heartbeat, on a clock that keeps running while the host is
suspended. The lease is checked after each request is decoded, so a process that was paused for too long sees that
its lease has expired before it serves the request.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from typing import Final, NamedTuple

BROKER_HEARTBEAT_SECONDS: Final = 0.3
LEASE_SECONDS: Final = 1.0
"""Shorter than the broker session timeout (1.5 s), so the lease expires before the controller fences the broker."""
MAX_UNACKNOWLEDGED: Final = 16
"""The maximum number of unacknowledged heartbeats whose send times are remembered."""


class BrokerHeartbeat(NamedTuple):
    """One heartbeat to the Raft leader (B5).

    `incarnation` identifies this run of the broker. `applied_index` is the last Raft index that the broker has applied.
    """

    number: int
    incarnation: int
    applied_index: int


class Lease:
    """A broker's lease and heartbeat schedule. Times are in seconds."""

    def __init__(self, incarnation: int) -> None:
        self._incarnation = incarnation
        self._number = 0
        self._sent_at: dict[int, float] = {}
        self._last_acknowledged_sent_at = float("-inf")
        self._next_heartbeat_at = float("-inf")

    def next_heartbeat(self, now: float, applied_index: int) -> BrokerHeartbeat | None:
        """Return a heartbeat if one is due."""
        if now < self._next_heartbeat_at:
            return None
        self._next_heartbeat_at = now + BROKER_HEARTBEAT_SECONDS
        self._number += 1
        self._sent_at[self._number] = now
        if len(self._sent_at) > MAX_UNACKNOWLEDGED:
            del self._sent_at[next(iter(self._sent_at))]
        return BrokerHeartbeat(self._number, self._incarnation, applied_index)

    def acknowledged(self, number: int) -> None:
        """Renew the lease after the Raft leader has acknowledged heartbeat `number`."""
        sent = self._sent_at.pop(number, None)
        if sent is not None:
            self._last_acknowledged_sent_at = max(self._last_acknowledged_sent_at, sent)

    def held(self, now: float) -> bool:
        """Return whether the lease is valid, so that the broker may treat its metadata as current."""
        return now - self._last_acknowledged_sent_at < LEASE_SECONDS


class EndlessLease(Lease):
    """The lease of a broker without peers. It never expires, because no other broker can lead."""

    def held(self, now: float) -> bool:
        return True
