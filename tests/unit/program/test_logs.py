import subprocess
import sys

import pytest

from tests.support.commands import environment

PROGRAM = """
import logging, sys
from flyq.program.logs import configure_logging

console = logging.StreamHandler(sys.stdout)
console.setLevel("WARNING")
logging.getLogger("shop").addHandler(console)
logging.getLogger("audit").addHandler(logging.FileHandler("audit"))
configure_logging("info")
logging.getLogger("shop.orders").warning("printed by the application")
logging.getLogger("shop.orders").info("below its level")
logging.getLogger("audit").warning("also in a file")
logging.getLogger("flyq").error("\\x1b[2J\\r\\x9b\\u202e", exc_info=ValueError("\\x07"))
logging.getLogger("flyq.outbox").error("password=sesame")
logging.getLogger("mail").error("token=of-a-record")
"""


@pytest.mark.slow
def test_each_event_is_printed_once_and_without_control_characters(tmp_path):
    done = subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, env=environment(), capture_output=True)
    assert done.stdout == b"printed by the application\n"
    messages = [line.partition(": ")[2] for line in done.stderr.decode().splitlines()]
    assert messages[:4] == ["below its level", "also in a file", r"\x1b[2J\x0d\x9b\u202e", r"\x07"]
    assert messages[4:] == ["password=***", "token=of-a-record"]  # only FlyQ's own messages are masked
