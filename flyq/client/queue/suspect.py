"""Decides when a worker's suspect starts, and when other jobs must wait for it (Q6). No I/O."""

from __future__ import annotations

from collections.abc import Hashable
from enum import Enum, auto

from flyq.model.limits import MAX_UNFINISHED_RECORDS

MIN_WAIT_SECONDS = 1.0
"""A suspect that cannot start is returned after this long, and after twice as long each time it comes back."""
_MAX_CONFIRMATION_SECONDS = 30.0
"""An unavailable partition must not keep the worker from the others indefinitely."""


class Stage(Enum):
    NONE = auto()
    HELD = auto()
    """It waits for a free handler or, if it must run alone, for all running jobs."""
    ANNOUNCED = auto()
    """Its `START` awaits confirmation."""
    CLEARED = auto()
    """It may run."""
    FINISHED = auto()
    """Its outcome awaits confirmation."""


class SuspectGate:
    """The progress of one suspect at a time, which has been in its `stage` since the time `since`."""

    def __init__(self) -> None:
        self.stage = Stage.NONE
        self.since = 0.0
        self.must_run_alone = False
        self._first_seen: dict[Hashable, float] = {}
        self._attempt: Hashable = None
        self._return_at = 0.0

    def hold(self, attempt: Hashable, now: float, *, alone: bool) -> None:
        """Begin with a suspect. `attempt` is equal for deliveries of the same attempt."""
        if len(self._first_seen) >= MAX_UNFINISHED_RECORDS:
            del self._first_seen[next(iter(self._first_seen))]
        waited = now - self._first_seen.setdefault(attempt, now)
        self._attempt, self.must_run_alone, self._return_at = attempt, alone, now + MIN_WAIT_SECONDS + waited
        self.enter(Stage.HELD, now)

    def enter(self, stage: Stage, now: float) -> None:
        self.stage, self.since = stage, now
        if stage is Stage.CLEARED:
            del self._first_seen[self._attempt]

    def reset(self) -> None:
        self.stage, self.must_run_alone = Stage.NONE, False

    def limit_isolation(self, seconds: float, now: float) -> bool:
        """Let other jobs run beside a suspect that has waited or run for this long. Return whether that is new."""
        if not self.must_run_alone or now - self._first_seen.get(self._attempt, self.since) < seconds:
            return False
        self.must_run_alone = False
        return True

    def limit_confirmation(self, now: float) -> bool:
        """Let other jobs run if a finished suspect's outcome stays unconfirmed. Return whether that is new."""
        if self.stage is not Stage.FINISHED or not self.must_run_alone:
            return False
        self.must_run_alone = now < self.since + _MAX_CONFIRMATION_SECONDS
        return not self.must_run_alone

    @property
    def is_pending(self) -> bool:
        return self.stage in (Stage.HELD, Stage.ANNOUNCED)

    @property
    def blocks_others(self) -> bool:
        """A pending suspect blocks them too, or they would take every handler that becomes free."""
        return self.must_run_alone or self.is_pending

    def may_announce(self, free: int, running: int) -> bool:
        return self.stage is Stage.HELD and free > 0 and not (self.must_run_alone and running)

    def must_return(self, now: float) -> bool:
        """Whether to let another worker try."""
        if self.stage is Stage.ANNOUNCED and self.must_run_alone:  # another job could now cost it its last attempt
            return now >= self.since + _MAX_CONFIRMATION_SECONDS
        return self.is_pending and now >= self._return_at
