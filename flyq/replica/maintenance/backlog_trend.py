"""Decides how much time background work gets, and whether it is falling behind, from its backlog. No I/O."""

from __future__ import annotations

from flyq.model.limits import GIB, MIB

MAX_TIME_SHARE = 0.8
"""The work shares the GIL with requests, so it always pauses for the rest of the time."""
MAX_EXCESS_BYTES = GIB
"""The growth at which the work gets `MAX_TIME_SHARE`."""
MIN_SHRINK_RATE = MIB
"""A backlog that shrinks by fewer bytes per second than this counts as growing by the difference."""
PERIOD_SECONDS = 180.0
GROWING_PERIODS = 3
"""A backlog keeps growing if its minimum has risen in this many periods, and has not fallen in between."""
MIN_RISE_BYTES = 64 * MIB


class BacklogTrend:
    """Follows the bytes of log that one kind of work has yet to process. Any thread may read the results.

    The time share rises and falls with the backlog's changes, not with its size. So a large backlog that shrinks, as
    when an index is rebuilt, slows requests only at first.
    """

    def __init__(self, usual_share: float) -> None:
        self.size = 0
        self._usual_share = usual_share
        self._excess = 0.0
        self._observed_at = self._period_ends_at = 0.0
        self._minimum = self._rises = 0
        self._level = 0
        """The minimum at the latest rise, or the smallest size since then."""

    def observe(self, size: int, now: float) -> None:
        """Record the backlog at a monotonic time. Call this every few seconds."""
        overdue = MIN_SHRINK_RATE * (now - self._observed_at) if self.size else 0.0
        self._excess = max(0.0, min(self._excess + size - self.size + overdue, size, MAX_EXCESS_BYTES))
        self.size, self._observed_at = size, now
        # Minimums are compared because a backlog also grows for a while whenever a segment is sealed.
        self._minimum = min(self._minimum, size)
        if size < self._level:
            self._level, self._rises = size, 0
        if now >= self._period_ends_at:
            if self._minimum >= self._level + MIN_RISE_BYTES:
                self._level, self._rises = self._minimum, self._rises + 1
            self._minimum, self._period_ends_at = size, now + PERIOD_SECONDS

    @property
    def keeps_growing(self) -> bool:
        """Whether the work has been falling behind for several minutes."""
        return self._rises >= GROWING_PERIODS

    @property
    def time_share(self) -> float:
        """The fraction of the time during which the work's thread may run."""
        return self._usual_share + (MAX_TIME_SHARE - self._usual_share) * self._excess / MAX_EXCESS_BYTES
