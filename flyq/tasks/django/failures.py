"""Logs the final failures for which no `task_finished` is sent. Django logs the others when it receives that signal."""

from __future__ import annotations

import logging
from typing import Any

from django.tasks import TaskResult
from django.tasks.signals import task_finished

from flyq.client.handlers.call import name_of
from flyq.client.handlers.control import Fail
from flyq.client.handlers.failure import Failure
from flyq.client.records import ConsumerRecord
from flyq.model.errors import HandlerFailed
from flyq.tasks.messages import decode_job

_log = logging.getLogger("django.tasks")
_MAX_NAME_LENGTH = 255

_signalled: set[str] = set()
"""The ids of the tasks that Django has logged as failed since the previous `log_failure`."""


def _note_failure(task_result: TaskResult, **_: Any) -> None:
    if task_result.status == "FAILED":
        _signalled.add(task_result.id)


task_finished.connect(_note_failure)


def log_failure(record: ConsumerRecord, failure: Failure) -> None:
    """A `FailureLogger`, whose message has the form of Django's."""
    try:
        job = decode_job(record.value, record.headers)
        job_id, task = job.id, job.task[:_MAX_NAME_LENGTH]
    except Fail:
        job_id, task = name_of(record), "unknown"
    is_logged = job_id in _signalled
    _signalled.clear()
    if is_logged:
        return
    if (error := failure.error) is None:
        # Without frames, an error tracker groups events by this text.
        kind = TimeoutError if failure.type_name == "TimeoutError" else HandlerFailed
        error = kind(f"{task}: {failure.summary.removeprefix(f'{kind.__name__}: ')}")
        if failure.postpone_ms is not None:  # the error of an import stayed in the child that postponed the task
            error.add_note(failure.traceback.decode())
    _log.error("Task id=%s path=%s state=%s", job_id[:_MAX_NAME_LENGTH], task, "FAILED", exc_info=error)
