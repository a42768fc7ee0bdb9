"""Decides for how long a record waits while a service that it needs is unavailable. No I/O; times are monotonic."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from dataclasses import dataclass

from flyq.client.decoder_outages import MIN_RETRY_SECONDS

_MAX_JOBS = 100_000
_OVERDUE_SECONDS = 10.0
_STALE_SECONDS = 3_600.0
"""A job that has not failed again this long after it was due has probably been finished, maybe by another worker."""


@dataclass(slots=True)
class Outage:
    """The consecutive calls for one record that an outage has failed.

    Attributes:
        deadline: When `Retry.max_outage` is used up.
        failures: The number of those calls, which sets the backoff.
        due: When the next call is due.
    """

    deadline: float
    failures: int = 0
    due: float = 0.0

    def schedule(self, backoff: float, now: float) -> float | None:
        """Return the seconds until the next call, or None if the record has waited for long enough."""
        seconds_left = self.deadline - now
        if seconds_left <= 0:
            self.due = now
            return None
        delay = max(min(backoff, seconds_left), MIN_RETRY_SECONDS)
        self.due = now + delay
        return delay


class JobOutages:
    """The outages of a worker's jobs. A job waits in the broker, so it is a new object in each delivery."""

    def __init__(self, capacity: int = _MAX_JOBS) -> None:
        self._capacity = capacity
        self._outages: OrderedDict[Hashable, Outage] = OrderedDict()
        """Ordered by their latest failure."""

    def of(self, job: Hashable, max_seconds: float, now: float) -> Outage:
        """Return the job's outage, which begins now if it has none."""
        if job in self._outages:
            self._outages.move_to_end(job)
            return self._outages[job]
        while self._outages and next(iter(self._outages.values())).due + _STALE_SECONDS < now:
            self._outages.popitem(last=False)
        outage = Outage(now + max_seconds, due=now)
        # Further jobs wait for room. If they displaced other outages, none of a large backlog would ever end.
        if len(self._outages) < self._capacity:
            self._outages[job] = outage
        return outage

    def waiting_count(self, now: float) -> int:
        """Return the number of jobs that wait. One that is overdue has probably been finished."""
        return sum(now < outage.due + _OVERDUE_SECONDS for outage in self._outages.values())

    def forget(self, job: Hashable) -> None:
        self._outages.pop(job, None)
