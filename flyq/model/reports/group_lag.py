"""The arithmetic of consumer lag and queue backlogs, shared by the broker, the clients and the commands."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

from msgspec.structs import asdict

from flyq.model.messages.core import FetchResult
from flyq.model.messages.history import JobCounts
from flyq.model.messages.offset import ShareState

GROUP_LATE_SECONDS = 300
"""The Prometheus alert FlyqGroupLate (deploy/prometheus/alerts.yml) has the same threshold."""

JOB_STATES = ("waiting", "running", "retrying", "dead")
QUEUE_LIMIT_TEXT = "a partition has so many unfinished jobs that it delivers no new ones"


class Backlog(NamedTuple):
    """A group's lag in one partition. `jobs` is None unless the group is a queue."""

    records: int
    jobs: JobCounts | None = None


class LagSearch:
    """Measures the lag of an offset from fetch results, by searching for the next record. No I/O.

    Until `done`, the caller fetches at `offset` with `read_uncommitted`, and reports the outcome.

    Attributes:
        lag: The number of offsets up to `end`, or None before the first result. It is 0 if they hold no records.
        timestamp_ms: The timestamp of the next record, once it is found.
        undecided: Whether an open transaction keeps that record unreadable.
    """

    def __init__(self, offset: int, *, read_uncommitted: bool = False) -> None:
        self.offset = offset
        self.read_uncommitted = read_uncommitted
        self.start = self.end = 0
        self.lag: int | None = None
        self.timestamp_ms: int | None = None
        self.undecided = self.done = False

    def out_of_range(self, start: int, end: int) -> None:
        """Continue at the log start offset, or finish without lag if the offset is beyond the log."""
        self.start, self.end, self.done = start, end, self.offset >= start
        self.lag = 0 if self.done else offsets_behind(self.offset, start, end)
        self.offset, self.undecided = max(self.offset, start), self.undecided and self.lag > 0

    def unreadable(self, start: int, end: int) -> None:
        """Count the lag from the log's range, because damage made the first fetch fail."""
        self.start, self.end, self.lag, self.done = start, end, offsets_behind(self.offset, start, end), True

    def fetched(self, result: FetchResult) -> None:
        """Count the lag from the first successful result."""
        if self.lag is None:
            self._count(result)

    def searched(self, result: FetchResult, timestamp_ms: int | None, next_offset: int) -> None:
        """Report the timestamp of the next record in the result's batches, or else the offset after them."""
        if timestamp_ms is not None:
            self.timestamp_ms, self.done = timestamp_ms, True
            return
        self.offset = next_offset
        if next_offset >= result.high_watermark:  # no readable record is left, so the skipped offsets are no lag
            self._count(result)
            self.undecided = self.read_uncommitted = bool(self.lag)
            self.done = not self.lag

    def _count(self, result: FetchResult) -> None:
        self.start, self.end = max(0, result.log_start_offset), result.ends[1]
        self.lag = max(0, self.end - self.offset)


def is_lagging(lag_seconds: float) -> bool:
    """Return whether a group needs attention, given how long its next record has been waiting."""
    return lag_seconds > GROUP_LATE_SECONDS


def age_seconds(timestamp_ms: int, now_ms: int) -> float:
    """Return the age of a record, or 0 if its producer's clock is ahead."""
    return max(0, now_ms - timestamp_ms) / 1000


def lag_seconds(lag: int, next_timestamp_ms: int | None, now_ms: int) -> float | None:
    """Return the age of the first unfinished record: 0 without lag, and None if it is unknown."""
    if not lag:
        return 0.0
    return None if next_timestamp_ms is None else age_seconds(next_timestamp_ms, now_ms)


def offsets_behind(offset: int, start: int, end: int) -> int:
    """Return the number of offsets from `offset` on, in a log that spans `start` to `end` (exclusive)."""
    return max(0, end - max(offset, start))


def queue_state(is_queue: bool, stored: ShareState | None) -> ShareState | None:
    """Return the argument for `backlog`. A queue stores no state until it has delivered a job."""
    return (stored or ShareState(0)) if is_queue else None


def backlog(behind: int, end: int, queue: ShareState | None) -> Backlog:
    """Return the lag of a group whose offset is `behind` offsets before `end`.

    A queue's offset is that of its oldest unfinished job. The jobs that it has finished after that one are no lag.
    """
    if queue is None:
        return Backlog(behind)
    waiting = offsets_behind(queue.next, end - behind, end)
    at_limit = queue.at_limit and waiting + queue.unfinished > queue.running  # otherwise it holds back no job
    jobs = JobCounts(waiting, queue.running, queue.retrying, queue.dead, at_limit, queue.not_due, queue.scheduled)
    return Backlog(waiting + queue.unfinished, jobs)


def total_jobs(parts: Iterable[JobCounts | None]) -> JobCounts | None:
    """Sum the counts of partitions. Return None if there are none."""
    known = [part for part in parts if part is not None]
    counts = {state: sum(getattr(part, state) for part in known) for state in (*JOB_STATES, "not_due", "scheduled")}
    return JobCounts(**counts, at_limit=any(part.at_limit for part in known)) if known else None


def jobs_field(jobs: JobCounts | None) -> dict[str, Any]:
    """Return the `jobs` field of a queue's JSON document, or nothing."""
    return {} if jobs is None else {"jobs": asdict(jobs)}


def queue_fields(jobs: JobCounts | None, unscheduled_seconds: float | None) -> dict[str, Any]:
    """Like `jobs_field`, with the age of the oldest unfinished job that is not scheduled."""
    return {} if jobs is None else jobs_field(jobs) | {"unscheduled_lag_seconds": unscheduled_seconds}
