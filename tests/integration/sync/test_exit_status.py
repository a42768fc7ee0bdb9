"""A program whose failed record reaches no caller exits with a nonzero status."""

import subprocess
import sys

import pytest

from flyq.testing import FlyqBroker

pytestmark = pytest.mark.slow

PRELUDE = """
import asyncio, atexit, contextlib, io, sys, time
import flyq.sync

def send():
    client = flyq.sync.connect(sys.argv[1])
    producer = client.producer()
    return client, producer, producer.send_nowait("missing", b"v")

async def send_unclosed(method):
    await (client := flyq.connect(sys.argv[1])).start()
    producer = client.producer()
    producer.send_nowait("missing", b"v")
    if method:
        await getattr(producer, method)()

def close_quietly(client):
    with contextlib.suppress(flyq.errors.DeliveryFailed):
        client.close()
"""
PROGRAMS = {
    "open": (120, "kept = send()"),
    "dropped": (120, "send()"),
    "dropped earlier": (120, "send(); time.sleep(0.5)"),
    "client closed at exit": (120, "kept = send(); atexit.register(kept[0].close)"),
    "producer closed at exit": (120, "kept = send(); atexit.register(lambda: kept[1].close())"),
    "flushed at exit": (120, "kept = send(); atexit.register(kept[1].flush)"),
    "caught at exit": (0, "kept = send(); atexit.register(close_quietly, kept[0])"),
    "caught": (0, "kept = send(); close_quietly(kept[0])"),
    "stderr replaced at exit": (120, "atexit.register(setattr, sys, 'stderr', io.StringIO()); kept = send()"),
    "uncaught exception": (1, "kept = send(); 1 / 0"),
    "asyncio": (120, "asyncio.run(send_unclosed(None))"),
    "asyncio at exit": (120, "atexit.register(lambda: asyncio.run(send_unclosed(None)))"),
    "asyncio flushed at exit": (120, "atexit.register(lambda: asyncio.run(send_unclosed('flush')))"),
    "read after the drop": (0, "send()[2].exception()"),
}


@pytest.fixture(scope="module")
def broker():
    with FlyqBroker() as broker:
        yield broker


@pytest.mark.parametrize(("status", "program"), PROGRAMS.values(), ids=PROGRAMS)
def test_the_exit_status(broker, status, program):
    command = [sys.executable, "-c", PRELUDE + program, broker.bootstrap_servers]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == status, result.stderr
