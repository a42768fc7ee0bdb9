"""The example configuration, systemd unit and service instructions under deploy/ work as described."""

from __future__ import annotations

import configparser
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from flyq.cli.root import run
from flyq.host.ports import free_ports
from tests.support.commands import ROOT, environment, read_line
from tests.support.recipes import recipe

pytestmark = pytest.mark.slow

DEPLOY = ROOT / "deploy"


def flyq(*arguments: str, **settings: str) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-m", "flyq", *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=environment(**settings),
    )


def test_the_example_configuration_starts_a_broker_that_stops_as_systemd_expects(tmp_path: Path) -> None:
    settings = {"FLYQ_BROKER__DATA_DIR": str(tmp_path / "data"), "FLYQ_LISTEN__PORT": "0"}
    process = flyq("serve", "-c", str(DEPLOY / "flyq.toml"), **settings)
    while b"FlyQ is ready at 127.0.0.1:" not in (line := read_line(process.stderr)):
        assert line, "it ended before it was ready"
    process.send_signal(signal.SIGTERM)
    _, err = process.communicate(timeout=60)
    assert process.returncode == 0, err
    assert (tmp_path / "data" / "clean-shutdown").exists()


def test_the_unit_runs_commands_that_exist() -> None:
    unit = configparser.RawConfigParser(strict=False)
    unit.optionxform = str  # type: ignore[assignment,method-assign]
    unit.read(DEPLOY / "flyq.service")
    for key in ("ExecStartPre", "ExecStart"):
        program, *arguments = shlex.split(unit["Service"][key])
        assert program.endswith("/bin/flyq")
        arguments[arguments.index("/etc/flyq/flyq.toml")] = str(DEPLOY / "flyq.toml")
        if "--check-config" not in arguments:
            arguments.append("--check-config")  # the same command line, without a broker that stays
        process = flyq(*arguments)
        _, err = process.communicate(timeout=60)
        assert process.returncode == 0, err
    assert unit["Service"]["KillSignal"] == "SIGTERM"
    assert unit["Unit"]["Wants"] == unit["Unit"]["After"] == "network-online.target"


@pytest.mark.skipif(sys.platform != "linux", reason="the instructions use GNU mv and sed")
def test_service_instructions_put_data_in_the_state_directory(tmp_path: Path) -> None:
    broker = "1@127.0.0.1:" + ":".join(map(str, free_ports(3)))
    assert run(["admin", "cluster", "init", "--dir", str(tmp_path / "new"), "--brokers", broker]) == 0
    config, state = tmp_path / "config", tmp_path / "state"
    lines = recipe("Install the service", "../guides/permanent-broker.md").splitlines()
    steps = [line for line in lines if line.startswith(("mkdir ", "mv ", "sed "))]
    script = "\n".join(steps).replace("/etc/flyq", str(config)).replace("/var/lib/flyq", str(state))
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, check=True)
    assert (state / "data/raft").is_dir()
    before = {path: path.stat().st_mtime_ns for path in config.rglob("*")}
    process = flyq("serve", "-c", str(config / "flyq.toml"))
    try:
        while b"FlyQ is ready" not in (line := read_line(process.stderr)):
            assert line, "the broker exited before it was ready"
    finally:
        process.terminate()
        process.communicate(timeout=60)
    assert (state / "data/clean-shutdown").exists()
    assert {path: path.stat().st_mtime_ns for path in config.rglob("*")} == before
