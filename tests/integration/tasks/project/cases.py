"""The backend's tests, which `test_django.py` runs in a copy of this project. They share a broker and a worker."""

import asyncio
import importlib
import json
import math
import multiprocessing
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import datetime, timedelta
from pathlib import Path
from uuid import uuid4

import django
import pytest
from asgiref.sync import async_to_sync
from django.core import checks
from django.core.management import CommandError, call_command
from django.db import transaction
from django.tasks import default_task_backend
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.test import override_settings
from django.utils import timezone
from opentelemetry import trace
from shop import settings, tasks

import flyq
from flyq.outbox import publish_pending
from flyq.outbox.django import DjangoStore
from flyq.sync.connection import open_connections
from flyq.tasks import TaskCancelled
from flyq.tasks.django import connection, outbox
from flyq.tasks.messages import Event

ADDRESS = settings.FLYQ_CONNECTION["BOOTSTRAP_SERVERS"]
LOG = Path("worker.log")
MOST_OF_RETENTION = timedelta(days=4)
"""At this age, an unknown task fails without waiting for another worker."""

django.setup()


class Broker:
    def start(self, directory="data"):
        command = [sys.executable, "-m", "flyq", "dev", "--port", os.environ["BROKER_PORT"], "--data-dir", directory]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE)
        assert self.process.stdout.readline()

    def kill(self):
        self.process.kill()
        self.process.communicate()


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    """A directory outside the project, from which this process and the worker import."""
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(directory := tmp_path_factory.mktemp("library"))
        patch.setenv("PYTHONPATH", str(directory))
        yield directory


@pytest.fixture(scope="module", autouse=True)
def broker(tmp_path_factory, library):
    """The worker starts before the broker, and outside the project's directory."""
    options = "--queue=default", "--concurrency=1", "--attempts=2", "--backoff=1ms"
    command = [sys.executable, tasks.ROOT / "manage.py", "flyq_worker", *options]
    with ExitStack() as stack, LOG.open("w") as log:
        worker = stack.enter_context(subprocess.Popen(command, cwd=tmp_path_factory.mktemp("cwd"), stderr=log))
        stack.callback(worker.kill)
        call_command("migrate")
        until(lambda: "waiting for the brokers" in LOG.read_text())
        (broker := Broker()).start()
        stack.callback(broker.kill)
        finished(tasks.add.enqueue(0, 0))
        yield broker


@pytest.fixture
def client():
    with flyq.sync.connect(ADDRESS) as client:
        yield client


def until(condition):
    deadline = time.monotonic() + 90
    while True:
        with suppress(TaskResultDoesNotExist):
            if found := condition():
                return found
        assert time.monotonic() < deadline, LOG.read_text()[-5_000:]
        time.sleep(0.02)


def finished(result, statuses=("SUCCESSFUL", "FAILED")):
    until(lambda: result.refresh() or result.status in statuses)
    return result


def signals(result):
    finished(tasks.add.enqueue(0, 0))  # the one child has then left the previous task
    sent = Path(f"signals-{result.id}").read_text().split()
    # This process sends READY once the task is stored, so the worker's signals can precede it.
    return sorted(sent, key=lambda status: status != "READY")


def send(client, topic, value, key, **options):
    with client.producer() as producer:
        data = json.dumps(value).encode() if isinstance(value, dict) else value
        producer.send_and_wait(topic, data, key=key.encode(), **options)


def letter(client, key):
    return dict(until(lambda: list(client.lookup("tasks-dead", "key", key)))[0].headers)


def test_a_result():
    values = [math.inf, 2**80, "é\ud800", None, {"a": 1.0}]
    result = tasks.add.enqueue(tuple(values), b=[b"text"])
    assert (result.status, result.attempts, result.started_at) == ("READY", 0, None)
    assert finished(result).return_value == [*values, "text"]
    assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at <= timezone.now()
    assert tasks.add.get_result(result.id) == result
    assert signals(result) == ["READY", "RUNNING", "SUCCESSFUL"]


def test_the_final_result_has_the_original_arguments_of_a_task_that_changes_them():
    result = finished(tasks.empty.enqueue([[1]], options={"a": 2}))
    assert signals(result)[-1] == "SUCCESSFUL"
    assert Path(f"arguments-{result.id}").read_text() == "[[[1]]] {'options': {'a': 2}}"


def test_a_worker_need_not_flush_the_producer_of_the_backend():
    tasks.add.enqueue(0, 0)
    assert not connection._current.client._inner._cluster.producers.watched_flushes()


def test_a_queue_without_a_worker_is_created_and_waits():
    result = tasks.add.using(queue_name="idle").enqueue(1, 2)
    assert signals(result) == ["READY"]
    assert tasks.add.get_result(result.id) == result


def test_results_are_optional(client):
    result = tasks.unstorable.using(backend="plain").enqueue(0)
    until(lambda: "SUCCESSFUL" in signals(result))
    assert signals(result) == ["READY", "RUNNING", "SUCCESSFUL"]
    assert not list(client.lookup("tasks-results", "key", result.id))
    with pytest.raises(NotImplementedError):
        result.refresh()


@pytest.mark.parametrize("result_id", ["absent", "", "x" * 100_000, "\ud800", 5, "sum@1"], ids=range(6))
def test_an_unknown_id(result_id):
    with pytest.raises(TaskResultDoesNotExist):
        tasks.add.get_result(result_id)


def test_coroutines_and_threads_share_one_client():
    async def view(number):
        result = await tasks.add_later.aenqueue(number, 1) if number % 2 else tasks.add_later.enqueue(number, 1)
        return finished(await tasks.add.aget_result(finished(result).return_value)).return_value

    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(asyncio.run, map(view, range(4)))) == [1, 2, 3, 4]
    assert len(open_connections) == 1


def enqueue_sum(number):
    return tasks.add.enqueue(number, 1).id


def test_forks_of_a_connected_process():
    with multiprocessing.get_context("fork").Pool(2) as pool:
        ids = [*pool.map(enqueue_sum, range(3)), enqueue_sum(3)]
    assert [finished(tasks.add.get_result(each)).return_value for each in ids] == [1, 2, 3, 4]


def test_a_cancelled_task_has_failed_and_says_why(client):
    later = tasks.add.using(run_after=timezone.now() + timedelta(hours=1))
    cancelled, other = later.enqueue(1, 2), later.enqueue(3, 4)
    with client.consumer("tasks.default", auto_offset_reset="earliest") as consumer:
        job = next(record for record in consumer if record.key == cancelled.id.encode())
    client.admin.cancel_job("tasks", flyq.TopicPartition(job.topic, job.partition), job.offset)
    for result in (cancelled, other):
        result.refresh()
    assert (cancelled.status, cancelled.attempts, other.status) == ("FAILED", 0, "READY")
    assert [error.exception_class for error in cancelled.errors] == [TaskCancelled]


def test_a_retry():
    result = finished(tasks.flaky.enqueue())
    assert (result.return_value, result.attempts) == (2, 2)
    assert [error.exception_class for error in result.errors] == [flyq.RetryAfter]
    assert signals(result) == ["READY", "RUNNING", "RUNNING", "SUCCESSFUL"]


@pytest.mark.parametrize(
    ("task", "args", "errors"),
    [
        (tasks.add, [1], [TypeError] * 2),
        (tasks.give_up, [], [flyq.Fail]),
        (tasks.unstorable, [0], [TypeError]),
        (tasks.unstorable, [9 << 20], [flyq.errors.RecordTooLarge]),
        (tasks.forgets_await, [], [flyq.Fail]),
    ],
)
def test_a_failure(client, task, args, errors):
    result = finished(task.enqueue(*args))
    assert (result.status, [error.exception_class for error in result.errors]) == ("FAILED", errors)
    assert signals(result) == ["READY", *["RUNNING"] * len(errors), "FAILED"]
    assert errors[0].__name__ in letter(client, result.id)["flyq-traceback"].decode()


def test_a_crashed_task_has_failed_until_its_replay_starts():
    result = finished(tasks.crash_without.enqueue("fixed"))
    [error] = result.errors
    assert (result.status, result.attempts, error.exception_class) == ("FAILED", 2, flyq.errors.HandlerFailed)
    assert "ProcessDied" in error.traceback
    Path("fixed").touch()
    replay = "flyq", "dead-letters", "replay", "tasks-dead", "--key", result.id, "--yes", "-b", ADDRESS
    subprocess.run([sys.executable, "-m", *replay], check=True)
    finished(result, ["RUNNING"])
    Path("fixed-done").touch()
    assert finished(result).status == "SUCCESSFUL"


def test_a_success_outranks_later_events(client):
    result = finished(tasks.add.enqueue(1, 2))
    for status in ("RUNNING", "FAILED", "SUCCESSFUL"):
        send(client, "tasks-results", Event(status, time.time(), 10**6).encode(), result.id)
        assert tasks.add.get_result(result.id) == result


@pytest.mark.parametrize(
    "value",
    [
        *({"id": "x", "task": name} for name in ("os.getpid", "shop.tasks.sql", "shop.tasks.add.func", "", ".", "a.b")),
        *({"id": "x", "task": name} for name in ("script.main", "script.tasks.add", "__main__.main", "__main__.a.b")),
        {"id": "x", "task": "shop.tasks.add", "backend": "absent"},
        {"id": "x", "task": "shop.tasks.add", "args": "12"},
        b"\xff",
        None,
    ],
    ids=str,
)
def test_anything_but_a_task_becomes_a_dead_letter(client, value):
    Path("script.py").write_text("raise SystemExit('imported')\nfrom invoke import task\n@task\ndef main(): pass")
    send(client, "tasks.default", value, key := uuid4().hex, timestamp=timezone.now() - MOST_OF_RETENTION)
    assert letter(client, key)["flyq-error"].startswith((b"InvalidTask", b"Fail: the record is not"))


def write_module(name, source):
    path = Path(*name.split(".")).with_suffix(".py")
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(source)
    importlib.invalidate_caches()


@pytest.mark.parametrize(
    "module",
    ["wipe", "scripts.wipe", "setup", "shop.setup", "shop.manage", "shop.wsgi", "shop.__main__", "this", "distutils"],
)
def test_a_record_imports_no_script_or_library(client, module):
    if module not in ("this", "distutils"):
        write_module(module, "raise SystemExit('imported')  # from django.tasks import task")
    job, long_ago = {"id": "x", "task": f"{module}.main"}, timezone.now() - MOST_OF_RETENTION
    send(client, "tasks.default", job, module, timestamp=long_ago)
    assert letter(client, module)["flyq-error"].startswith(b"InvalidTask: a worker cannot import")


OWN_DECORATOR = "from shop.decorators import background as task"
INDENTED_IMPORT = "try:\n    from django.tasks import task\nexcept ImportError:\n    pass"


@pytest.mark.parametrize(
    ("module", "head"),
    [
        ("shop.mail", OWN_DECORATOR),
        ("shop.jobs.mail", OWN_DECORATOR),
        ("common.mail", OWN_DECORATOR),
        ("shop.accounts.setup", "from django.tasks import task"),
        ("indented", INDENTED_IMPORT),
        ("loose.mail", "from django import tasks\ntask = tasks.task"),
    ],
)
def test_enqueue_accepts_what_a_worker_runs(module, head, caplog):
    write_module("common.__init__", "")
    write_module(module, f"{head}\n@task\ndef work(): return __name__")
    assert finished(importlib.import_module(module).work.enqueue()).return_value == module
    assert "import its module" not in caplog.text


def test_a_script_enqueues_without_django_setup():
    write_module("shop.plain", "from django.tasks import task\n@task\ndef work(): return 1")
    command = [sys.executable, "-c", "from shop.plain import work; print(work.enqueue().id)"]
    printed = subprocess.run(command, cwd=tasks.ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout
    assert finished(importlib.import_module("shop.plain").work.get_result(printed.strip())).return_value == 1


def test_a_task_of_a_library_that_is_not_an_app(library, caplog):
    (library / "mailer").mkdir()
    (library / "mailer/__init__.py").touch()
    (library / "mailer/jobs.py").write_text("from django.tasks import task\n@task\ndef work(): return 1")
    assert finished(importlib.import_module("mailer.jobs").work.enqueue()).return_value == 1
    assert "import its module" not in caplog.text


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("other_name", "from django.tasks import task\ndef other(): pass"),
        ("other_framework", "from invoke import task\ndef work(): pass"),
        ("optional", f"{INDENTED_IMPORT}\ndef work(): pass"),
    ],
)
def test_a_record_imports_no_library_that_does_not_declare_its_task(client, library, module, source):
    (library / f"{module}.py").write_text(f"raise SystemExit('imported')\n{source}")
    job, long_ago = {"id": "x", "task": f"{module}.work"}, timezone.now() - MOST_OF_RETENTION
    send(client, "tasks.default", job, module, timestamp=long_ago)
    assert b"does not declare the task" in letter(client, module)["flyq-error"]


@pytest.mark.parametrize("module", ["loose.other", "shop.asgi", "wrapped"])
def test_a_task_that_only_a_worker_with_its_module_runs(library, module, caplog):
    source = f"{OWN_DECORATOR}\n@task\ndef work(): return __name__"
    if module == "wrapped":
        (library / "wrapped.py").write_text(source)
    else:
        write_module(module, source)
    write_module(loader := f"shop.load_{module[-4:]}", f"import {module}\n{source}")
    finished(importlib.import_module(loader).work.enqueue())
    assert [finished(sys.modules[module].work.enqueue()).return_value for _ in range(2)] == [module] * 2
    assert caplog.text.count(f"{module}.work fails unless workers import its module") == 1


def test_a_task_that_is_declared_with_a_priority():
    assert finished(tasks.urgent.using(backend="default", priority=0).enqueue()).return_value == "done"


@pytest.mark.parametrize("source", ["", "import absent"], ids=["missing", "broken"])
def test_an_unknown_task_waits_without_using_an_attempt(client, source):
    module, an_hour_ago = f"shop.later{len(source)}", timezone.now() - timedelta(hours=1)
    if source:
        write_module(module, source)
    job = {"id": module, "task": f"{module}.work", "run_after": time.time()}  # its age counts from then
    send(client, "tasks.default", job, module, timestamp=an_hour_ago)
    reason = "No module named 'absent'" if source else repr(module)
    until(lambda: sum("job_postponed" in line and reason in line for line in LOG.read_text().splitlines()) > 2)
    write_module(
        "shop.next",
        "from django.tasks import task\n@task(takes_context=True)\ndef work(context): return context.attempt",
    )
    Path("shop/next.py").rename(f"{module.replace('.', '/')}.py")
    assert finished(until(lambda: default_task_backend.get_result(module))).return_value == 1


def test_a_task_of_a_module_that_no_view_imports():
    from shop.reports.monthly import total

    assert finished(total.enqueue([1, 2])).return_value == 3


def test_enqueue_refuses_what_a_worker_could_not_run():
    with pytest.raises(InvalidTask, match="declared with @task"):
        tasks.query.enqueue("select 1")
    with pytest.raises(TypeError):
        tasks.add.enqueue(1, threading.Lock())
    with pytest.raises(InvalidTask):
        tasks.add.using(priority=1)
    with pytest.raises(InvalidTask, match="must be a datetime"):
        tasks.add.using(run_after=timedelta(minutes=5))


@pytest.mark.parametrize("backend", ["default", "outbox"])
def test_run_after(client, backend, monkeypatch):
    monkeypatch.setattr("flyq.tasks.django.outbox._CHECK_SECONDS", 60)
    due = timezone.now() + timedelta(seconds=0.7)
    result = tasks.add.using(backend=backend, run_after=due).enqueue(1, 2)
    publish_pending(client, DjangoStore())
    assert finished(result).started_at >= due == tasks.add.get_result(result.id).task.run_after
    assert result.attempts == 1
    with pytest.raises(InvalidTask, match=r"retention\.ms"):
        tasks.add.using(backend=backend, run_after=due + timedelta(30)).enqueue(1, 2)


@override_settings(USE_TZ=False)
def test_naive_times():
    due = datetime.now()
    assert due <= finished(tasks.add.using(run_after=due).enqueue(1, 2)).finished_at <= datetime.now()


def test_every_job_has_the_name_of_its_task(client):
    later = tasks.add.using(run_after=timezone.now())
    keys = [task.enqueue(1, 2).id for task in (tasks.add, later, tasks.add.using(backend="outbox"))]
    publish_pending(client, DjangoStore())
    names = {}
    with client.consumer("tasks.default", auto_offset_reset="earliest") as consumer:
        while not names.keys() >= {*keys, "sum"}:
            record = consumer.getone()
            names[(record.key or b"").decode()] = dict(record.headers).get("flyq-name")
    assert {names[key] for key in (*keys, "sum")} == {b"shop.tasks.add"}


def test_a_schedule():
    ticks = until(lambda: len(found := list(Path().glob("signals-sum@*"))) > 1 and found)
    for path in ticks[:2]:
        result = finished(tasks.add.get_result(path.name.removeprefix("signals-")))
        assert (result.return_value, result.id) == (5, f"sum@{result.enqueued_at.timestamp() * 1000:.0f}")


def test_a_periodic_task_has_only_its_own_dead_letter(client):
    for result_id in ("a@1", "a@2", "b@1"):
        event = {"status": "RUNNING", "at": 0, "offset": 0, "job": {"id": result_id, "task": "shop.tasks.add"}}
        send(client, "tasks-results", event, result_id)
    send(client, "tasks.default", b"", "a", headers={"flyq-tick": "1"})
    letter(client, "a")
    statuses = [default_task_backend.get_result(each).status for each in ("a@1", "a@2", "b@1")]
    assert statuses == ["FAILED", "RUNNING", "RUNNING"]


def test_a_task_commits_with_its_transaction(client):
    add = tasks.add.using(backend="outbox")
    with transaction.atomic():
        undone = [add.enqueue(0, 0), async_to_sync(add.aenqueue)(0, 0)]
        transaction.set_rollback(True)
    with transaction.atomic():
        kept = add.enqueue(1, 2)
    assert add.get_result(kept.id) == kept
    with pytest.raises(TaskResultDoesNotExist):
        undone[0].refresh()
    publish_pending(client, DjangoStore())
    assert finished(kept).return_value == 3
    assert list(map(signals, undone)) == [["READY"]] * 2


def test_a_result_that_the_relay_moves_during_the_lookup(client, monkeypatch):
    def after_the_relay(*arguments):
        publish_pending(client, DjangoStore())
        return outbox.unpublished_events(*arguments)

    result = tasks.add.using(backend="outbox", queue_name="idle").enqueue(1, 2)
    monkeypatch.setattr("flyq.tasks.django.backend.unpublished_events", after_the_relay)
    assert result.task.get_result(result.id) == result


@pytest.mark.parametrize("backend", ["default", "outbox"])
def test_a_task_that_is_too_large_is_refused(client, backend, monkeypatch):
    monkeypatch.setattr(outbox, "_CHECK_SECONDS", 60)
    client.admin.create_topics({(topic := f"tasks.small-{backend}"): {"configs": {"max.message.bytes": 2_000}}})
    with override_settings(TASKS={alias: entry | {"QUEUES": []} for alias, entry in settings.TASKS.items()}):
        add, accepted = tasks.add.using(backend=backend, queue_name=topic.removeprefix("tasks.")), 0
        with pytest.raises(flyq.errors.RecordTooLarge, match=f"=2000 of topic {topic}"):
            for size in range(1_000, 2_000, 50):
                add.enqueue("x" * size, "")
                accepted += 1
    publish_pending(client, DjangoStore())
    assert accepted > 5 and DjangoStore().backlog().rows == 0


@pytest.mark.parametrize(
    "changes", [{"task": "shop.tasks.old"}, {"task": "gone.old"}, {"queue": "x"}, {"backend": "x"}]
)
def test_a_result_outlasts_its_task_queue_and_backend(client, changes):
    job = {"id": (key := uuid4().hex), "task": "shop.tasks.add"} | changes
    send(client, "tasks-results", {"status": "SUCCESSFUL", "at": 0, "offset": 0, "job": job, "value": 3}, key)
    result = finished(default_task_backend.get_result(key))
    assert (result.return_value, result.task.module_path) == (3, job["task"])
    if "task" in changes:
        with pytest.raises(InvalidTask):
            result.task.enqueue()
    else:
        assert tasks.add.get_result(key).return_value == 3


def test_a_database_connection_is_kept_until_it_breaks():
    first, second = (finished(tasks.session.enqueue()).return_value for _ in range(2))
    assert first == second and tasks.sql(f"select pg_terminate_backend({first}, 60000)")
    result = finished(tasks.session.enqueue())
    assert result.attempts == 1 and result.return_value != first


def test_a_task_continues_its_trace(client):
    async def view():
        return tasks.trace_id.enqueue(), await tasks.trace_id.aenqueue()

    with trace.get_tracer("shop").start_as_current_span("request") as span:
        results = tasks.trace_id.enqueue(), tasks.trace_id.using(backend="outbox").enqueue(), *asyncio.run(view())
    publish_pending(client, DjangoStore())
    assert {finished(result).return_value for result in results} == {span.get_span_context().trace_id}


def with_options(**options):
    return {"TASKS": {"default": settings.backend(**options)}}


def with_schedule(name="sum", **changes):
    return with_options(SCHEDULES={name: {"TASK": "shop.tasks.add", "ARGS": (1, 2), "EVERY": timedelta(1)} | changes})


@pytest.mark.parametrize(
    ("changes", "code", "text"),
    [
        ({"FLYQ_CONNECTION": {"BOOTSTRAP_SERVER": ADDRESS}}, "E001", "did you mean"),
        ({"FLYQ_CONNECTION": {"BOOTSTRAP_SERVERS": "127.0.0.1:port"}}, "E001", "port"),
        ({"FLYQ_CONNECTION": {"AUTHORITY": "absent.pem"}}, "E001", "absent.pem"),
        ({"TASKS": {"default": settings.backend() | {"RESULTS": True}}}, "E002", "unknown key 'RESULTS'"),
        ({"TASKS": {"default": settings.backend() | {"QUEUES": "default"}}}, "E002", "QUEUES"),
        ({"TASKS": {"default": settings.backend() | {"OPTIONS": None}}}, "E002", "OPTIONS"),
        ({"TASKS": {"default": settings.backend() | {"QUEUES": ("bulk mail",)}}}, "E003", "bulk mail"),
        (with_options(result=True), "E002", "did you mean 'RESULTS'"),
        (with_options(RESULTS="false"), "E002", "RESULTS"),
        (with_options(TIMEOUT=0), "E002", "TIMEOUT"),
        (with_options(UNKNOWN_TASK_TIMEOUT=-1), "E002", "UNKNOWN_TASK_TIMEOUT"),
        (with_options(OUTBOX=True), "E002", "OUTBOX"),
        (with_options(PREFIX="my shop"), "E003", "my shop"),
        (with_options(OUTBOX="replica"), "E004", "DATABASES"),
        (with_options(OUTBOX="default") | {"INSTALLED_APPS": ["flyq.tasks.django"]}, "E004", "INSTALLED_APPS"),
        (with_schedule(TASK="shop.task.add"), "E005", "No module"),
        (with_schedule(TASK="shop.tasks.sql"), "E005", "@task"),
        (with_schedule(ARGS=[1]), "E005", "missing a required argument"),
        (with_schedule(QUEUE="absent"), "E005", "absent"),
        (with_schedule(EVERY=None, CRON="0 9 * * *"), "E005", "zone"),
        (with_schedule("x" * 50), "E005", "49"),
        (with_schedule() | {"INSTALLED_APPS": []}, "W001", "INSTALLED_APPS"),
    ],
)
def test_system_checks(changes, code, text):
    with override_settings(**with_options() | changes):
        [message] = checks.run_checks()
    assert message.id == f"flyq.{code}" and text in message.msg


def test_the_arguments_of_the_command(monkeypatch):
    monkeypatch.setattr(os, "execve", lambda _, command, env: arguments.update(command))
    arguments = set()
    call_command("flyq_worker")
    assert arguments >= {"--attempts=1", "--isolate", "--queue=tasks.default", "--queue=tasks.idle"}
    for mistake in ("--queue=defualt", "--backend=defualt"):
        with pytest.raises(CommandError, match="did you mean 'default'"):
            call_command("flyq_worker", mistake)
    any_queue = {"default": settings.backend() | {"QUEUES": []}}
    with override_settings(TASKS=any_queue), pytest.raises(CommandError, match="--queue"):
        call_command("flyq_worker")


def test_an_outage_fails_no_task(broker, client):
    job = {"id": "running", "task": "shop.tasks.wait_for", "args": ["outage"], "backend": "impatient"}
    send(client, "tasks.default", job, "running")
    until(Path("signals-running").exists)
    broker.kill()
    Path("outage").touch()
    with pytest.raises(flyq.FlyqError):
        tasks.add.using(backend="impatient").enqueue(1, 2)
    stored = tasks.add.using(backend="outbox", run_after=timezone.now() + timedelta(seconds=1)).enqueue(1, 2)
    with pytest.raises(flyq.errors.RecordTooLarge):
        stored.task.enqueue("x" * (9 << 20), "")
    with override_settings(**with_options(RESULTS=True, OUTBOX="default", TIMEOUT=0.1)):
        assert default_task_backend.get_result(stored.id).status == "READY"
    until(lambda: "to store the status of task running" in LOG.read_text())
    broker.start()
    publish_pending(client, DjangoStore())
    assert finished(stored).return_value == 3
    result = tasks.wait_for.get_result("running")
    assert (result.status, result.errors, result.attempts) == ("SUCCESSFUL", [], 1)


def test_enqueue_follows_a_new_development_broker(broker):
    """This stops the worker, so it comes last."""
    broker.kill()
    broker.start("other")
    with suppress(flyq.errors.BrokerUnreachable):
        tasks.add.enqueue(1, 2)
    assert tasks.add.get_result(tasks.add.enqueue(1, 2).id).status == "READY"
