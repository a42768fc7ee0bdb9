"""Reads a job's events, and derives its `TaskResult` from them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime

from django.conf import settings
from django.tasks import Task, TaskResult, TaskResultStatus
from django.tasks.base import DEFAULT_TASK_PRIORITY, TaskError
from django.tasks.exceptions import InvalidTask, InvalidTaskBackend

from flyq import sync
from flyq.client.records import ConsumerRecord
from flyq.model.dead_letters import FailureHeaders
from flyq.model.errors import UnknownApi, UnknownTopic
from flyq.tasks import TaskCancelled
from flyq.tasks.django.discovery import find_task
from flyq.tasks.django.options import TICK_INDEX, Options
from flyq.tasks.messages import TICK_SEPARATOR, Event, Job


def task_of(job: Job) -> Task:
    """Return the task as it was enqueued. Raises `InvalidTask` or `InvalidTaskBackend`."""
    task = find_task(job.task)
    if (task.backend, task.queue_name, None) == (job.backend, job.queue, job.run_after):
        return task
    # The declaration may name a backend with priorities.
    run_after = _datetime(job.run_after)
    return task.using(priority=DEFAULT_TASK_PRIORITY, backend=job.backend, queue_name=job.queue, run_after=run_after)


class _RemovedTask(Task):
    """Describes a job whose function, queue or backend the project no longer has."""

    def __post_init__(self) -> None:
        """Skip Django's validation."""


def task_or_placeholder(job: Job, alias: str) -> Task:
    """Like `task_of`, for a result, which can outlast its task. A placeholder belongs to the backend `alias`."""

    def function(*args: object, **kwargs: object) -> None:
        raise InvalidTask(f"the project no longer has the task {job.task}")

    function.__module__, _, function.__name__ = job.task.rpartition(".")
    function.__qualname__ = function.__name__
    with suppress(InvalidTask, InvalidTaskBackend, ImportError):
        function = find_task(job.task).func
        return task_of(job)
    return _RemovedTask(
        func=function,
        priority=DEFAULT_TASK_PRIORITY,
        backend=alias,
        queue_name=job.queue,
        run_after=_datetime(job.run_after),
    )


def result_of(task: Task, job: Job, events: Sequence[Event]) -> TaskResult:
    """The result shares the job's arguments, which must already be normalized to JSON's types."""
    events = _effective(events)
    starts = [event for event in events if event.status == "RUNNING"]
    result = TaskResult(
        task=task,
        id=job.id,
        status=TaskResultStatus(events[-1].status if events else "READY"),
        enqueued_at=_datetime(job.enqueued_at),
        started_at=_datetime(starts[0].at) if starts else None,
        last_attempted_at=_datetime(starts[-1].at) if starts else None,
        finished_at=_datetime(events[-1].at) if _is_finished(events) else None,
        args=[],
        kwargs={},
        backend=job.backend,
        errors=[TaskError(exception_class_path=e.error[0], traceback=e.error[1]) for e in events if e.error],
        worker_ids=[event.worker for event in starts],
    )
    # The constructor would normalize the arguments again, which takes longer than the rest of a short task.
    object.__setattr__(result, "args", job.args)
    object.__setattr__(result, "kwargs", job.kwargs)
    object.__setattr__(result, "_return_value", events[-1].value if events else None)  # as Django's backends do
    return result


def read_events(client: sync.Client, options: Options, job_id: str) -> list[Event]:
    """Return the job's events in order. A killed or cancelled task writes no outcome, so one is derived."""

    def stored() -> list[Event]:
        values = [record.value for record in _lookup(client, options.result_topic, "key", job_id)]
        return [Event.decode(value) for value in dict.fromkeys(reversed(values))]  # a worker may repeat a write

    events = stored()
    if not events or _is_finished(_effective(events)):
        return events
    endings = [*filter(None, [_dead_letter(client, options, job_id)]), *_cancellations(client, options, job_id, events)]
    if (failed := max(endings, key=lambda event: event.offset or 0, default=None)) is None:
        return events
    events = stored()  # the task's own outcome precedes its letter, and may have arrived meanwhile
    was_replayed = any((event.offset or 0) > (failed.offset or 0) for event in events)
    return events if was_replayed or _is_finished(_effective(events)) else [*events, failed]


def _dead_letter(client: sync.Client, options: Options, job_id: str) -> Event | None:
    schedule, _, tick = job_id.rpartition(TICK_SEPARATOR)
    field, value = (TICK_INDEX, tick) if schedule else ("key", job_id)
    for letter in _lookup(client, options.dead_letter_topic, field, value):
        if letter.key == (schedule or job_id).encode():
            failure = FailureHeaders.of(letter.headers)
            kind = "builtins.TimeoutError" if failure.error_type == "TimeoutError" else "flyq.errors.HandlerFailed"
            error = kind, failure.traceback or failure.error or ""
            return Event("FAILED", letter.timestamp / 1000, failure.source_offset or 0, error=error)
    return None


def _cancellations(client: sync.Client, options: Options, job_id: str, events: Sequence[Event]) -> Iterator[Event]:
    schedule = job_id.rpartition(TICK_SEPARATOR)[0]
    with suppress(UnknownApi):  # no job can be cancelled while an older broker runs
        for job in client.admin.cancelled_jobs(options.prefix, schedule or job_id):
            # All jobs of a schedule have the same key.
            if not schedule or any(event.offset == job.offset for event in events):
                path = f"{TaskCancelled.__module__}.{TaskCancelled.__qualname__}"
                error = path, f"{path}: the task was cancelled; the audit log has the user and the reason\n"
                yield Event("FAILED", job.time_ms / 1000, job.offset, error=error)


def _lookup(client: sync.Client, topic: str, field: str, value: str) -> Iterator[ConsumerRecord]:
    with suppress(UnknownTopic):  # topics are created on first use
        # A relay deletes its rows before its commit is readable. Even an aborted copy of a row is true.
        yield from client.lookup(topic, field, value, isolation_level="read_uncommitted")


def _effective(events: Sequence[Event]) -> list[Event]:
    """Return the workers' events up to the first success, which a repeated delivery cannot undo."""
    kept = []
    for event in events:
        if event.offset is not None:
            kept.append(event)
            if event.status == "SUCCESSFUL":
                break
    return kept


def _is_finished(events: Sequence[Event]) -> bool:
    return bool(events) and events[-1].status in ("SUCCESSFUL", "FAILED")


def _datetime(seconds: float | None) -> datetime | None:
    return None if seconds is None else datetime.fromtimestamp(seconds, UTC if settings.USE_TZ else None)
