"""The example configuration and the systemd unit under deploy/ work as described."""

from __future__ import annotations

import configparser
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import forking
from tests.support.commands import ROOT, environment, read_line

forked_python = forking.disabled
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
    unit = configparser.RawConfigParser()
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
    check_and_signal = unit["Service"]["ExecStartPre"] + " && kill -HUP ${MAINPID}"
    assert shlex.split(unit["Service"]["ExecReload"]) == ["/bin/sh", "-c", check_and_signal]
    assert unit["Service"]["KillSignal"] == "SIGTERM"
    assert unit["Unit"]["Wants"] == unit["Unit"]["After"] == "network-online.target"
