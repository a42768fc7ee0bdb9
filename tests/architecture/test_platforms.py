"""On a system without Unix's clocks and processes, each public module works or says what is supported."""

import subprocess
import sys

import pytest

from tests.support.commands import environment

pytestmark = pytest.mark.slow

WITHOUT_UNIX = """
import asyncio, os, sys, time
for name in dir(time):
    if name.lower().startswith("clock_"):
        delattr(time, name)
del os.fork, os.register_at_fork
sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios"]))
"""
MESSAGE = "FlyQ's broker and client need Linux or macOS"


def run(code):
    command = [sys.executable, "-c", WITHOUT_UNIX + code]
    return subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=120)


@pytest.mark.parametrize(
    "code",
    [
        "from flyq import connect",
        "import flyq.sync",
        "import flyq.outbox",
        "import flyq.plugins",
        "from flyq.testing import FlyqBroker",
    ],
)
def test_an_import_names_the_supported_systems(code):
    assert run(code).stderr.splitlines()[-1].startswith(f"ImportError: {MESSAGE}")


def test_the_command_prints_no_traceback():
    done = run("from flyq.__main__ import main; main()")
    assert done.returncode == 1 and done.stderr.startswith(f"flyq: {MESSAGE}")


def test_the_pytest_plugin_does_not_break_other_tests():
    done = run("import flyq.codecs, flyq.errors, flyq.testing.pytest_plugin")
    assert done.returncode == 0, done.stderr
