"""Long-running commands exit once their credentials stay refused."""

import os
import pty
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress

import pytest

import flyq
from flyq.host.ports import reserved_ports
from flyq.program.exit_codes import FAILED, PARTLY_FAILED
from flyq.testing import FlyqBroker
from tests.support.commands import START_SECONDS, environment, read_line
from tests.support.outbox import open_outbox

pytestmark = pytest.mark.slow

IMPATIENT = """
import runpy
from flyq.program import refusals
refusals.GRACE_SECONDS, refusals.CHECK_SECONDS = 0.5, 0.2
runpy.run_module("flyq", run_name="__main__")
"""


def drain(terminal):
    with suppress(OSError):  # reading fails once the command has exited
        while os.read(terminal, 65536):
            pass


def test_each_command_exits_with_the_reason(tmp_path):
    open_outbox(url := f"sqlite:///{tmp_path}/db")
    (tmp_path / "shop.py").write_text("def handle(record):\n    print(record.value.decode())\n")
    with ExitStack() as stack:
        broker = stack.enter_context(FlyqBroker())
        broker.create_topic("orders", partitions=1)
        admin = stack.enter_context(flyq.sync.connect(broker.bootstrap_servers)).admin
        admin.create_user("shop")
        (tmp_path / "token").write_text(admin.create_token("shop"))
        variables = {"FLYQ_BOOTSTRAP_SERVERS": broker.bootstrap_servers, "FLYQ_CLIENT__TOKEN_FILE": "token"}

        def start(command, stdout=subprocess.PIPE):
            process = subprocess.Popen(
                [sys.executable, "-c", IMPATIENT, *command.split()],
                stdin=subprocess.PIPE,
                stdout=stdout,
                stderr=subprocess.PIPE,
                cwd=tmp_path,
                env=environment(TERM="xterm", **variables),
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        [port] = stack.enter_context(reserved_ports(1))
        terminal, follower = pty.openpty()
        stack.callback(os.close, terminal)
        top, producer = start("top", follower), start("produce orders")
        os.close(follower)
        relay, exporter = (
            start(f"outbox relay --database-url {url}"),
            start(f"exporter --listen 127.0.0.1:{port} --interval 1s"),
        )
        readers = [
            start("consume orders -o start -g readers"),
            start("tail orders -f"),
            start("worker shop:handle --topic orders --group shop"),
            start("worker shop:handle --queue orders --group jobs --drop-failed"),
        ]
        producer.stdin.write(b"first\n")
        producer.stdin.flush()
        assert [read_line(reader.stdout) for reader in readers] == [b"first\n"] * len(readers)
        for process, text in ((relay, b"now active"), (exporter, b"is ready")):
            while text not in (line := read_line(process.stderr)):
                assert line, process.args
        assert os.read(terminal, 1)
        threading.Thread(target=drain, args=(terminal,), daemon=True).start()

        admin.delete_user("shop")
        for process in (top, producer, relay, exporter, *readers):
            code, log = process.wait(START_SECONDS), process.stderr.read().decode()
            assert code == (PARTLY_FAILED if process is producer else FAILED), log
            assert "have been refused for 0.5 s" in (last := log.splitlines()[-1]) and "token is unknown" in last, log
