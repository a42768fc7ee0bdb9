"""Decides how many jobs a worker fetches, and which it starts, renews and returns (Q5, Q6, Q13). No I/O.

A job is *waiting* from its fetch until `take`, *running* until `finish`, and then an `Outcome` until `settled`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable

import msgspec

from flyq.client.group.member import PartitionKey
from flyq.client.records import ConsumerRecord
from flyq.model.errors import FlyqError
from flyq.model.messages.share import ACCEPT, RETURN

PREFETCH_SECONDS = 0.05
"""Beyond its free handlers, a worker fetches as many jobs as it has finished in this time."""
MAX_PREFETCH = 512
"""A quarter of a partition's default lock limit, so that one worker leaves locks for others."""
START_SECONDS = 0.2
"""A job that has not started after this long is returned, because another worker may be idle."""
MIN_DELIVERIES = 3
"""Whatever `Retry.attempts` is, a job whose process died gets its two deliveries as a suspect (Q6)."""
SUSPECT_WAIT_SECONDS = 2.0
"""The longest that a suspect's handler waits for `may_hold_other_suspects` to clear, because a broker may be frozen."""
_RENEWAL_SECONDS = 2.0


class HeldJob(msgspec.Struct, eq=False, gc=False):
    """A locked record.

    Attributes:
        count: The number of deliveries, including this one.
        since: When the job arrived or, once it runs, when it started.
        is_lost: Its lock has ended, so another worker may have it.
        is_overdue: It has exceeded the job timeout, and its lock is no longer renewed.
    """

    key: PartitionKey
    record: ConsumerRecord
    count: int
    token: int
    suspect: bool = False
    since: float = 0.0
    is_lost: bool = False
    is_overdue: bool = False


class Outcome(msgspec.Struct, eq=False, gc=False):
    """An action on a job that its leader has not confirmed. `on_settled` gets the error, or None once it is stored."""

    job: HeldJob
    action: int
    delay_ms: int = 0
    on_settled: Callable[[FlyqError | None], None] | None = None
    is_repeated: bool = False


class HeldJobs:
    """One worker's jobs. Times are monotonic seconds.

    Attributes:
        free: The number of idle handlers. `take` lowers it, and the caller raises it.
        max_deliveries: A job with a higher count is not handled again. 0 leaves the limit to the application.
        suspect: The one suspect that the worker holds.
        suspect_sources: The brokers whose open fetch can bring a suspect. The caller maintains this.
        unsettled: The number of outcomes that await confirmation.
    """

    def __init__(self, job_seconds: float) -> None:
        self.is_active = False
        self.free = 0
        self.max_deliveries = 0
        self.lock_seconds = 30.0
        self.waiting: deque[HeldJob] = deque()
        self.running: dict[HeldJob, None] = {}
        self.suspect: HeldJob | None = None
        self.suspect_sources: set[int] = set()
        self._returned_suspects: set[HeldJob] = set()
        self.unsettled = 0
        self._job_seconds = job_seconds
        self._outcomes: list[Outcome] = []
        self._finished_at: deque[float] = deque(maxlen=MAX_PREFETCH)
        self._start_seconds = START_SECONDS
        self._is_stalled = False

    # -- for the application ---------------------------------------------------------------------------------

    def resume(self, free: int, attempts: int | None) -> None:
        self.is_active, self.free = True, free
        self.max_deliveries = 0 if attempts is None else max(attempts, MIN_DELIVERIES)

    def pause(self) -> None:
        """Start no more jobs, and return those that wait or still arrive."""
        self.is_active = False
        while self.waiting:
            self.give_back(self.waiting.popleft())

    def startable(self) -> int:
        """Return how many jobs could start. The call also shows that the application's loop is not blocked."""
        self._is_stalled = False
        return 0 if self._is_exclusive() else min(self.free, len(self.waiting))

    def take(self, now: float) -> HeldJob | None:
        """Start the next job, if there is one and a handler is free."""
        self.return_unstarted(now)  # after a pause of the process, their locks may have ended
        if self.startable() <= 0:
            return None
        job = self.waiting.popleft()
        job.since, self._start_seconds = now, START_SECONDS
        self.running[job] = None
        self.free -= 1
        return job

    def finish(self, outcome: Outcome, now: float) -> None:
        del self.running[outcome.job]
        self._finished_at.append(now)
        self._outcomes.append(outcome)
        self.unsettled += 1

    def accept_and_take(self, job: HeldJob, now: float) -> HeldJob | None:
        """Give a successful handler its next job. Return None, changing nothing, unless an ordinary one is waiting."""
        if not self.waiting or self.suspect is not None:
            return None
        if self.waiting[0].since <= now - self._start_seconds or self.is_exhausted(self.waiting[0]):
            return None
        self.finish(Outcome(job, ACCEPT), now)
        self.free += 1
        return self.take(now)

    def forget(self, job: HeldJob) -> None:
        """Let a running job's lock expire, as if the process had died."""
        del self.running[job]
        if job is self.suspect:
            self.suspect = None

    def restart_timeout(self, job: HeldJob, now: float) -> None:
        del self.running[job]  # keeps `running` ordered by `since`
        job.since, job.is_overdue = now, False
        self.running[job] = None

    def is_exhausted(self, job: HeldJob) -> bool:
        """Whether the job goes to the dead letters without another call of the handler (Q7)."""
        return 0 < self.max_deliveries < job.count

    def may_hold_other_suspects(self) -> bool:
        """Whether a suspect that killed the process now could cost another suspect an attempt (Q6)."""
        return bool(self.suspect_sources or self._returned_suspects)

    def _is_exclusive(self) -> bool:
        """Whether a suspect's last attempt is running or unconfirmed. No other job may kill the process meanwhile."""
        job = self.suspect
        return job is not None and job.count == self.max_deliveries and job not in self.waiting

    # -- for the heartbeat thread ----------------------------------------------------------------------------

    def demand(self, now: float) -> int:
        """Return how many jobs to fetch."""
        finished = self._finished_at
        while finished and finished[0] <= now - PREFETCH_SECONDS:
            finished.popleft()
        if not self.is_active or self._is_stalled or self._is_exclusive():
            return 0
        return max(0, self.free + len(finished) - len(self.waiting))

    @property
    def has_enough(self) -> bool:
        """Whether so many jobs are waiting that the next fetch can be later, and larger."""
        return len(self.waiting) > self.free + len(self._finished_at) // 2

    def received(self, jobs: Iterable[HeldJob], now: float) -> None:
        for job in jobs:
            # Fetches at two brokers can each bring a suspect.
            if not self.is_active or (job.suspect and self.suspect is not None):
                self.give_back(job)
                continue
            if job.suspect:
                self.suspect = job
            job.since = now
            self.waiting.append(job)

    def give_back(self, job: HeldJob) -> None:
        """Return a job that is neither waiting nor running."""
        if job.suspect:
            self._returned_suspects.add(job)
        self._outcomes.append(Outcome(job, RETURN))
        self.unsettled += 1

    def return_unstarted(self, now: float) -> bool:
        """Return the jobs that have waited too long. If there were any, fetching stops until `startable` is called."""
        waiting, limit = self.waiting, now - self._start_seconds
        if not waiting or waiting[0].since > limit:
            return False
        while waiting and waiting[0].since <= limit:
            self.give_back(waiting.popleft())
        self._is_stalled = True
        if self.free > 0:  # an event loop that is always this slow must still get a job
            self._start_seconds = min(2 * self._start_seconds, self.lock_seconds / 3)
        return True

    def newly_overdue(self, now: float) -> list[HeldJob]:
        overdue = []
        for job in self.running:
            if now - job.since < self._job_seconds:
                break
            if not job.is_overdue:
                job.is_overdue = True
                overdue.append(job)
        return overdue

    @property
    def renewal_seconds(self) -> float:
        return min(_RENEWAL_SECONDS, self.lock_seconds / 3)

    def renewable(self) -> list[HeldJob]:
        return [job for job in self.running if not job.is_lost and not job.is_overdue]

    def take_outcomes(self) -> list[Outcome]:
        outcomes, self._outcomes = self._outcomes, []
        return outcomes

    def settled(self, outcomes: list[Outcome]) -> None:
        """Record that outcomes were stored or refused. Until then, a second suspect could kill the first's outcome."""
        self.unsettled -= len(outcomes)
        if self._returned_suspects:
            self._returned_suspects.difference_update(outcome.job for outcome in outcomes)
        if self.suspect is not None and any(outcome.job is self.suspect for outcome in outcomes):
            self.suspect = None
