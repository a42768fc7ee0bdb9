"""The arithmetic of consumer lag and queue backlogs, shared by the broker, the clients and the commands."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

from msgspec.structs import asdict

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
    jobs = JobCounts(waiting, queue.running, queue.retrying, queue.dead, at_limit)
    return Backlog(waiting + queue.unfinished, jobs)


def total_jobs(parts: Iterable[JobCounts | None]) -> JobCounts | None:
    """Sum the counts of partitions. Return None if there are none."""
    known = [part for part in parts if part is not None]
    counts = {state: sum(getattr(part, state) for part in known) for state in JOB_STATES}
    return JobCounts(**counts, at_limit=any(part.at_limit for part in known)) if known else None


def jobs_field(jobs: JobCounts | None) -> dict[str, Any]:
    """Return the `jobs` field of a queue's JSON document, or nothing."""
    return {} if jobs is None else {"jobs": asdict(jobs)}


def total_jobs_field(rows: Iterable[dict[str, Any]]) -> dict[str, Any]:
    """Sum the `jobs` fields of partitions. Return nothing if one lacks it, because the total is then unknown."""
    parts = [JobCounts(**row["jobs"]) if "jobs" in row else None for row in rows]
    return {} if None in parts else jobs_field(total_jobs(parts))
