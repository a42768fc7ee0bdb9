"""Decides how much time background work gets, and whether it is falling behind, from its backlog. No I/O."""

from __future__ import annotations

from math import inf

from flyq.model.limits import GIB, MIB

MAX_TIME_SHARE = 0.8
"""The work shares the GIL with requests, so it always pauses for the rest of the time."""
MAX_EXCESS_BYTES = GIB
"""The growth at which the work gets `MAX_TIME_SHARE`."""
MIN_SHRINK_RATE = MIB
"""A backlog that shrinks by fewer bytes per second than this counts as growing by the difference."""
PERIOD_SECONDS = tuple(60 * minutes for minutes in (3, 6, 12, 24, 48, 96, 192))
"""A backlog jumps when segments are sealed, and falls during passes. Only periods that span this cycle show a trend."""
GROWING_PERIODS = 3
"""A backlog keeps growing if both its minimum and its maximum have risen in this many consecutive periods."""
MIN_RISE_BYTES = 64 * MIB


class _Periods:
    """Compares a backlog's range in each period of one length with that in the period before."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._ends_at = -inf
        self._low = self._high = inf
        self._previous_low = self._previous_high = inf  # so that the first period is no rise
        self._rises = 0

    def observe(self, size: int, now: float) -> None:
        if now >= self._ends_at:
            low_has_risen = self._low > self._previous_low + MIN_RISE_BYTES
            high_has_risen = self._high > self._previous_high + MIN_RISE_BYTES
            self._rises = self._rises + 1 if low_has_risen and high_has_risen else 0
            self._previous_low, self._previous_high = self._low, self._high
            self._low, self._high, self._ends_at = size, size, now + self._seconds
        self._low, self._high = min(self._low, size), max(self._high, size)

    @property
    def keeps_growing(self) -> bool:
        return self._rises >= GROWING_PERIODS and self._low >= self._previous_low


class BacklogTrend:
    """Follows the bytes of log that one kind of work has yet to process. Any thread may read the results.

    The time share rises and falls with the backlog's changes, not with its size. So a large backlog that shrinks, as
    when an index is rebuilt, slows requests only at first.
    """

    def __init__(self, usual_share: float) -> None:
        self.size = 0
        self._usual_share = usual_share
        self._excess = self._observed_at = 0.0
        self._periods = [_Periods(seconds) for seconds in PERIOD_SECONDS]

    def observe(self, size: int, now: float) -> None:
        """Record the backlog at a monotonic time. Call this every few seconds."""
        overdue = MIN_SHRINK_RATE * (now - self._observed_at) if self.size else 0.0
        self._excess = max(0.0, min(self._excess + size - self.size + overdue, size, MAX_EXCESS_BYTES))
        self.size, self._observed_at = size, now
        for periods in self._periods:
            periods.observe(size, now)

    @property
    def keeps_growing(self) -> bool:
        """Whether the work has been falling behind for about ten minutes or longer."""
        return any(periods.keeps_growing for periods in self._periods)

    @property
    def time_share(self) -> float:
        """The fraction of the time during which the work's thread may run."""
        return self._usual_share + (MAX_TIME_SHARE - self._usual_share) * self._excess / MAX_EXCESS_BYTES
