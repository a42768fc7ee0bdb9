"""Decides for how long a worker may keep postponing a job."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from math import inf

from flyq.client.handlers.failure import WaitLimit

_MAX_JOBS = 100_000
_STALE_MS = 3_600_000
"""A job that has not returned this long after its timeout was probably finished by another worker."""


class Postponements:
    """Counts each job's timeout from when this worker first postponed it, so time in a backlog does not count."""

    def __init__(self, capacity: int = _MAX_JOBS) -> None:
        self._capacity = capacity
        self._deadlines: OrderedDict[Hashable, float] = OrderedDict()

    def may_wait(self, job: Hashable, limit: WaitLimit, expires_ms: float, wall_ms: float, clock_ms: float) -> bool:
        """Return whether the job may be postponed again.

        Args:
            job: Identifies the job.
            limit: The handler's limit.
            expires_ms: When retention removes the job, or infinity.
            wall_ms: The present time, on the clock of `expires_ms` and of the limit's due time.
            clock_ms: The present time on a monotonic clock.
        """
        # A restart begins the count again, so workers that run only briefly would leave the job to retention.
        if wall_ms >= max((limit.due_ms + expires_ms) / 2, limit.due_ms + limit.timeout_ms):
            return False
        return self._remaining_ms(job, limit.timeout_ms, clock_ms) > 0 or job not in self._deadlines

    def _remaining_ms(self, job: Hashable, timeout_ms: float, clock_ms: float) -> float:
        """Return the rest of the job's timeout, and start to count it if necessary."""
        if job not in self._deadlines and timeout_ms < inf and self._make_room(clock_ms):
            self._deadlines[job] = clock_ms + timeout_ms
        return self._deadlines[job] - clock_ms if job in self._deadlines else timeout_ms

    def forget(self, job: Hashable) -> None:
        self._deadlines.pop(job, None)

    def _make_room(self, clock_ms: float) -> bool:
        """Further jobs wait for room. If they displaced running counts, none of a large backlog would ever end."""
        while self._deadlines and next(iter(self._deadlines.values())) + _STALE_MS < clock_ms:
            self._deadlines.popitem(last=False)
        return len(self._deadlines) < self._capacity
