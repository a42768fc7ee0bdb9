"""The leader's view of one follower's progress and in-flight pushes (L3, L4).

Invariants: `matched` and `flushed` were acknowledged in this leader epoch by the follower's current incarnation, and
never decrease; `flushed <= matched`; in-flight data ends at or below `next`.
"""

from __future__ import annotations

from collections import deque

from flyq.model.token_bucket import Throttle
from flyq.replica.core.copying import Copy
from flyq.replica.core.messages import NONE

RESEND_SECONDS = 0.5
"""A push that was not answered for that long is sent again (over TCP it is only lost with its connection)."""
NOT_READY_SECONDS = 0.1
"""A follower whose metadata is behind is asked again after that."""
WATERMARK_SECONDS = 0.02
"""Between two pushes that bring nothing but a high watermark. While records keep coming it travels with them: pushes of
its own and their acks were half of all frames."""
WINDOW_PUSHES = 16
WINDOW_BYTES = 4 * 1024 * 1024
"""Pushes to one follower of one partition under way: hides the round trip, bounds what a follower must hold."""


class Progress:
    """One follower in one incarnation. `probing`: it is not known yet that the logs agree up to `next`; one push at a
    time then."""

    __slots__ = (
        "base",
        "caught_up_at",
        "copy",
        "flushed",
        "high_watermark",
        "in_flight",
        "in_flight_bytes",
        "incarnation",
        "last_matched",
        "log_start",
        "look_at",
        "mark_end",
        "mark_time",
        "matched",
        "moved_at",
        "next",
        "not_before",
        "probing",
        "reading",
        "round",
        "sent_at",
        "throttles",
        "told",
        "waiting",
        "watermark_at",
    )

    def __init__(self, incarnation: int, log_end: int, now: float) -> None:
        self.incarnation = incarnation
        self.matched = self.flushed = self.log_start = self.high_watermark = NONE
        self.next = self.base = log_end
        """Where the next push begins; where the last probe did."""
        self.throttles: tuple[Throttle, ...] = ()
        """A8: the limits that replace the broker's own while the follower is outside the quorum."""
        self.round = 0
        self.probing = True
        self.waiting = False
        """While probing: a push is unanswered."""
        self.reading = False
        """A worker reads for the next push."""
        self.in_flight: deque[tuple[int, int]] = deque()
        self.in_flight_bytes = 0
        self.sent_at = self.not_before = self.look_at = float("-inf")
        """When the last push went out; no further one before; when to look again whether it should have answered."""
        self.told = (NONE, NONE)
        """High watermark and log start of the last push."""
        self.watermark_at = float("-inf")
        """From then on a high watermark is worth a push of its own."""
        self.caught_up_at = self.mark_time = now
        self.mark_end = log_end
        self.last_matched, self.moved_at = NONE, now
        """The latest `matched` that it reported, which a reset lowers, and when that last changed."""
        self.copy: Copy | None = None
        """Set while a reassignment is adding this follower."""

    @property
    def must_flush(self) -> bool:
        """A3: whether this is a new replica that has yet to flush the records that it copies."""
        return self.copy is not None and self.flushed < self.copy.flush_target

    def may_send(self, now: float) -> bool:
        """Is there room in the window?"""
        if self.reading or now < self.not_before:
            return False
        if self.probing:
            return not self.waiting
        return len(self.in_flight) < WINDOW_PUSHES and self.in_flight_bytes < WINDOW_BYTES

    def sent(self, end: int, size: int, told: tuple[int, int], now: float) -> None:
        """A push went out that ends at `end` and carries `size` bytes."""
        self.next, self.told, self.sent_at = end, told, now
        self.waiting = self.probing
        if size:
            self.in_flight.append((end, size))
            self.in_flight_bytes += size
            if now < self.watermark_at:  # records keep coming, so the next ones can carry the high watermark
                self.watermark_at = now + WATERMARK_SECONDS

    def acknowledged(self, matched: int, flushed: int, log_start: int, high_watermark: int) -> None:
        """L4: positions only rise."""
        if matched > self.matched:
            self.matched = matched
        if flushed > self.flushed:
            self.flushed = flushed
        if log_start > self.log_start:
            self.log_start = log_start
        if high_watermark > self.high_watermark:
            self.high_watermark = high_watermark
        while self.in_flight and self.in_flight[0][0] <= self.matched:
            self.in_flight_bytes -= self.in_flight.popleft()[1]

    def rewind(self, offset: int, not_before: float = float("-inf")) -> None:
        """Go on from `offset`, and look first whether the logs agree there. Answers to earlier rounds do not move
        it again."""
        self.round += 1
        self.next = self.base = offset
        self.probing, self.waiting, self.reading = True, False, False
        self.not_before, self.look_at = not_before, float("-inf")
        self.in_flight.clear()
        self.in_flight_bytes = 0

    def note_caught_up(self, log_end: int, now: float) -> None:
        """L7: `caught_up_at` is the latest time at which the follower had all that the leader had then."""
        if self.matched >= log_end:
            self.caught_up_at, self.mark_end, self.mark_time = now, log_end, now
        elif self.matched >= self.mark_end:
            self.caught_up_at = max(self.caught_up_at, self.mark_time)
            self.mark_end, self.mark_time = log_end, now
