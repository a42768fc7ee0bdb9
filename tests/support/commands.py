"""The command line as processes."""

from __future__ import annotations

import contextlib
import os
import pty
import select
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import IO, NamedTuple

ROOT = Path(__file__).parents[2]
START_SECONDS = 60


class Result(NamedTuple):
    """How a command ended."""

    code: int
    out: bytes
    err: str


Flyq = Callable[..., Result]
Spawn = Callable[..., "subprocess.Popen[bytes]"]


def environment(**more: str) -> dict[str, str]:
    """Without the caller's FlyQ settings, except the choice of accelerator."""
    more = {"FLYQ_NO_EXTENSIONS": os.environ.get("FLYQ_NO_EXTENSIONS", ""), **more}
    clean = {
        name: value for name, value in os.environ.items() if not name.startswith("FLYQ_") and name != "FORCE_COLOR"
    }
    return clean | {"PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1"} | more


def start(*arguments: str, env: dict[str, str] | None = None, **options: object) -> subprocess.Popen[bytes]:
    """A command that goes on running. `env`: in place of `environment()`."""
    return subprocess.Popen(
        [sys.executable, "-m", "flyq", *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=environment() if env is None else env,
        **options,  # type: ignore[call-overload]
    )


def read_line(stream: IO[bytes] | None) -> bytes:
    """The next line of a process, within a minute."""
    assert stream is not None
    line, deadline = b"", time.monotonic() + START_SECONDS
    while not line.endswith(b"\n"):
        ready, _, _ = select.select([stream], [], [], deadline - time.monotonic())
        assert ready, f"nothing came within {START_SECONDS} s after {line!r}"
        byte = os.read(stream.fileno(), 1)
        if not byte:
            break
        line += byte
    return line


def stop(process: subprocess.Popen[bytes], number: int = signal.SIGINT) -> tuple[int, bytes, bytes]:
    """Send a signal; (exit code, rest of the output, errors)."""
    process.send_signal(number)
    out, err = process.communicate(timeout=START_SECONDS)
    return process.returncode, out, err


def on_terminal(*arguments: str) -> bytes:
    """What a command that ends by itself writes to a terminal."""
    leader, follower = pty.openpty()
    process = subprocess.Popen(
        [sys.executable, "-m", "flyq", *arguments],
        stdin=subprocess.DEVNULL, stdout=follower, stderr=follower, env=environment(TERM="xterm-256color"),
    )  # fmt: skip
    os.close(follower)
    out = b""
    try:
        with contextlib.suppress(OSError):  # the terminal is gone when the process is
            while select.select([leader], [], [], START_SECONDS)[0] and (data := os.read(leader, 65536)):
                out += data
        assert process.wait(START_SECONDS) == 0, out
    finally:
        process.kill()
        process.wait()
        os.close(leader)
    return out.replace(b"\r\n", b"\n")
