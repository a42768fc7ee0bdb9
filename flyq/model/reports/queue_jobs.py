"""Combines the running and retrying jobs that a queue's partition leaders report."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from flyq.model.errors import FlyqError, InvalidRequest, WrongGroupType, error_from_code
from flyq.model.ids import TopicPartition
from flyq.model.messages.offset import GroupInfo
from flyq.model.messages.share import MAX_LISTED_JOBS, CancelledJob, DescribeJobsRequest, PartitionJobs
from flyq.model.names import group_text, member_text

LISTED_STATES = ("running", "retrying", "scheduled")


class QueueJob(msgspec.Struct, frozen=True):
    """A job that a worker holds, or that awaits another delivery.

    Attributes:
        state: `running` or `retrying`.
        attempt: The number of attempts so far, including a running one.
        age_ms: How long it has been in this state. Unless `age_is_exact`, this is a lower bound.
        retry_in_ms: How long until a retry is due. None for a running job.
        member: With `client_id` and `host`, the worker that holds it or held it last. Each is None if unknown.
        scheduled: It is `retrying` only because its first attempt is not due.
        last_error: `released` if a worker reported the last failure, `expired` if the lock ended without a result, and
            None if the leader has seen neither. Only the worker's log has the exception.
    """

    topic: str
    partition: int
    offset: int
    state: str
    attempt: int
    age_ms: int
    age_is_exact: bool
    retry_in_ms: int | None
    member: bytes | None
    client_id: str | None
    host: str | None
    scheduled: bool = False
    last_error: str | None = None


class QueueJobs(msgspec.Struct, frozen=True):
    """A queue's running jobs and then its retrying jobs, each by decreasing age.

    Attributes:
        total: The number of matching jobs, including those beyond the limit.
        errors: The partitions that `jobs` and `total` omit.
    """

    jobs: list[QueueJob]
    total: int
    errors: dict[TopicPartition, FlyqError]


def jobs_request(info: GroupInfo, state: str | None, limit: int, scheduled: bool) -> DescribeJobsRequest:
    """Return a request without partitions. Raises the group's error, `WrongGroupType` or `InvalidRequest`."""
    if state not in (None, *LISTED_STATES):
        raise InvalidRequest(f"`state` must be {' or '.join(LISTED_STATES)}, not {state!r:.20}")
    if not 1 <= limit <= MAX_LISTED_JOBS:
        raise InvalidRequest(f"`limit` must be a number from 1 to {MAX_LISTED_JOBS}, not {limit}")
    if info.error:
        raise error_from_code(info.error, info.message, info.details)
    if not info.share:
        raise WrongGroupType(f"group {group_text(info.group)} is not a queue: no worker has joined it")
    running, retrying = state in (None, "running"), state in (None, "retrying")
    return DescribeJobsRequest(info.group, [], limit, running, retrying, scheduled and state != "running")


def merge_jobs(results: Mapping[TopicPartition, PartitionJobs | FlyqError], request: DescribeJobsRequest) -> QueueJobs:
    jobs, total, errors = [], 0, {}
    for tp, result in sorted(results.items()):
        if isinstance(result, FlyqError):
            errors[tp] = result
        elif result.error:
            errors[tp] = error_from_code(result.error, result.message, result.details)
        else:
            total += result.total
            jobs += [QueueJob(*tp, **msgspec.structs.asdict(job)) for job in result.jobs]
    jobs.sort(key=lambda job: (job.state != "running", job.retry_in_ms if request.is_by_due_time else -job.age_ms))
    return QueueJobs(jobs[: request.limit], total, errors)


def cancellation_text(job: CancelledJob, *, dry_run: bool) -> str:
    text = "would be cancelled" if dry_run else "cancelled"
    text += f" after {job.attempts} attempt{'s' * (job.attempts > 1)}" if job.attempts else ""
    if job.may_have_started:
        text += "; it may already have started, because a lock has expired or the partition's leader has changed"
    return text


def jobs_document(found: QueueJobs) -> dict[str, Any]:
    """Return the JSON form, for REST and the command line."""
    return {
        "jobs": [
            msgspec.structs.asdict(job) | {"member": job.member and member_text(job.member)} for job in found.jobs
        ],
        "total": found.total,
        "errors": [tp._asdict() | {"reason": error.message} for tp, error in found.errors.items()],
    }
