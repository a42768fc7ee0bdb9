import os
import time
from pathlib import Path

from django.db import connection
from django.dispatch import receiver
from django.tasks import signals, task
from opentelemetry import trace

import flyq

ROOT = Path(__file__).parents[1]


@receiver([signals.task_enqueued, signals.task_started, signals.task_finished])
def note(task_result, **_):
    with open(ROOT / f"signals-{task_result.id}", "a") as file:
        print(task_result.status, file=file)
    if task_result.status != "READY":
        raise RuntimeError("a receiver must not fail the task")


def sql(text):
    with connection.cursor() as cursor:
        cursor.execute(text)
        return cursor.fetchone()[0]


query = task(sql)


@task
def add(a, b):
    return a + b


@task
def empty(rows, *, options):
    rows[0].clear()
    options.clear()


@receiver(signals.task_finished)
def note_arguments(task_result, **_):
    if task_result.task.func is empty.func:
        (ROOT / f"arguments-{task_result.id}").write_text(f"{task_result.args} {task_result.kwargs}")


@task
async def add_later(a, b):
    return (await add.aenqueue(a, b)).id


@task(takes_context=True)
def flaky(context):
    if context.attempt == 1:
        raise flyq.RetryAfter(0)
    return context.attempt


@task
async def forgets_await():
    return add.aenqueue(1, 2)


@task(backend="dummy", priority=5)
def urgent():
    return "done"


@task
def give_up():
    raise flyq.Fail("no such customer")


@task
def unstorable(size):
    return "x" * size or object()


@task
def crash_without(flag):
    if not (ROOT / flag).exists():
        os._exit(7)
    wait_for.call(f"{flag}-done")


@task
def wait_for(flag):
    while not (ROOT / flag).exists():
        time.sleep(0.01)


@task
def session():
    return sql("select pg_backend_pid()")


@task
def trace_id():
    return trace.get_current_span().get_span_context().trace_id
