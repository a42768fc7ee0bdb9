"""SIGHUP reloads a broker, and a closed terminal shuts it down cleanly."""

from __future__ import annotations

import contextlib
import os
import pty
import re
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import IO

import pytest

from flyq import sync
from flyq.testing import FlyqBroker
from tests.support import forking
from tests.support.commands import START_SECONDS, environment, read_line, start, stop
from tests.support.programs.pidfd import pidfd_open

forked_python = forking.disabled
pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc and runs setsid")]


def write_config(directory: Path, level: str, more: str = "") -> str:
    text = f'[broker]\ndata_dir = "data"\n[listen]\nport = 0\n[storage]\nreserve_bytes = 0\n{more}\n'
    (directory / "flyq.toml").write_text(f'{text}[telemetry]\nlog_level = "{level}"\n')
    return str(directory / "flyq.toml")


def read_until(stream: IO[bytes] | None, *texts: str) -> str:
    """Return the output up to the line with the last of `texts`, which may come in any order."""
    output = ""
    while not all(text in output for text in texts):
        line = read_line(stream)
        assert line, f"the process ended after: {output}"
        output += line.decode()
    return output


def address_in(output: str) -> str:
    return re.findall(r"FlyQ is ready at (\S+)", output)[0]


def wait_until_it_catches_sighup(process: subprocess.Popen[bytes]) -> None:
    deadline = time.monotonic() + START_SECONDS
    while not int(re.findall(r"SigCgt:\s*(\w+)", Path(f"/proc/{process.pid}/status").read_text())[0], 16) & 1:
        assert time.monotonic() < deadline and process.poll() is None
        time.sleep(0.001)


@contextlib.contextmanager
def killed_at_the_end(process: subprocess.Popen[bytes]) -> Iterator[subprocess.Popen[bytes]]:
    with process:
        try:
            yield process
        finally:
            process.kill()


@contextlib.contextmanager
def in_terminal(*command: str, **variables: str) -> Iterator[tuple[subprocess.Popen[bytes], IO[bytes]]]:
    """Run a command with a controlling terminal. Closing the yielded file closes the terminal."""
    leader, follower = pty.openpty()
    with open(leader, "rb", buffering=0) as terminal:
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), follower)
        # With buffering, output that could not be written would make Python exit with code 120.
        env = environment(**{"PYTHONUNBUFFERED": "", **variables})
        process = subprocess.Popen(["setsid", "--ctty", *command], env=env, **streams)
        os.close(follower)
        with killed_at_the_end(process):
            yield process, terminal


def flyq_command(*arguments: str, sighup: str = "default") -> list[str]:
    """The tests may themselves run under nohup, so the signal's action is set either way."""
    return ["env", f"--{sighup}-signal=HUP", sys.executable, "-m", "flyq", *arguments]


def test_sighup_reloads_a_broker_from_its_start_to_its_exit(tmp_path: Path) -> None:
    file = write_config(tmp_path, "error")
    with killed_at_the_end(start("serve", "-c", file, start_new_session=True)) as broker:
        wait_until_it_catches_sighup(broker)
        broker.send_signal(signal.SIGHUP)
        output = read_until(broker.stderr, "FlyQ is ready", "the log level is error")
        with sync.connect(address_in(output)) as client:
            write_config(tmp_path, "debug", "flush_threads = 2")
            broker.send_signal(signal.SIGHUP)
            output = read_until(broker.stderr, f"the log level is debug (reloaded; source: file {file})")
            assert "these changed settings need a restart: storage.flush_threads\n" in output

            write_config(tmp_path, "warning", "flush_threads = 0")
            broker.send_signal(signal.SIGHUP)
            read_until(broker.stderr, f"keeping the current configuration: file {file}: storage.flush_threads")
            assert client.admin.describe_log_level() == {1: "debug"}

        write_config(tmp_path, "info")
        broker.terminate()
        while True:
            broker.send_signal(signal.SIGHUP)
            with contextlib.suppress(subprocess.TimeoutExpired):
                _, err = broker.communicate(timeout=0.005)
                break
    assert broker.returncode == 0, err
    assert (tmp_path / "data/clean-shutdown").exists()


def test_a_broker_in_a_terminal_reloads_on_request_and_stops_with_the_terminal(tmp_path: Path) -> None:
    with in_terminal(*flyq_command("serve", "-c", write_config(tmp_path, "info"))) as (broker, terminal):
        read_until(terminal, "FlyQ is ready")
        for _ in range(2):
            broker.send_signal(signal.SIGHUP)
            read_until(terminal, "the log level is info")
        terminal.close()
        assert broker.wait(START_SECONDS) == 0
    assert (tmp_path / "data/clean-shutdown").exists()


def test_under_nohup_a_broker_outlives_its_terminal_and_still_reloads(tmp_path: Path) -> None:
    command = flyq_command("serve", "-c", write_config(tmp_path, "info"), sighup="ignore")
    with in_terminal(*command) as (broker, terminal):
        address = address_in(read_until(terminal, "FlyQ is ready"))
        terminal.close()
        write_config(tmp_path, "debug")
        broker.send_signal(signal.SIGHUP)
        with sync.connect(address) as client:
            deadline = time.monotonic() + START_SECONDS
            while client.admin.describe_log_level() != {1: "debug"}:
                assert time.monotonic() < deadline
            client.admin.create_topics(["orders"])
        broker.terminate()
        assert broker.wait(START_SECONDS) == 0


def test_closing_the_terminal_of_a_development_broker_removes_its_data(tmp_path: Path) -> None:
    with in_terminal(*flyq_command("dev", "--port", "0"), TMPDIR=str(tmp_path)) as (broker, terminal):
        read_until(terminal, "Press Ctrl-C")
        assert list(tmp_path.iterdir())
        terminal.close()
        assert broker.wait(START_SECONDS) == 0
    assert not list(tmp_path.iterdir())


def test_sighup_stops_a_consumer_a_worker_and_a_development_broker_cleanly(tmp_path: Path) -> None:
    (tmp_path / "application.py").write_text("def handle(record):\n    print(record.value.decode())\n")

    def run(*arguments: str) -> contextlib.AbstractContextManager[subprocess.Popen[bytes]]:
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "cwd": tmp_path, "start_new_session": True}
        return killed_at_the_end(subprocess.Popen(flyq_command(*arguments), env=environment(), **options))

    with run("dev", "--port", "0", "-t", "orders") as broker:
        address = address_in(read_until(broker.stdout, "FlyQ is ready"))
        with sync.connect(address) as client:
            with client.producer() as producer:
                producer.send("orders", b"first")
            for arguments, code in (
                (("consume", "orders", "-o", "start"), 130),
                (("worker", "application:handle", "--topic", "orders", "--auto-offset-reset", "earliest"), 0),
            ):
                group = arguments[0]
                with run(*arguments, "--group", group, "-b", address) as reader:
                    read_until(reader.stdout, "first")
                    assert stop(reader, signal.SIGHUP)[0] == code
                [described] = client.admin.describe_groups([group]).values()
                assert not described.members
        assert stop(broker, signal.SIGHUP)[0] == 0


def test_a_consumer_commits_nothing_that_its_closed_terminal_did_not_take(flyq_broker: FlyqBroker) -> None:
    """Without Python's buffer, the signal makes the blocked write return early instead of failing."""
    flyq_broker.create_topic("orders")
    with sync.connect(flyq_broker.bootstrap_servers) as client:
        with client.producer(batch_size=1 << 20) as producer:
            producer.send_many("orders", [b"order".ljust(200_000) for _ in range(2)])
        command = flyq_command("consume", "orders", "-o", "start", "-g", "shop", "-b", flyq_broker.bootstrap_servers)
        with in_terminal(*command, PYTHONUNBUFFERED="1") as (consumer, terminal):
            output = b""
            while b"order  " not in output:
                output += terminal.read(16)
            terminal.close()
            consumer.wait(START_SECONDS)
        successor = client.consumer("orders", group_id="shop", auto_offset_reset="earliest")
        with successor, sync.timeout(START_SECONDS):
            assert successor.getone().offset == 0


def test_the_processes_of_a_worker_end_with_its_terminal(flyq_broker: FlyqBroker, tmp_path: Path) -> None:
    """A handler that continued would fail to print, and its record would become a dead letter."""
    source = "import os, time\n\ndef handle(record):\n    print('handling in', os.getpid())\n    time.sleep(600)\n"
    (tmp_path / "application.py").write_text(source)
    flyq_broker.create_topic("orders")
    with sync.connect(flyq_broker.bootstrap_servers) as client, client.producer() as producer:
        producer.send("orders", b"first")
    options = ["--topic", "orders", "--group", "shop", "--auto-offset-reset", "earliest"]
    options += ["--processes", "2", "--shutdown-timeout", "10m"]
    command = flyq_command("worker", "application:handle", *options, "-b", flyq_broker.bootstrap_servers)
    with in_terminal("env", f"--chdir={tmp_path}", *command) as (worker, terminal):
        pid = int(re.findall(r"handling in (\d+)", read_until(terminal, "handling in"))[0])
        with open(pidfd_open(pid), "rb", buffering=0) as child:
            terminal.close()
            if not select.select([child], [], [], START_SECONDS)[0]:
                os.kill(pid, signal.SIGKILL)
                pytest.fail("the handler's process still runs")
        assert worker.wait(START_SECONDS) == -signal.SIGHUP
