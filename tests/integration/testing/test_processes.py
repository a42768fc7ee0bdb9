"""The cluster fixture, the plugin in a user's project, and effects on the user's process."""

from __future__ import annotations

import os
import select
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from flyq.errors import UnknownPartition, UsageError
from tests.support.commands import environment
from tests.support.programs.pidfd import pidfd_open

pytestmark = pytest.mark.slow

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="inspects /proc")
PYTEST = ("-m", "pytest", "-p", "flyq.testing.pytest_plugin")


def python(directory, *arguments):
    (directory / "flyq.toml").write_text("not TOML")
    env = environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", TMPDIR=str(directory), FLYQ_LISTEN__PORT="invalid")
    command = [sys.executable, "-W", "error", *arguments]
    return subprocess.Popen(
        command, cwd=directory, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )


def output(directory, *arguments):
    with python(directory, *arguments) as process:
        try:
            return process.communicate(timeout=180)[0]
        finally:
            process.kill()


@pytest.mark.parametrize("flyq_settings", [{"telemetry.log_format": "json"}])
async def test_failover(caplog, flyq_cluster):
    cluster = flyq_cluster
    cluster.create_topic("t")
    cluster.send("t", b"1")
    first = cluster.leader("t")
    cluster.kill(first)
    cluster.send("t", b"2")
    assert cluster.leader("t") != first
    with pytest.raises(UsageError, match="restart it first"):
        cluster.pause(first)
    await cluster.aio.restart(first)

    second = cluster.leader("t")
    await cluster.aio.pause(second)
    assert cluster.leader("t") != second
    cluster.send("t", b"3")
    cluster.resume(second)

    for action in (cluster.kill, cluster.restart):
        for broker_id in cluster.broker_ids:
            action(broker_id)
    assert [record.value for record in cluster.read_records("t", 3)] == [b"1", b"2", b"3"]
    assert '"level": "info"' in cluster.logs()
    assert caplog.get_records("setup") + caplog.records == []
    with pytest.raises(UsageError, match="1, 2 or 3"):
        cluster.kill(0)
    with pytest.raises(UnknownPartition):
        cluster.leader("t", 1)


HANGING_TEST = """
import time

def test(flyq_cluster):
    flyq_cluster.pause(2)
    print("paused", flush=True)
    for _ in range(1000):
        time.sleep(0.1)
"""


@linux_only
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_brokers_do_not_outlive_pytest(tmp_path, number):
    (tmp_path / "test_hang.py").write_text(HANGING_TEST)
    with python(tmp_path, *PYTEST, "-qs") as process:
        assert process.stdout.readline() == "paused\n"
        lists = Path(f"/proc/{process.pid}/task").glob("*/children")
        children = [pidfd_open(int(pid)) for path in lists for pid in path.read_text().split()]
        process.send_signal(number)
        process.communicate(timeout=60)
    assert len(children) == 6  # each broker has a watchdog
    for child in children:
        assert select.select([child], [], [], 30)[0]
        os.close(child)
    assert number == signal.SIGKILL or not list(tmp_path.glob("flyq-*"))


USER_TESTS = """
import pytest

async def use(broker):
    await broker.aio.create_topic("t")
    assert await broker.aio.read_records("t") == []

@pytest.mark.asyncio
async def test_asyncio(flyq_broker):
    await use(flyq_broker)

@pytest.mark.anyio
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_anyio(flyq_broker, anyio_backend):
    await use(flyq_broker)

def test_handlers_receive_nothing(caplog, flyq_broker):
    flyq_broker.create_topic("t")
    assert caplog.get_records("setup") + caplog.records == []

def test_failure(flyq_broker):
    flyq_broker.read_records("t", 1, timeout=0)
"""


@pytest.mark.heavy
def test_async_plugins_xdist_and_the_report(tmp_path):
    (tmp_path / "test_user.py").write_text(USER_TESTS)
    plugins = ("-p", "xdist.plugin", "-p", "pytest_asyncio.plugin", "-p", "anyio.pytest_plugin")
    report = output(tmp_path, *PYTEST, *plugins, "-n2", "-o", "asyncio_default_fixture_loop_scope=function")
    assert "1 failed, 3 passed" in report, report
    assert "INFO flyq.broker broker 1 of cluster" in report.partition("FlyQ broker log")[2]


def test_the_unused_plugin_imports_almost_nothing(tmp_path):
    code = "import pytest, sys; old = {*sys.modules}; import flyq.testing.pytest_plugin; print(*{*sys.modules} - old)"
    expected = {"flyq", "flyq._build", "flyq.version", "flyq.testing", "flyq.testing.pytest_plugin"}
    assert set(output(tmp_path, "-c", code).split()) == expected


PROCESS_STATE = """
import asyncio, gc, logging, os, random, resource, signal, socket, threading

def state():
    loggers = [(log.level, log.handlers[:], log.propagate) for log in (logging.root, logging.getLogger("flyq"))]
    return (
        loggers, [signal.getsignal(number) for number in signal.Signals], gc.isenabled(), gc.get_threshold(),
        gc.get_freeze_count(), resource.getrlimit(resource.RLIMIT_NOFILE), asyncio.events._event_loop_policy,
        dict(os.environ), random.getstate(),
    )

def resources():
    return threading.enumerate(), os.listdir("/proc/self/fd"), os.listdir(), gc.callbacks[:]

resource.setrlimit(resource.RLIMIT_NOFILE, (256, 1024))
before = state(), resources()
from flyq.host import allocator
from flyq.testing import FlyqBroker

with socket.socket() as native, socket.socket() as kafka, FlyqBroker() as broker:
    assert not allocator._threshold_raised
    for left_open, address in (native, broker.bootstrap_servers), (kafka, broker.kafka_bootstrap_servers):
        left_open.connect(("127.0.0.1", int(address.split(":")[1])))
    broker.create_topic("t")
    broker.send("t", b"v")
    broker.read_records("t")
    assert state() == before[0]
assert (state(), resources()) == before, (resources(), before[1])
print("unchanged")
"""


@linux_only
def test_a_broker_leaves_the_process_unchanged(tmp_path):
    assert output(tmp_path, "-c", PROCESS_STATE) == "unchanged\n"
