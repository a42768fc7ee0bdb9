"""Decides when a worker's suspect starts, and when other jobs must wait for it (Q6). No I/O."""

from __future__ import annotations

from collections.abc import Hashable
from enum import Enum, auto
from math import inf

from flyq.model.limits import MAX_UNFINISHED_RECORDS

MIN_WAIT_SECONDS = 1.0
"""A suspect that cannot start is returned after this long. Each further wait that delays jobs is twice as long."""
_WORK_PER_WAIT = 9
"""After waiting in vain for its running jobs, a worker works this many times as long before it waits again."""
_MAX_CONFIRMATION_SECONDS = 30.0
"""An unavailable partition must not keep the worker from the others indefinitely."""


class Stage(Enum):
    NONE = auto()
    DEFERRED = auto()
    """It must run alone, but delays no job. It starts only if the worker becomes idle."""
    WAITING = auto()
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
        self.reset_backoff()

    def reset_backoff(self) -> None:
        """Forget the failed waits for running jobs, because none is running."""
        self._drain_seconds = MIN_WAIT_SECONDS
        self._drain_failed_at = self._next_drain_at = -inf

    def begin(self, attempt: Hashable, now: float, *, alone: bool, busy_since: float) -> None:
        """Begin with a suspect.

        `attempt` is equal for deliveries of the same attempt. The oldest running job started at `busy_since`.
        """
        if len(self._first_seen) >= MAX_UNFINISHED_RECORDS:
            del self._first_seen[next(iter(self._first_seen))]
        waited = now - self._first_seen.setdefault(attempt, now)
        if not alone:
            stage, seconds = Stage.WAITING, MIN_WAIT_SECONDS + waited
        elif busy_since < self._drain_failed_at or now < self._next_drain_at:
            stage, seconds = Stage.DEFERRED, MIN_WAIT_SECONDS
        else:
            stage, seconds = Stage.WAITING, self._drain_seconds
        self._attempt, self.must_run_alone, self._return_at = attempt, alone, now + seconds
        self.enter(stage, now)

    def back_off(self, now: float) -> None:
        """Record that the suspect could not start in time."""
        if self.stage is Stage.WAITING and self.must_run_alone:
            self._drain_failed_at, self._next_drain_at = now, now + _WORK_PER_WAIT * self._drain_seconds
            self._drain_seconds *= 2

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
        if self.stage is Stage.DEFERRED:
            self.stage = Stage.WAITING
        return True

    def limit_confirmation(self, now: float) -> bool:
        """Let other jobs run if a finished suspect's outcome stays unsettled. Return whether that is new."""
        if self.stage is not Stage.FINISHED or not self.must_run_alone:
            return False
        self.must_run_alone = now < self.since + _MAX_CONFIRMATION_SECONDS
        return not self.must_run_alone

    @property
    def is_pending(self) -> bool:
        return self.stage in (Stage.DEFERRED, Stage.WAITING, Stage.ANNOUNCED)

    @property
    def blocks_others(self) -> bool:
        """A pending suspect blocks them too, or they would take every handler that becomes free."""
        return self.stage is not Stage.DEFERRED and (self.must_run_alone or self.is_pending)

    def may_announce(self, free: int, running: int) -> bool:
        return self.stage in (Stage.DEFERRED, Stage.WAITING) and free > 0 and not (self.must_run_alone and running)

    def must_return(self, now: float) -> bool:
        """Whether to let another worker try."""
        if self.stage is Stage.ANNOUNCED and self.must_run_alone:  # another job could now cost it its last attempt
            return now >= self.since + _MAX_CONFIRMATION_SECONDS
        return self.is_pending and now >= self._return_at
