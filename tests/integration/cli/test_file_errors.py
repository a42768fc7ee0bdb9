"""A command that cannot read or write a file names it."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.commands import Flyq, environment

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs /dev/full and /proc")]


def test_a_bundle_is_named_as_the_user_named_it(flyq: Flyq, tmp_path: Path) -> None:
    done = flyq("doctor", "--bundle", path := tmp_path / "missing/out.zip")
    assert (done.code, done.err) == (1, f"flyq: error: {path}: No such file or directory\n")


def test_an_input_that_fails_after_it_was_opened(flyq: Flyq, topic: str) -> None:
    done = flyq("produce", topic, "--input-file", "/proc/self/mem")
    assert done.code == 1 and "flyq: error: /proc/self/mem: Input/output error" in done.err


@pytest.mark.parametrize(
    "command", ["consume TOPIC -o earliest -n 1", "admin topics list", "config show --format json"]
)
def test_a_full_standard_output(flyq: Flyq, address: str, topic: str, command: str) -> None:
    assert flyq("produce", topic, stdin=b"a\n").code == 0
    with open("/dev/full", "wb") as full:
        done = subprocess.run(
            [sys.executable, "-m", "flyq", *command.replace("TOPIC", topic).split()],
            env=environment(FLYQ_BOOTSTRAP_SERVERS=address),
            stdout=full,
            stderr=subprocess.PIPE,
        )
    assert (done.returncode, done.stderr) == (1, b"flyq: error: standard output: No space left on device\n")
