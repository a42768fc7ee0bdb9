"""Fixtures that run a broker in a subprocess and CLI commands against it."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from flyq.cli.root import run
from flyq.client.cluster.cluster import Cluster
from tests.support import forking
from tests.support.commands import Flyq, Result, Spawn, environment, read_line, start, stop

forked_python = forking.fixture(*forking.BROKER, *forking.WORKER)


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    """The address of a running `flyq dev`. Each test file has its own, because the files run in any order."""
    process = start("dev", "--port", "0")
    line = read_line(process.stdout)
    assert line.startswith(b"FlyQ is ready at "), (line, process.stderr and process.stderr.read())
    yield line.split()[-1].decode()
    code, _, err = stop(process)
    assert (code, err) == (0, b"")


@pytest.fixture
def spawn() -> Iterator[Spawn]:
    """Start commands that go on running; what still runs at the end of the test is killed."""
    processes: list[subprocess.Popen[bytes]] = []

    def command(*arguments: str) -> subprocess.Popen[bytes]:
        processes.append(start(*arguments))
        return processes[-1]

    yield command
    for process in processes:
        if process.poll() is None:
            process.kill()
        for stream in (process.stdin, process.stdout, process.stderr):
            with contextlib.suppress(OSError):  # what was not read before the end has nowhere to go
                if stream is not None:
                    stream.close()
        process.wait(60)


@pytest.fixture
def flyq(address: str, capfdbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch) -> Flyq:
    """Run a command against the broker, in this process."""
    for name in [name for name in os.environ if name.startswith("FLYQ_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("FLYQ_BOOTSTRAP_SERVERS", address)

    def command(*arguments: object, stdin: bytes = b"") -> Result:
        with tempfile.TemporaryFile() as file:
            file.write(stdin)
            file.seek(0)
            with open(file.fileno(), encoding="utf-8", closefd=False) as standard_input:
                monkeypatch.setattr("sys.stdin", standard_input)
                capfdbinary.readouterr()
                earlier = set(threading.enumerate())
                code = run([*map(str, arguments)])
                # A reader that outlived its command would take the input of the next, whose file has the same number.
                for thread in set(threading.enumerate()) - earlier:
                    if thread.name == "flyq-input":
                        thread.join(5)
        out, err = capfdbinary.readouterr()
        return Result(code, out, err.decode())

    return command


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a loaded machine, the short wait for a broker that may be down would make values unknown."""
    monkeypatch.setattr(Cluster, "link_wait", lambda self, seconds: 30.0)


@pytest.fixture
def topic(flyq: Flyq, request: pytest.FixtureRequest) -> str:
    """A new topic of three partitions."""
    name = "".join(c if c.isalnum() else "-" for c in request.node.name)[:200]
    assert flyq("admin", "topics", "create", name, "-p", 3).code == 0
    return name


@pytest.fixture
def path(tmp_path: Path) -> str:
    """PATH of a user who has installed FlyQ."""
    command = tmp_path / "bin" / "flyq"
    command.parent.mkdir()
    command.write_text(f'#!/bin/sh\nexec "{sys.executable}" -m flyq "$@"\n')
    command.chmod(0o755)
    return f"{command.parent}{os.pathsep}{os.environ['PATH']}"


@pytest.fixture
def shell(address: str, path: str) -> dict[str, str]:
    """The environment of a user who has a broker at the default address."""
    return environment(FLYQ_BOOTSTRAP_SERVERS=address, PATH=path)
