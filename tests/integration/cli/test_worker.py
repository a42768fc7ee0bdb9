"""`flyq worker` as a process, with handlers in a temporary directory."""

from __future__ import annotations

import os
import signal
import socket
import sys
import time
import urllib.error
import urllib.request

import pytest

from flyq.host.ports import free_ports
from tests.support.commands import START_SECONDS, environment, read_line, start, stop
from tests.support.programs.postgres import Postgres
from tests.support.waiting import block_until

pytestmark = pytest.mark.slow

HANDLERS = """
import asyncio, dataclasses, os, time

@dataclasses.dataclass
class Order:
    id: int

def say(text):
    os.write(1, f"{text}\\n".encode())

def show(record):
    say(record.value)

async def pid(record):
    say(os.getpid())

def slow(record):
    say("started")
    while not os.path.exists(record.value):
        time.sleep(0.02)
    say("finished")

def hang_on_lists(records):
    while len(records) > 1:
        time.sleep(1)
    say(records[0].offset)

async def forward(record, producer):
    await producer.send(record.topic + ".out", record.value.upper())

async def send_invalid(record, producer):
    if record.value == b"send":
        await producer.send(record.topic + ".out", bytes(20_000))
    elif record.value == b"send_nowait":
        producer.send_nowait(record.topic + ".out", bytes(20_000))
    elif record.value == b"send_many":
        await producer.send_many(record.topic, [42])
    else:
        await producer.send(record.topic + ".out", b"done")

def fail(record):
    raise KeyError("currency")

def fatal(record):
    if record.value == b"fatal":
        os._exit(7)

def generator(record):
    yield

def two(record, other): ...
"""


@pytest.fixture
def worker(tmp_path, address, topic):
    (tmp_path / "jobs.py").write_text(HANDLERS)
    processes = []

    def command(handler, *arguments, source="--topic", **variables):
        env = environment(FLYQ_BOOTSTRAP_SERVERS=address, **variables)
        processes.append(start("worker", handler, source, topic, "-g", topic, *arguments, env=env, cwd=tmp_path))
        return processes[-1]

    yield command
    for process in processes:
        with process:
            process.kill()


def wait_for_log(process, text: str) -> None:
    lines = []
    while text not in (line := read_line(process.stderr).decode()):
        assert line, "".join(lines)
        lines.append(line)


def wait_for_page(port: int, path: str, text: str, status: int = 200) -> None:
    deadline = time.monotonic() + START_SECONDS
    while True:
        try:
            response = urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=START_SECONDS)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            if text in (body := response.read().decode()) and response.status == status:
                return
        assert time.monotonic() < deadline, body
        time.sleep(0.05)


def test_refused_output_makes_a_dead_letter(flyq, worker, topic):
    out = f"{topic}.out"
    flyq("admin", "topics", "create", out, "-p", 1, "-c", "validators=record-size:10000")
    flyq("produce", topic, "-k", "k", "send", "send_nowait", "send_many", "good")
    process = worker("jobs:send_invalid", "--attempts=1", f"--dead-letter-topic={out}")

    def stored():
        return flyq("consume", out, "-o", "start", "-e").out.split()

    block_until(lambda: sorted(stored()) == [b"done", b"send", b"send_many", b"send_nowait"])
    assert stop(process)[0] == 0


def test_it_waits_for_the_broker_and_handles_earlier_records(flyq, spawn, worker, topic):
    broker, port = free_ports(2)
    at = ("-b", f"127.0.0.1:{broker}")
    process = worker("jobs:show", *at, "--wait-for-topics", "--value-codec=jobs:Order", f"--listen=127.0.0.1:{port}")
    wait_for_log(process, "waiting for the brokers")
    wait_for_page(port, "/livez", "ok")
    wait_for_page(port, "/readyz", "not ready", 503)
    dev = spawn("dev", "--port", str(broker))
    read_line(dev.stdout)
    flyq("admin", "topics", "create", topic, *at)
    flyq("produce", topic, '{"id": 7}', *at)
    wait_for_log(process, f"assigned {topic}")
    assert read_line(process.stdout) == b"Order(id=7)\n"
    wait_for_page(port, "/readyz", "ok")
    wait_for_page(port, "/metrics", f'_count{{group="{topic}",outcome="ok",process="0",topic="{topic}"}} 1.0')
    assert stop(process)[0] == stop(dev)[0] == 0


def test_sigterm_finishes_handlers_or_names_them(flyq, worker, topic, tmp_path):
    flyq("produce", topic, "-p", 0, stdin=b"soon\nnever\n")
    process = worker("jobs:slow", "--shutdown-timeout", "3s")
    assert read_line(process.stdout) == read_line(process.stdout) == b"started\n"
    process.terminate()
    wait_for_log(process, "stopping")
    (tmp_path / "soon").touch()
    code, out, err = stop(process, signal.SIGTERM)
    assert (code, out) == (0, b"finished\n")
    assert f"{topic}-0 offset 1" in err.decode()
    assert flyq("consume", topic, "-g", topic, "-e").out == b"never\n"


def test_a_stuck_handler_fails_the_liveness_probe(flyq, worker, topic):
    [port] = free_ports(1)
    flyq("produce", topic, "never")
    process = worker("jobs:slow", "--handler-timeout", "1s", "--listen", f"127.0.0.1:{port}")
    assert read_line(process.stdout) == b"started\n"
    wait_for_page(port, "/livez", "a handler of process 0 has run for", 503)


def test_a_dead_process_is_replaced_and_none_outlives_the_parent(flyq, worker, topic):
    [port] = free_ports(1)
    flyq("produce", topic, "x")
    process = worker("jobs:pid", "--processes", "2", "--listen", f"127.0.0.1:{port}")
    os.kill(int(read_line(process.stdout)), signal.SIGKILL)
    wait_for_log(process, "was killed by signal 9; starting another")
    wait_for_page(port, "/readyz", "ok")
    assert stop(process, signal.SIGKILL)[2].count(b"flyq.worker: stopped") == 2


def test_a_job_that_kills_its_process_becomes_the_only_dead_letter(flyq, worker, topic):
    flyq("admin", "topics", "create", dlq := f"{topic}.dlq")
    flyq("produce", topic, "-p", 0, stdin=b"a\nfatal\nb\n")
    process = worker("jobs:fatal", "--processes=2", "--attempts=2", "--dead-letter-topic", dlq, source="--queue")
    wait_for_log(process, "exited with code 7; starting another")
    wait_for_log(process, "dead_letter")
    assert stop(process)[0] == 0
    assert flyq("consume", dlq, "-o", "start", "-e").out == b"fatal\n"


@pytest.mark.parametrize("variables", [{}, {"FLYQ_CLIENT__CLIENT_ID": "flyq-cli"}], ids=["default", "chosen"])
def test_warnings_name_the_job_and_lists_name_the_worker(flyq, worker, topic, variables):
    flyq("admin", "topics", "create", dlq := f"{topic}.dlq")
    flyq("produce", topic, "-p", 0, "--header", "flyq-name=send\x1b[2J", "x")
    options = "--attempts=2", "--backoff=1ms", f"--dead-letter-topic={dlq}"
    process = worker("jobs:fail", *options, source="--queue", **variables)
    wait_for_log(process, rf"send\x1b[2J at {topic}-0 offset 0: attempt 1 failed")
    wait_for_log(process, rf"send\x1b[2J at {topic}-0 offset 0 failed 2 times")
    client_id = "flyq-cli" if variables else f"flyq-{socket.gethostname()}-{process.pid}"
    assert client_id.encode() in flyq("admin", "groups", "describe", topic, "--members").out.split()


def test_a_failed_record_stops_all_processes(flyq, worker, topic):
    flyq("produce", topic, "x")
    process = worker("jobs:fail", "--processes", "2", "--retry-on", "OSError")
    err = process.communicate(timeout=START_SECONDS)[1].decode()
    assert process.returncode == 1
    assert 'raise KeyError("currency")' in err
    assert "use --dead-letter-topic" in err


def test_reloading_survives_a_syntax_error(flyq, worker, topic, tmp_path):
    process = worker("jobs:show", "--reload")
    wait_for_log(process, "joined as")
    (tmp_path / "jobs.py").write_text("def show(")
    wait_for_log(process, "waiting for a file to change")
    (tmp_path / "jobs.py").write_text("def show(record): print('new')")
    flyq("produce", topic, "x")
    assert read_line(process.stdout) == b"new\n"
    assert stop(process)[0] == 0


def test_exactly_once(flyq, spawn, address, worker, topic):
    flyq("admin", "topics", "create", f"{topic}.out")
    flyq("produce", topic, "x")
    process = worker("jobs:forward", "--transactional-id", topic)
    assert read_line(spawn("consume", f"{topic}.out", "-o", "start", "-b", address).stdout) == b"X\n"
    assert stop(process)[0] == 0
    assert flyq("admin", "transactions", "describe", topic).code == 0


DJANGO_SETTINGS = """
INSTALLED_APPS = ["django.contrib.contenttypes"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db", "CONN_MAX_AGE": None}}
LOGGING = {"version": 1}
"""
DJANGO_HANDLERS = """
import sqlite3
from asgiref.sync import sync_to_async
from django.contrib.contenttypes.models import ContentType
from django.core.management import call_command
from django.db import connection, connections

call_command("migrate", verbosity=0)

def is_usable(self):  # as in the backends of database servers
    try:
        return bool(self.connection.execute("SELECT 1"))
    except sqlite3.Error:
        return False

type(connections["default"]).is_usable = is_usable

def disconnect():
    connection.connection.close()

def plain(record):
    print(ContentType.objects.count())
    disconnect()

async def coroutine(record):
    print(await ContentType.objects.acount())
    await sync_to_async(disconnect)()
"""


@pytest.mark.parametrize("handler", ["plain", "coroutine"])
def test_django_models_and_broken_connections(flyq, worker, topic, tmp_path, handler):
    (tmp_path / "settings.py").write_text(DJANGO_SETTINGS)
    (tmp_path / "shop.py").write_text(DJANGO_HANDLERS)
    flyq("produce", topic, "x", "-n", 3)
    process = worker(f"shop:{handler}", "--attempts=1", "--concurrency=1", DJANGO_SETTINGS_MODULE="settings")
    wait_for_log(process, "joined as")
    assert [read_line(process.stdout) for _ in range(3)] == [b"1\n"] * 3
    assert stop(process)[0] == 0


POOL_SETTINGS = """
INSTALLED_APPS = ["pooled.Config"]
SERVER = {"ENGINE": "django.db.backends.postgresql", "HOST": "127.0.0.1", "USER": "test", "NAME": "postgres"}
DATABASES = {"default": SERVER | {"OPTIONS": {"pool": {"min_size": 10}}}}
"""
POOL_HANDLERS = """
from asgiref.sync import sync_to_async
from django.apps import AppConfig
from django.db import connection

class Config(AppConfig):
    name, path = "pooled", "."

    def ready(self):
        connection.pool.open(wait=True)

def plain(record):
    with connection.cursor() as cursor:
        print(cursor.execute("SELECT 1").fetchone()[0], flush=True)

async def coroutine(record):
    await sync_to_async(plain)(record)
"""


@pytest.fixture
def postgres(tmp_path):
    (server := Postgres(tmp_path / "postgres")).start()
    yield server
    server.stop()


@pytest.mark.heavy
@pytest.mark.privileged
def test_broken_connections_in_djangos_pool_cost_no_attempt(postgres, flyq, worker, topic, tmp_path):
    (tmp_path / "settings.py").write_text(POOL_SETTINGS)
    (tmp_path / "pooled.py").write_text(POOL_HANDLERS)
    variables = {"DJANGO_SETTINGS_MODULE": "settings", "PGPORT": str(postgres.port)}
    options = "--attempts=1", "--concurrency=1"
    workers = [worker(f"pooled:{name}", "-g", name, *options, **variables) for name in ("plain", "coroutine")]
    for process in workers:
        wait_for_log(process, "joined as")
    postgres.stop()
    postgres.start()
    flyq("produce", topic, "x")
    assert [read_line(process.stdout) for process in workers] == [b"1\n"] * 2


def test_the_next_process_handles_the_records_of_a_slow_list_singly(flyq, worker, topic):
    flyq("produce", topic, "-k", "key", "a", "b", "c")
    options = ["--batch-size=3", "--batch-wait=1h", "--handler-timeout=1s", "--backoff=10ms"]
    process = worker("jobs:hang_on_lists", *options)
    wait_for_log(process, "if it is only slow, lower --batch-size or raise --handler-timeout")
    wait_for_log(process, "replacing this process")
    assert [read_line(process.stdout) for _ in range(3)] == [b"0\n", b"1\n", b"2\n"]


POSTGRES_HANDLER = """
import psycopg

def save(records):
    with psycopg.connect(host="127.0.0.1", user="test", dbname="postgres") as connection:
        for record in records:
            connection.execute("INSERT INTO numbers VALUES (%s) ON CONFLICT DO NOTHING", [int(record.value)])
"""


@pytest.mark.heavy
@pytest.mark.privileged
def test_a_worker_waits_while_postgresql_is_stopped(postgres, flyq, worker, topic, tmp_path):
    def stored():
        with postgres.connect("postgres") as connection:
            return [number for (number,) in connection.execute("SELECT n FROM numbers ORDER BY n")]

    with postgres.connect("postgres") as connection:
        connection.execute("CREATE TABLE numbers (n integer PRIMARY KEY CHECK (n <> 30))")
    (tmp_path / "numbers_sink.py").write_text(POSTGRES_HANDLER)
    flyq("admin", "topics", "create", letters := f"{topic}.dlq")
    options = f"--batch-size=20 --attempts=2 --backoff=50ms --dead-letter-topic={letters}".split()
    process = worker("numbers_sink:save", *options, "--outage-on=psycopg:OperationalError", PGPORT=str(postgres.port))
    flyq("produce", topic, "-k", "key", *map(str, range(10)))
    block_until(lambda: len(stored()) == 10)
    postgres.stop()
    flyq("produce", topic, "-k", "key", *map(str, range(10, 50)))
    for _ in range(6):  # enough to use up the attempts of a list and of its first records
        wait_for_log(process, "--outage-on makes this an outage")
    postgres.start()
    wait_for_log(process, "dead_letter: ")
    block_until(lambda: 49 in stored())
    assert stop(process)[0] == 0
    assert stored() == [number for number in range(50) if number != 30]
    assert flyq("consume", letters, "-o", "start", "-e").out.split() == [b"30"]


TRACED = """
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
trace.set_tracer_provider(TracerProvider())

def handle(record, producer):
    span = trace.get_current_span()
    print(span.name, span.context.trace_id)
    if record.value:
        producer.send(record.topic)
"""


@pytest.mark.parametrize("option", ["--isolate", "--processes=1"])
def test_a_plain_handler_continues_its_trace(flyq, worker, topic, tmp_path, option):
    (tmp_path / "traced.py").write_text(TRACED)
    flyq("produce", topic, "x")
    process = worker("traced:handle", "--concurrency=1", option)
    assert (first := read_line(process.stdout)) == read_line(process.stdout)
    assert first.startswith(b"process ")


def test_isolated_handlers_use_the_connection_in_djangos_settings(flyq, address, topic, tmp_path):
    (tmp_path / "settings.py").write_text(f"FLYQ_CONNECTION = {{'BOOTSTRAP_SERVERS': {address!r}}}")
    (tmp_path / "shop.py").write_text("def handle(record): pass")
    env = environment(DJANGO_SETTINGS_MODULE="settings")
    options = "-t", topic, "-g", topic, "--isolate", "--concurrency=1"
    with start("worker", "shop:handle", *options, env=env, cwd=tmp_path) as process:
        try:
            wait_for_log(process, "joined as")
        finally:
            stop(process)


def test_a_missing_topic_is_an_error(worker):
    process = worker("jobs:show", "--topic", "mistyped")
    assert b"mistyped" in process.communicate(timeout=START_SECONDS)[1].splitlines()[-1]
    assert process.returncode == 4


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("jobs.show -t t", "must have the form package.module:name"),
        ("absent.jobs:show -t t", "there is no module 'absent'"),
        ("jobs:shw -t t", "did you mean"),
        ("jobs:Order -t t", "is not a function"),
        ("jobs:generator -t t", "is a generator function"),
        ("jobs:two -t t", "must take one record"),
        ("jobs:show", "--topic"),
        ("jobs:show -t t --max-jobs 1", "need --isolate"),
        ("jobs:show -q t", "--dead-letter-topic or --drop-failed"),
        ("jobs:show -q t --drop-failed --ordering key", "need --topic"),
        ("jobs:show -t t --value-codec yaml", "takes text, json, cbor"),
        ("jobs:show -t t --retry-on int", "not an exception class"),
        ("jobs:show -t t --outage-on int", "--outage-on int is not an exception class"),
        ("jobs:show -t t --backoff soon", "--backoff: 'soon' is not a duration"),
        ("jobs:show -t t --dead-letter-topic t", "would repeat forever"),
        ("jobs:show -t t --transactional-id x", "handle(record, producer)"),
    ],
)
def test_mistakes_are_refused_before_any_record_is_read(flyq, tmp_path, monkeypatch, arguments, message):
    (tmp_path / "jobs.py").write_text(HANDLERS)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path[:])
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    result = flyq("worker", *arguments.split(), "-g", "g")
    sys.modules.pop("jobs", None)
    assert result.code == 2
    assert message in result.err


@pytest.mark.parametrize(
    "options",
    ["--topic", "--topic --batch-size=1 --isolate --concurrency=2", "--queue --drop-failed --isolate --concurrency=2"],
)
def test_the_rate_limit_covers_a_process_and_its_children(flyq, worker, topic, options):
    source, *others = options.split()
    process = worker("jobs:pid", "--rate-limit=4/s", *others, source=source)
    flyq("produce", topic, "first")
    assert read_line(process.stdout)
    start = time.monotonic()
    flyq("produce", topic, *"abcdef")
    assert all(read_line(process.stdout) for _ in range(6))
    assert time.monotonic() - start >= 5 / 4 - 0.01


def test_an_invalid_rate_limit_is_refused(flyq, topic):
    result = flyq("worker", "jobs:pid", "-t", topic, "-g", topic, "--rate-limit=5")
    assert result.code == 2 and "--rate-limit must be a positive number of calls" in result.err
