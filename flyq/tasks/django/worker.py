"""The application that each child of `manage.py flyq_worker` imports."""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import AsyncGenerator, Awaitable, Generator
from inspect import iscoroutinefunction
from random import SystemRandom
from typing import Any

import msgspec
from asgiref.sync import async_to_sync
from django.tasks import Task, TaskContext, TaskResult, task_backends
from django.tasks.signals import task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json

from flyq.client.handlers.call import Call
from flyq.client.handlers.callers import exit_fork
from flyq.client.handlers.control import Fail, current_attempt
from flyq.client.handlers.failure import Postpone, WaitLimit, assess, describe
from flyq.client.periodic.schedule import Schedule
from flyq.client.records import ConsumerRecord
from flyq.client.retry import Retry
from flyq.model.errors import FlyqError, RecordTooLarge
from flyq.tasks.django.backend import Backend
from flyq.tasks.django.connection import with_connection
from flyq.tasks.django.discovery import import_task_modules
from flyq.tasks.django.options import Options
from flyq.tasks.django.results import result_of, task_of
from flyq.tasks.django.schedules import load_schedule
from flyq.tasks.messages import Event, Job, Status, decode_job

_log = logging.getLogger("flyq.worker")
_random = SystemRandom()  # an application may seed the shared generator
_HOST = socket.gethostname()
_STORE_RETRY_SECONDS = 1.0
_FIRST_POSTPONE_SECONDS, _MAX_POSTPONE_SECONDS = 0.5, 20.0
"""Longer waits are parked (Q15), so that the calls of a removed task cannot stop their queue."""

import_task_modules()


def backends() -> dict[str, Backend]:
    return {backend.alias: backend for backend in task_backends.all() if isinstance(backend, Backend)}


def schedules() -> list[Schedule]:
    options = {alias: backend.config for alias, backend in backends().items()}
    return [load_schedule(alias, each, name) for alias, each in options.items() for name in each.schedules]


def handle(record: ConsumerRecord) -> None:
    """Make one attempt at the record's task."""
    job, attempt, events = decode_job(record.value, record.headers), current_attempt(), []
    task, backend = _find_or_postpone(job, record)

    def report(status: Status, **fields: Any) -> TaskResult:
        event = Event(status, timezone.now().timestamp(), record.offset, **fields)
        if backend.config.results:
            _store(backend.config, job.id, event.encode())
        events.append(event)
        result = result_of(task, job, events)
        result.worker_ids[:0] = [""] * (attempt.number - 1)  # Django counts the attempts by this list
        return result

    result = report("RUNNING", job=job, worker=f"{_HOST}:{os.getpid()}")
    # The task may change the arguments of that result, so later results get a deep copy.
    job.args, job.kwargs = msgspec.to_builtins((job.args, job.kwargs))
    task_started.send_robust(type(backend), task_result=result)
    try:
        value = _call(result)
    except BaseException as error:
        if assess(error, Call(record, attempt.number, attempt.limit), Retry(attempt.limit)).is_retriable:
            report("READY", error=_details(error))
        else:
            task_finished.send_robust(type(backend), task_result=report("FAILED", error=_details(error)))
        raise
    try:
        result = report("SUCCESSFUL", value=normalize_json(value) if backend.config.results else value)
    except Exception as error:  # a retry would only repeat the task's effects
        task_finished.send_robust(type(backend), task_result=report("FAILED", error=_details(error)))
        raise Fail(f"the task has run, but its return value cannot be stored: {error}") from error
    task_finished.send_robust(type(backend), task_result=result)


def _find_or_postpone(job: Job, record: ConsumerRecord) -> tuple[Task, Backend]:
    """In a rolling deploy, another worker may have the task, its backend or what its module imports."""
    try:
        task = task_of(job)
        if not isinstance(backend := task.get_backend(), Backend):
            raise Fail(f"TASKS[{job.backend!r}] is not a FlyQ backend")
    except Exception as error:
        options = [each.config for each in backends().values() if record.topic == each.config.queue_topic(job.queue)]
        timeout = max(each.unknown_task_timeout for each in options or [Options()])
        if not timeout:
            raise
        due = max(record.timestamp / 1000, job.run_after or 0)
        age = abs(timezone.now().timestamp() - due)
        seconds = min(max(min(age, timeout) / 2, _FIRST_POSTPONE_SECONDS), _MAX_POSTPONE_SECONDS)
        # Without jitter, the job can keep meeting the same worker's fetch.
        delay_ms = round(seconds * _random.uniform(750, 1250))
        # The parent counts the timeout, because children take turns and are replaced.
        raise Postpone(error, delay_ms, WaitLimit(timeout * 1000, due * 1000)) from None
    return task, backend


def _details(error: BaseException) -> tuple[str, str]:
    return f"{type(error).__module__}.{type(error).__qualname__}", f"{describe(error).traceback.decode()}\n"


def _call(result: TaskResult) -> Any:
    """Like `Task.call`, but a fork of the task exits instead of reporting an outcome."""
    function, pid = result.task.func, os.getpid()
    args = [TaskContext(task_result=result), *result.args] if result.task.takes_context else result.args

    def outcome(value: Any, error: BaseException | None) -> tuple[Any, BaseException | None]:
        if os.getpid() != pid:
            exit_fork(error)
        return value, error

    def call() -> tuple[Any, BaseException | None]:
        try:
            return outcome(function(*args, **result.kwargs), None)
        except BaseException as error:
            return outcome(None, error)

    async def await_call() -> tuple[Any, BaseException | None]:
        try:
            return outcome(await function(*args, **result.kwargs), None)
        except BaseException as error:  # futures lose or replace some exceptions
            return outcome(None, error)

    value, error = async_to_sync(await_call)() if iscoroutinefunction(function) else call()
    if error is not None:
        raise error
    if isinstance(value, Awaitable | Generator | AsyncGenerator):
        raise Fail(f"the task returned a {type(value).__name__}, whose code has not run; is an `await` missing?")
    return value


def _store(options: Options, job_id: str, event: bytes) -> None:
    """Write an event. An outage or a missing permission would fail every task, so wait until it is resolved."""
    while True:
        try:
            with_connection(lambda each: each.send(options, options.result_topic, event, job_id), options.timeout)
            return
        except RecordTooLarge:
            raise
        except FlyqError as error:
            _log.warning("waiting for the brokers to store the status of task %s: %s", job_id, error)
        time.sleep(_STORE_RETRY_SECONDS)
