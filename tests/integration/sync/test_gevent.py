"""The synchronous client in a process that gevent has patched, also under gunicorn."""

from __future__ import annotations

import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

import pytest

from flyq import sync
from tests.support.clients.sync import Program, end_of, read, silent_address
from tests.support.commands import environment
from tests.support.timeouts import HANG_SECONDS, LONG_MS

pytestmark = pytest.mark.slow

# The order of gunicorn's --preload, which leaves the most objects unpatched.
PATCHED = f"""
import asyncio, os, signal, warnings
warnings.simplefilter("ignore")
topic = argv[0]
client = flyq.sync.connect((argv[1:] or [address])[0].replace("127.0.0.1", "localhost"), request_timeout_ms={LONG_MS})
producer = client.producer()
import gevent, gevent.event, gevent.monkey
gevent.monkey.patch_all()
"""


def run(program: Program, text: str, *arguments: str) -> str:
    running = program(PATCHED + text, *arguments)
    out, err = running.communicate(timeout=2 * HANG_SECONDS)
    assert (err, running.returncode) == ("", 0), err
    return out.strip()


def test_producing_and_handling(program: Program, client: sync.Client, topic: str) -> None:
    text = """
def send(number):
    offset = producer.send_and_wait(topic, b"%d" % number).offset
    assert asyncio._get_running_loop() is None
    return offset
assert sorted(job.get() for job in [gevent.spawn(send, number) for number in range(20)]) == list(range(20))

def handle(record):
    assert asyncio._get_running_loop() is None
    gevent.sleep(0.001)
    copier.send(topic + "-out", record.value)
    if record.offset == 19:
        os.kill(os.getpid(), signal.SIGTERM)
copier = client.producer(transactional_id=topic)
with client.consumer(topic, group_id=topic, auto_offset_reset="earliest") as consumer:
    consumer.run(handle, exactly_once=copier, ordering="partition")
assert asyncio.run(asyncio.sleep(0.01, True))

def in_native_thread():
    try:
        producer.flush()
    except flyq.errors.UsageError as error:
        return error
print(gevent.get_hub().threadpool.apply(in_native_thread))
client.producer(linger_ms=60_000, compression="gzip").send(topic, bytes(500_000))
"""
    client.admin.create_topics([topic + "-out"])
    assert "native thread pool" in run(program, text, topic)
    assert sorted(int(record.value) for record in read(client, topic + "-out", 20)) == list(range(20))
    assert end_of(client, topic) == 21


def test_each_greenlet_waits_on_its_own(program: Program, silent: sync.Client) -> None:
    text = """
import logging
logging.disable()
def limited(limit):
    try:
        with limit:
            producer.send_and_wait(topic, b"v")
    except (TimeoutError, gevent.Timeout) as error:
        return type(error).__name__
client.start()
jobs = [gevent.spawn(limited, limit) for limit in (flyq.sync.timeout(0.2), gevent.Timeout(0.4))]
print(*[job.get() for job in jobs])
producer.close(0)
"""
    assert run(program, text, "t", silent_address(silent)) == "TimeoutError Timeout"


@pytest.mark.parametrize("in_callback", [False, True])
def test_the_parents_loop_stops_in_a_child(
    program: Program, client: sync.Client, topic: str, in_callback: bool
) -> None:
    text = f"""
producer.send_and_wait(topic, b"first")
entered, forked = gevent.event.Event(), gevent.event.Event()
if {in_callback}:
    producer._writer.background.call_soon(lambda: (entered.set(), forked.wait(), print("resumed")))
    entered.wait()
producer.send(topic, b"parent").add_done_callback(lambda _: print("delivered"))
child = os.fork()
forked.set()
if child == 0:
    producer.send_and_wait(topic, b"child")
    sys.exit(0)
assert os.waitpid(child, 0)[1] == 0
"""
    assert run(program, text, topic).split() == ["resumed"] * in_callback + ["delivered"]
    assert end_of(client, topic) == 3
    assert {record.value for record in read(client, topic, 3)} == {b"first", b"parent", b"child"}


def test_an_exit_signal_in_the_loop_still_flushes(program: Program, client: sync.Client, topic: str) -> None:
    text = """
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
producer = client.producer(linger_ms=60_000)
producer.send(topic, b"v")
producer._writer.background.call_soon(lambda: signal.raise_signal(signal.SIGTERM))
gevent.sleep(600)
"""
    run(program, text, topic)
    assert end_of(client, topic) == 1


APPLICATION = """
import django.conf, django.db, flyq
django.conf.settings.configure(DATABASES={{"default": {{"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}}})
producer = flyq.sync.connect({address!r}).producer()
producer.send({topic!r}, b"imported")

def application(environ, start_response):
    producer.send_and_wait({topic!r}, environ["PATH_INFO"].encode())
    django.db.connections.create_connection("default").cursor().execute("select 1")
    start_response("200 OK", [])
    return []
"""


@pytest.mark.extended_except(first=1)
@pytest.mark.parametrize("options", ["--workers=1", "--workers=2 --preload"])
def test_django_under_gunicorn(client: sync.Client, address: str, topic: str, tmp_path: Path, options: str) -> None:
    (tmp_path / "web.py").write_text(APPLICATION.format(address=address, topic=topic))
    paths = [f"/{number}" for number in range(40)]

    def get(path: str) -> int:
        connection = HTTPConnection(*listener.getsockname(), timeout=2 * HANG_SECONDS)
        try:
            connection.request("GET", path)
            return connection.getresponse().status
        finally:
            connection.close()

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(10) as pool:
        arguments = f"-m gunicorn -k gevent --no-control-socket -t 0 -b fd://{listener.fileno()} {options} web"
        server = subprocess.Popen(
            [sys.executable, *arguments.split()], cwd=tmp_path, env=environment(), pass_fds=[listener.fileno()]
        )
        try:
            assert set(pool.map(get, paths)) == {200}
        finally:
            server.terminate()
            server.wait(2 * HANG_SECONDS)
    assert end_of(client, topic) == 41
    assert {record.value.decode() for record in read(client, topic, 41)} == {"imported", *paths}
