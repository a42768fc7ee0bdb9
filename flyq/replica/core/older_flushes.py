"""Detects another flush policy on a broker of a release up to 0.10.0, which neither states nor adopts one (F11).

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from typing import Final

from flyq.replica.core.messages import NONE, PartitionPush

WAITING_SECONDS: Final = 0.4
"""Less than the interval at which a leader repeats its request for an ack (L3)."""
UNFLUSHED_SECONDS: Final = 5.0
"""Much longer than the time by which two brokers can differ in applying a topic's new flush policy."""


class OlderLeader:
    """A follower's view of a leader that does not state its policy, during one leader epoch."""

    def __init__(self) -> None:
        self.awaits_flushes = False
        """Whether the leader's high watermark has stalled, as it does if the leader's policy is `group`."""
        self._offsets = (NONE, NONE)
        self._progressed_at = 0.0

    def pushed(self, push: PartitionPush, now: float) -> None:
        """Observe a push."""
        offsets = (push.high_watermark, push.log_start)
        ends_idle_time = len(push.data) > 0 and push.high_watermark > push.prev_offset
        if offsets != self._offsets or ends_idle_time:
            self._offsets = offsets
            self._progressed_at = now
        elif now - self._progressed_at >= WAITING_SECONDS:
            self.awaits_flushes = True


class OlderFollower:
    """The view that a leader with the policy `group` has of a follower that does not adopt it."""

    def __init__(self) -> None:
        self.defers_flushes = False
        """Whether the follower keeps acknowledging unflushed records, which it never does under `group`."""
        self._matched = NONE
        self._first_unflushed_at: float | None = None

    def acknowledged(self, matched: int, flushed: int, now: float) -> None:
        """Observe an ack."""
        if flushed < matched:
            if self._first_unflushed_at is None:
                self._first_unflushed_at = now
            self.defers_flushes = now - self._first_unflushed_at >= UNFLUSHED_SECONDS
        elif matched > self._matched:  # an ack that only reports a periodic flush proves nothing
            self._first_unflushed_at = None
            self.defers_flushes = False
        self._matched = matched
