"""A synchronous producer that connects on import, in servers that then fork and replace their worker processes."""

from __future__ import annotations

import json
import math
import os
import signal
import socket
import subprocess
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection

import pytest

from tests.support.commands import START_SECONDS, environment
from tests.support.programs import conda

pytestmark = pytest.mark.slow

PRODUCERS = """
import os, sys, time, flyq
client = flyq.sync.connect(os.environ["ADDRESS"], close_timeout_ms=30_000)
prompt, lingering = client.producer(), client.producer(linger_ms=100_000)
prompt.send("t", b"imported")
if "uwsgi" in sys.modules and "py-call-uwsgi-fork-hooks" not in sys.modules["uwsgi"].opt:
    prompt.flush()
    # Such a fork needs every other thread to be idle, which no event can report. Timers wake one after 1 and 2 s.
    time.sleep(4)

def work(name):
    prompt.send("t", f"{name} at once".encode())
    lingering.send("t", f"{name} at exit".encode())
"""
WEB = """
def application(environ, start_response):
    work(environ["PATH_INFO"][1:])
    start_response("200 OK", [("Content-Length", "0")])
    return []
"""
TASKS = """
from celery import Celery, signals
app = Celery(broker="memory://")
app.conf.update(task_acks_late=True, worker_prefetch_multiplier=10)
task = app.task(name="work")(work)

@signals.worker_ready.connect
def enqueue(**_):
    for name in os.environ["NAMES"]:
        task.delay(name)
"""
UWSGI = "uwsgi==2.0.31"
NAMES = "abcdefg"


@pytest.fixture
def serving(flyq_broker, tmp_path):
    """Run a server, stop it with SIGTERM once it has done its work, and check that each record was stored once."""

    @contextmanager
    def serve(text, command, before_stop=lambda: None, **options):
        flyq_broker.create_topic("t")
        (tmp_path / "app.py").write_text(PRODUCERS + text)
        env = environment(ADDRESS=flyq_broker.bootstrap_servers, NAMES=NAMES)
        env = {name: value for name, value in env.items() if not name.startswith(("CELERY_", "UWSGI_"))}
        with subprocess.Popen(command, cwd=tmp_path, env=env, start_new_session=True, **options) as server:
            try:
                yield
                records = []
                while sum(not record.value.endswith(b"at exit") for record in records) <= len(NAMES):
                    records = flyq_broker.read_records("t", len(records) + 1, timeout=START_SECONDS)
                before_stop()
                server.terminate()
                assert server.wait(START_SECONDS) == 0
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(server.pid, signal.SIGKILL)
        expected = [f"{name} at {moment}" for name in NAMES for moment in ("exit", "once")]
        assert sorted(record.value.decode() for record in flyq_broker.read_records("t")) == [*expected, "imported"]

    return serve


def serve_requests(serving, program, arguments, **options):
    def get(name):
        with closing(HTTPConnection(*listener.getsockname(), timeout=START_SECONDS)) as connection:
            connection.request("GET", f"/{name}")
            return connection.getresponse().status

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(4) as pool:
        command = [program, *arguments.split(), f"fd://{listener.fileno()}"]
        with serving(WEB, command, pass_fds=[listener.fileno()], **options):
            assert set(pool.map(get, NAMES)) == {200}


@pytest.fixture(scope="module")
def uwsgi():
    """uWSGI embeds Python, so it is built for this one. The profile omits OpenSSL, whose version may differ."""
    if os.environ.get("FLYQ_TEST_PRIVILEGED") != "1":
        pytest.skip("downloads and builds uWSGI: set FLYQ_TEST_PRIVILEGED=1 to allow that")
    prefix = conda.CACHE / UWSGI.replace("==", "-")
    if not (prefix / "bin/uwsgi").exists():
        # pip would reuse a wheel that was built for another installation of this Python version.
        command = [sys.executable, "-m", "pip", "install", "--quiet", "--no-cache-dir", "--target", prefix, UWSGI]
        env = environment(UWSGI_PROFILE="pyonly", APPEND_CFLAGS="-O0 -g0")
        subprocess.run(command, env=env, check=True, timeout=600)
    return prefix / "bin/uwsgi"


def wait_for_idle_workers(statistics, max_requests):
    """A uWSGI worker misses a stop signal while it starts, and skips the exit handlers while it is busy or exiting."""
    deadline, previous = time.monotonic() + START_SECONDS, None
    while True:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(START_SECONDS)
            connection.connect(f"\0{statistics}\0")  # uWSGI ends an abstract name with a null byte
            with connection.makefile() as stream:
                workers = [(w["accepting"], w["status"], w["delta_requests"]) for w in json.load(stream)["workers"]]
        is_idle = all(accepts and status == "idle" and served < max_requests for accepts, status, served in workers)
        if is_idle and workers == previous:  # one report's values are not read at the same moment
            return
        assert time.monotonic() < deadline, workers
        previous = workers
        time.sleep(0.01)


@pytest.mark.privileged
@pytest.mark.interpreted  # uWSGI links to libpython, which conda-forge's newest Python lacks
@pytest.mark.parametrize(
    "options", ["", "--threads 2", "--py-call-uwsgi-fork-hooks --max-requests 2 --min-worker-lifetime 0"]
)
def test_uwsgi(uwsgi, serving, capfd, options):
    statistics, max_requests = f"flyq-test-{uuid.uuid4()}", 2 if "--max-requests" in options else math.inf
    arguments = (
        f"-M -p 2 --enable-threads --need-app --die-on-term --home {sys.prefix} --module app --stats @{statistics} "
        f"{options} --http-socket"
    )
    serve_requests(serving, uwsgi, arguments, before_stop=lambda: wait_for_idle_workers(statistics, max_requests))
    assert capfd.readouterr().err.count("can make them hang") == ("fork-hooks" not in options)


@pytest.mark.parametrize("options", ["--max-requests 2", "--threads 2"])
def test_gunicorn_with_preload(serving, options):
    serve_requests(serving, sys.executable, f"-m gunicorn app --preload -w 2 --no-control-socket {options} -b")


def test_celery_prefork(serving):
    arguments = "-m celery -A app worker -P prefork -c 2 --max-tasks-per-child 3 --without-gossip --without-mingle"
    with serving(TASKS, [sys.executable, *arguments.split()]):
        pass
