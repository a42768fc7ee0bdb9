"""A forked program behaves like one that the interpreter starts."""

import asyncio
import json
import signal
import subprocess
import sys
from subprocess import PIPE

import pytest

from tests.support import forking
from tests.support.commands import ROOT, environment

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux can adopt a process")
forked_python = forking.fixture("colorsys")

IS_FORKED = "import sys; print('colorsys' in sys.modules)"
PROGRAM = """
import atexit, json, os, sys, threading
streams = [(it.fileno(), it.encoding, it.errors, it.line_buffering, it.write_through) for it in (sys.stdin, sys.stderr)]
main = __name__, globals().get("__file__"), vars(sys.modules["__main__"]) is globals()
state = sys.argv, sys.orig_argv, sys.path, os.getcwd(), os.getppid(), os.getenv("NAME"), input(), streams, main
print(json.dumps(["colorsys" in sys.modules, state, os.listdir("/proc/self/fd")]))
atexit.register(print, "at exit", file=sys.stderr)
threading.Thread(target=lambda: (threading.main_thread().join(), print("in a thread", file=sys.stderr))).start()
sys.exit(3)
"""


@pytest.mark.parametrize("arguments", [["-m", "program"], ["-c", PROGRAM], ["program.py"]], ids=lambda it: it[0])
def test_a_forked_program_starts_and_exits_normally(tmp_path, arguments):
    (tmp_path / "program.py").write_text(PROGRAM)
    (tmp_path / "colorsys").touch()  # not a module
    command, env = [sys.executable, *arguments, "argument"], environment(NAME="value", PYTHONPATH=f"first:{ROOT}")
    forked, normal = (
        subprocess.run(command, input="line\n", capture_output=True, text=True, cwd=tmp_path, env=env, **options)
        for options in ({}, {"executable": sys.executable})
    )
    assert (forked.returncode, forked.stderr) == (normal.returncode, normal.stderr) == (3, "in a thread\nat exit\n")
    assert json.loads(forked.stdout) == [True, *json.loads(normal.stdout)[1:]]


async def test_asyncio_signals_and_awaits_a_forked_program():
    arguments = "-c", f"{IS_FORKED}; input()"
    process = await asyncio.create_subprocess_exec(
        sys.executable, *arguments, env=environment(), stdin=PIPE, stdout=PIPE
    )
    assert await process.stdout.readline() == b"True\n"
    process.terminate()
    assert await process.wait() == -signal.SIGTERM
    await process.communicate()


@pytest.mark.parametrize(
    ("options", "variables", "arguments", "file"),
    [
        (["-O"], {}, {}, "other.py"),
        ([], {"PYTHONHASHSEED": "12345"}, {}, "other.py"),
        ([], {"PYTHONPATH": ""}, {}, "other.py"),
        ([], {}, {"start_new_session": True}, "other.py"),
        ([], {}, {}, "colorsys.py"),
        ([], {}, {}, "colorsys/__init__.py"),
        ([], {}, {}, "sitecustomize.py"),
    ],
)
def test_what_a_fork_cannot_reproduce_starts_normally(tmp_path, options, variables, arguments, file):
    (tmp_path / file).parent.mkdir(exist_ok=True)
    (tmp_path / file).touch()
    env = environment(PYTHONPATH=f"{ROOT}:{tmp_path}") | variables
    assert subprocess.check_output([sys.executable, *options, "-c", IS_FORKED], env=env, **arguments) == b"False\n"


def test_a_program_that_would_inherit_another_state_starts_normally():
    command = [sys.executable, "-c", IS_FORKED]
    assert subprocess.check_output(command, env=environment()) == b"True\n"
    previous = signal.signal(signal.SIGUSR1, signal.SIG_IGN)
    try:
        assert subprocess.check_output(command, env=environment()) == b"False\n"
    finally:
        signal.signal(signal.SIGUSR1, previous)
