"""The leader lease (L9) and the broker heartbeats that renew it (B5).

The lease runs from the send time of the latest acknowledged heartbeat, on a clock that includes suspend. It is checked
after each request is decoded, so a paused process finds it expired.
"""

from __future__ import annotations

from typing import NamedTuple

BEAT_SECONDS = 0.3
LEASE_SECONDS = 1.0
"""Less than a session (1.5 s): who is fenced has lost its lease before."""
MAX_OPEN = 16
"""Heartbeats without an answer that are remembered."""


class BrokerHeartbeat(NamedTuple):
    """One heartbeat to the Raft leader (B5)."""

    number: int
    incarnation: int
    applied_index: int


class Lease:
    """One broker's. Times are seconds."""

    def __init__(self, incarnation: int) -> None:
        self._incarnation = incarnation
        self._number = 0
        self._sent: dict[int, float] = {}
        self._newest_answered = float("-inf")
        self._next = float("-inf")

    def beat(self, now: float, applied_index: int) -> BrokerHeartbeat | None:
        """The heartbeat that is due now, if one is."""
        if now < self._next:
            return None
        self._next = now + BEAT_SECONDS
        self._number += 1
        self._sent[self._number] = now
        if len(self._sent) > MAX_OPEN:
            del self._sent[next(iter(self._sent))]
        return BrokerHeartbeat(self._number, self._incarnation, applied_index)

    def answered(self, number: int) -> None:
        """The Raft leader has answered heartbeat `number`."""
        sent = self._sent.pop(number, None)
        if sent is not None:
            self._newest_answered = max(self._newest_answered, sent)

    def held(self, now: float) -> bool:
        """May this broker still believe its metadata to be new enough?"""
        return now - self._newest_answered < LEASE_SECONDS

    @property
    def next_due(self) -> float:
        """When the next heartbeat is due."""
        return self._next


class EndlessLease(Lease):
    """Of a broker that is alone: nobody else can lead."""

    def held(self, now: float) -> bool:
        """Always."""
        return True
