"""Child processes: output, exit and kill."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

from flyq.host.children.child import Child, last_lines

PRINT_SCRIPT = (
    "import os, sys; print(os.environ.get('NAME'), os.getsid(0) == os.getpid(), repr(sys.stdin.read())); sys.exit(3)"
)


async def test_output_and_exit_status(tmp_path: Path) -> None:
    words = tmp_path / "words"
    for _ in range(2):
        child = await Child.start([sys.executable, "-c", PRINT_SCRIPT], str(words), {"NAME": "value"})
        assert await child.wait() == 3
        await child.kill()  # fine when it has ended
    assert words.read_text() == "value True ''\n" * 2


async def test_kill(tmp_path: Path) -> None:
    command = [sys.executable, "-c", "import signal; print('waits', flush=True); signal.pause()"]
    child = await Child.start(command, str(tmp_path / "words"), dict(os.environ))
    await child.kill()
    assert await child.wait() == -signal.SIGKILL


def test_last_lines(tmp_path: Path) -> None:
    file = tmp_path / "words"
    assert last_lines(str(file), 3) == []
    file.write_bytes(b"".join(b"line %d\n" % number for number in range(20_000)) + b"\xff")
    assert last_lines(str(file), 3) == ["line 19998", "line 19999", "\ufffd"]
    assert len(last_lines(str(file), 1_000_000)) < 10_000
