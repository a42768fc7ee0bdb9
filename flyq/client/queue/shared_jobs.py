"""Owns a worker's `LockedJobs`, which its event loop, handler threads and heartbeat thread all change.

No one thread can own it: locks must be renewed while the event loop is blocked, and a round trip to another thread
costs more than a short job.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable
from typing import NamedTuple

from flyq.client.handlers.rate_limit import RateLimit
from flyq.client.queue.locked_jobs import LockedJob, LockedJobs, Outcome
from flyq.host.clock import boot_time
from flyq.model.errors import FlyqError
from flyq.model.messages.share import ACCEPT, REJECT, RELEASE, RETURN

_TOTALS = {"accepted": ACCEPT, "released": RELEASE, "rejected": REJECT, "returned": RETURN}


class Wanted(NamedTuple):
    """What the worker's fetches should ask for."""

    records: int
    has_enough: bool
    is_active: bool
    attempts: int
    has_suspect: bool


class SharedJobs:
    """Any thread may call any method, and each is atomic. Those without a docstring are as in `LockedJobs`."""

    def __init__(self, job_seconds: float, wake_driver: Callable[[], None]) -> None:
        self._jobs = LockedJobs(job_seconds)
        self._lock = threading.Lock()
        self._wake_driver = wake_driver
        self._confirmed: Counter[int] = Counter()

    # -- single values, which need no lock -------------------------------------------------------------------

    @property
    def is_active(self) -> bool:
        return self._jobs.is_active

    @property
    def waiting_count(self) -> int:
        return len(self._jobs.waiting)

    @property
    def running_count(self) -> int:
        return len(self._jobs.running)

    @property
    def unsettled(self) -> int:
        return self._jobs.unsettled

    @property
    def renewal_seconds(self) -> float:
        return self._jobs.renewal_seconds

    def set_lock_duration(self, lock_ms: int) -> None:
        """Use the `lock_ms` of a response, if it has one."""
        if lock_ms:
            self._jobs.lock_seconds = lock_ms / 1000

    def is_exhausted(self, job: LockedJob) -> bool:
        return self._jobs.is_exhausted(job)

    # -- for the application ---------------------------------------------------------------------------------

    def start_reading(self, free: int, attempts: int | None, rate_limit: RateLimit | None = None) -> None:
        with self._lock:
            self._jobs.start_reading(free, attempts, rate_limit)

    def stop_reading(self) -> None:
        with self._lock:
            self._jobs.stop_reading()

    @property
    def is_paused(self) -> bool:
        return self._jobs.is_paused

    def set_paused(self, is_paused: bool) -> None:
        with self._lock:
            self._jobs.set_paused(is_paused)
        self._wake_driver()

    def set_free(self, free: int) -> None:
        """Set the number of idle handlers."""
        with self._lock:
            self._jobs.free = free
        self._wake_driver()

    def free_handler(self) -> None:
        """Record that a handler which took a job is idle again. Call `startable` next."""
        with self._lock:
            self._jobs.free += 1

    def startable(self) -> int:
        with self._lock:
            count = self._jobs.startable()
        self._wake_unless_busy()
        return count

    def take(self) -> LockedJob | None:
        with self._lock:
            return self._jobs.take(boot_time())

    def finish(
        self,
        job: LockedJob,
        action: int,
        delay_ms: int = 0,
        on_settled: Callable[[FlyqError | None], None] | None = None,
    ) -> bool:
        """Send a job's outcome. Return False, changing nothing, if the job is not running."""
        with self._lock:
            if job not in self._jobs.running:
                return False
            self._jobs.finish(Outcome(job, action, delay_ms, on_settled), boot_time())
        if on_settled is None:
            self._wake_unless_busy()
        else:
            self._wake_driver()
        return True

    def accept_all(self, jobs: list[LockedJob]) -> None:
        """Like `finish`, for jobs that have succeeded."""
        with self._lock:
            now = boot_time()
            for job in jobs:
                self._jobs.finish(Outcome(job, ACCEPT), now)
        self._wake_unless_busy()

    def take_after(self, accepted: LockedJob | None) -> LockedJob | None:
        with self._lock:
            following = self._jobs.take_after(accepted, boot_time())
        if following is not None and not self._jobs.has_enough:
            self._wake_driver()
        return following

    def withdraw_accept(self, outcome: Outcome) -> None:
        with self._lock:
            self._jobs.withdraw_accept(outcome)

    def forget(self, job: LockedJob) -> None:
        with self._lock:
            self._jobs.forget(job)

    def restart_timeout(self, job: LockedJob) -> None:
        with self._lock:
            if job in self._jobs.running:
                self._jobs.restart_timeout(job, boot_time())

    def is_running(self, job: LockedJob) -> bool:
        with self._lock:
            return job in self._jobs.running

    def running(self) -> list[LockedJob]:
        with self._lock:
            return list(self._jobs.running)

    def stats(self) -> dict[str, int]:
        """Return the result of `Worker.stats`."""
        with self._lock:
            current = {"prefetched": self.waiting_count, "running": self.running_count, "unconfirmed": self.unsettled}
            return current | {name: self._confirmed[action] for name, action in _TOTALS.items()}

    def _wake_unless_busy(self) -> None:
        """While many jobs are waiting, the driver runs on a short timer."""
        if not self._jobs.has_enough:
            self._wake_driver()

    # -- for the heartbeat thread ----------------------------------------------------------------------------

    def review(self, now: float) -> tuple[bool, list[LockedJob]]:
        """Apply all timers. Return whether the application must call `startable`, and the newly overdue jobs."""
        with self._lock:
            return self._jobs.return_unstarted(now) | self._jobs.review_suspect(now), self._jobs.newly_overdue(now)

    def wanted(self, now: float) -> Wanted:
        jobs = self._jobs
        with self._lock:
            has_suspect = jobs.suspect is not None
            return Wanted(jobs.demand(now), jobs.has_enough, jobs.is_active, jobs.max_deliveries, has_suspect)

    def received(self, jobs: list[LockedJob]) -> None:
        with self._lock:
            self._jobs.received(jobs, boot_time())

    def give_back(self, jobs: list[LockedJob]) -> None:
        with self._lock:
            for job in jobs:
                self._jobs.give_back(job)

    def postpone(self, job: LockedJob, delay_ms: int) -> None:
        with self._lock:
            self._jobs.postpone(job, delay_ms, boot_time())

    def renewable(self) -> list[LockedJob]:
        with self._lock:
            return self._jobs.renewable()

    def take_outcomes(self) -> list[Outcome]:
        with self._lock:
            return self._jobs.take_outcomes()

    def settled(self, outcomes: list[Outcome], *, refused: bool) -> None:
        with self._lock:
            self._jobs.settled(outcomes, boot_time(), refused=refused)
            if not refused:
                self._confirmed.update([outcome.action for outcome in outcomes])
