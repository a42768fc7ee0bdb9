"""The event loop on which `flyq worker` runs an async handler."""

import subprocess
import sys

import pytest

from tests.support.commands import environment

pytestmark = pytest.mark.slow

APP = """
import asyncio, sys

async def name_loop(record):
    print(type(asyncio.get_running_loop()).__module__.partition(".")[0], flush=True)

async def start_group(record):
    program = "import os; print(os.getpgrp() == os.getpid())"
    child = await asyncio.create_subprocess_exec(sys.executable, "-c", program, process_group=0)
    await child.wait()
"""


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("app:name_loop", "uvloop"),
        ("app:start_group --loop=asyncio", "True"),
        ("app:name_loop --loop=asyncio --processes=2", "asyncio"),
    ],
)
def test_a_handler_runs_on_the_chosen_loop(flyq_broker, tmp_path, arguments, expected):
    flyq_broker.create_topic("in", 1)
    flyq_broker.send("in", b"0")
    (tmp_path / "app.py").write_text(APP)
    command = [sys.executable, "-m", "flyq", "worker", "--group=g", "--topic=in", "--attempts=1", *arguments.split()]
    env = environment(FLYQ_BOOTSTRAP_SERVERS=flyq_broker.bootstrap_servers)
    with subprocess.Popen(command, cwd=tmp_path, env=env, stdout=subprocess.PIPE, text=True) as worker:
        try:
            assert worker.stdout.readline().strip() == expected
        finally:
            worker.terminate()
