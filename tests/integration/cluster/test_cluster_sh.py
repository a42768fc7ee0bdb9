"""deploy/cluster.sh, including repeated runs, interrupted runs and invalid arguments."""

from __future__ import annotations

import fcntl
import json
import os
import re
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from deploy.cluster_help import reasons
from flyq.model.feature_levels import HIGHEST_LEVEL
from tests.support.commands import ROOT, environment
from tests.support.programs.pidfd import pidfd_open

pytestmark = pytest.mark.slow

SCRIPT = ROOT / "deploy" / "cluster.sh"


class Script:
    """Runs the script on one directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.program = directory.parent / "flyq"
        self.program.write_text(f'#!/bin/sh\nexec {sys.executable} -m flyq "$@"\n')
        self.program.chmod(0o755)

    def __call__(self, *arguments: str, code: int = 0) -> str:
        """Both outputs; the exit code has to be `code`."""
        done = self.start(*arguments)
        out, _ = done.communicate(timeout=120)
        assert done.returncode == code, out
        return out

    def start(self, *arguments: str) -> subprocess.Popen[str]:
        return subprocess.Popen(
            [str(SCRIPT), *arguments, "--dir", str(self.directory)],
            env=environment() | {"FLYQ": str(self.program)},
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )  # fmt: skip

    def pid(self, node: int) -> int:
        return int((self.directory / str(node) / "broker.pid").read_text().split()[0])

    def flyq(self, *arguments: str, stdin: str = "") -> str:
        done = subprocess.run(
            [sys.executable, "-m", "flyq", *arguments, "--config", str(self.directory / "client.toml")],
            env=environment(), input=stdin, capture_output=True, text=True, check=False, timeout=60,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr
        return done.stdout


@contextmanager
def script_in(directory: Path) -> Iterator[Script]:
    """Nothing that it started is left."""
    made = Script(directory / "cluster")
    try:
        yield made
    finally:
        if (made.directory / "cluster.conf").exists():
            for file in made.directory.glob("*/broker.pid"):
                made.start("kill", file.parent.name).communicate(timeout=60)


@pytest.fixture
def script(tmp_path: Path) -> Iterator[Script]:
    with script_in(tmp_path) as made:
        yield made


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Script]:
    """A cluster of one broker, which is to run on."""
    with script_in(tmp_path_factory.mktemp("running")) as made:
        made("up", "--nodes", "1")
        yield made
        made("down")


@pytest.mark.extended
def test_cluster_lifecycle(script: Script) -> None:
    out = script("up")
    (bootstrap,) = re.findall(r"^bootstrap: (.+)$", out, re.MULTILINE)
    assert re.fullmatch(r"127\.0\.0\.1:\d+(,127\.0\.0\.1:\d+){2}", bootstrap)
    assert bootstrap in (script.directory / "client.toml").read_text()
    assert json.loads(script.flyq("admin", "cluster", "describe", "--format", "json"))["feature_level"] == HIGHEST_LEVEL
    script.flyq("admin", "topics", "create", "orders", "-p", "3", "-r", "3")
    script.flyq("produce", "orders", "one", "two", "three")
    pids = [script.pid(node) for node in (1, 2, 3)]
    again = script("up")
    assert f"bootstrap: {bootstrap}" in again and "is already running" in again
    assert [script.pid(node) for node in (1, 2, 3)] == pids

    script("kill", "2")
    assert re.search(r"node 2 .* stopped", script("status", code=10))
    assert sorted(script.flyq("consume", "orders", "-o", "start", "-e", "-f", "%s\n").split()) == ["3", "3", "5"]
    script("start", "2")
    script("restart-rolling")
    assert script("status").count("ready") == 3
    assert sorted(script.flyq("consume", "orders", "-o", "start", "-e", "-f", "%s\n").split()) == ["3", "3", "5"]

    script("down")
    assert script("status", code=10).count("stopped") == 3
    assert "is not" not in script("down").replace("is not running", "")
    assert "bootstrap" not in script("logs") and "== node 3" in script("logs")
    for node in (1, 2, 3):
        assert (script.directory / str(node) / "data" / "clean-shutdown").exists()


def test_a_partial_cluster_is_recreated_and_concurrent_runs_create_only_one(script: Script) -> None:
    script.directory.mkdir()
    (script.directory / "cluster.plan").write_text("1 20001 20002 20003\n")  # what a cut attempt leaves
    (script.directory / "1").mkdir()
    (script.directory / "authority.pem").write_text("half")
    running = [script.start("up", "--nodes", "1") for _ in range(2)]
    outs = [one.communicate(timeout=120)[0] for one in running]
    assert [one.returncode for one in running] == [0, 0], outs
    assert "was interrupted" in outs[0] + outs[1]
    assert len(set(re.findall(r"bootstrap: (\S+)", outs[0] + outs[1]))) == 1
    (script.directory / "client.toml").unlink()
    script("up")
    assert "bootstrap_servers" in (script.directory / "client.toml").read_text()


def test_read_only_commands_do_not_wait_for_the_lock(running: Script) -> None:
    """Another cluster.sh may wait for a minute for what one wants to look at."""
    with (running.directory / ".lock").open("w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        assert "waiting for it" not in running("status")
        with running.start("logs") as logs:
            assert logs.stdout is not None and "waiting for it" not in logs.stdout.readline()
            logs.kill()


def test_a_pid_file_of_an_unrelated_process_does_not_kill_it(running: Script) -> None:
    """The number may belong to another process by now, one as old as the file says even."""
    file = running.directory / "1" / "broker.pid"
    real = file.read_text()
    with subprocess.Popen(["sleep", "1000"]) as bystander:
        try:
            start = Path(f"/proc/{bystander.pid}/stat").read_text().rpartition(")")[2].split()[19]
            for wrong in (f"{bystander.pid} {start}", f"{real.split()[0]} 5", "not a number", ""):
                file.write_text(wrong)
                assert "stopped" in running("status", code=10)
                assert "is not running" in running("kill", "1", code=4)
                assert "is not running" in running("stop", "1")
            assert bystander.poll() is None
        finally:
            bystander.kill()
            file.write_text(real)


def test_an_exited_broker_is_reported_with_its_last_log_lines(script: Script) -> None:
    script("up", "--nodes", "1")
    with open(pidfd_open(script.pid(1)), "rb", buffering=0) as exited:
        os.kill(script.pid(1), signal.SIGKILL)
        assert select.select([exited], [], [], 60)[0]  # or `up` may find it still running
    (script.directory / "1" / "node.pem").write_text("no certificate")
    out = script("up", code=1)
    assert "node 1 exited" in out and "node.pem" in out


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        ((), 2, "up"),
        (("fly",), 2, "unknown command 'fly'"),
        (("up", "--nodes", "2"), 2, "1, 3 or 5"),
        (("up", "--color"), 2, "unknown option"),
        (("up", "5"), 2, "unexpected argument '5'"),
        (("status",), 4, "there is no cluster"),
        (("kill", "1"), 4, "there is no cluster"),
    ],
)
def test_usage_errors(script: Script, arguments: tuple[str, ...], code: int, words: str) -> None:
    assert words in script(*arguments, code=code)


def test_an_unrelated_directory_is_not_touched(script: Script) -> None:
    script.directory.mkdir()
    (script.directory / "thesis.txt").write_text("precious")
    assert "not empty" in script("up", code=2)
    assert (script.directory / "thesis.txt").read_text() == "precious"


def test_an_unknown_node(running: Script) -> None:
    assert "there is no node 2; nodes: 1" in running("stop", "2", code=4)
    assert "specify a node: 1" in running("stop", code=2)
    assert "has 1 nodes, not 3" in running("up", "--nodes", "3", code=2)


def test_reasons_are_extracted_from_any_response() -> None:
    assert reasons('{"reasons": ["a", "b"]}') == "a; b"
    assert reasons("<html>\n no") == "<html> no"
    assert reasons("[]") == "[]"


@pytest.mark.heavy
def test_grow_converts_and_then_adds(script: Script) -> None:
    script("up", "--nodes", "1", "--kafka")
    script.flyq("admin", "topics", "create", "orders")
    script.flyq("produce", "orders", "kept")
    assert "from 3 to 32" in script("grow", "--nodes", "2", code=2)
    assert len(set(re.findall(r"kafka: (.*)", script("grow", "--nodes", "4"))[0].split(","))) == 4
    assert "decommission" in script("grow", "--nodes", "3", code=2)
    assert script.flyq("admin", "raft", "status").count("observer") == 1
    script.flyq("admin", "topics", "alter", "orders", "--replication-factor", "3", "--yes", "--wait")
    script("stop", "1")
    assert script.flyq("consume", "orders", "-o", "start", "-n", "1") == "kept\n"

    (script.directory / "1").rename(script.directory / "1.lost")
    script("start", "2")  # waits over TLS, although the first node's files are gone
