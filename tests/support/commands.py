"""Runs the `flyq` command in subprocesses."""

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
CHECKOUT = Path(__file__).resolve().parents[2]
"""The repository. On the compiled wheel, `ROOT` only has links to some of its directories."""
START_SECONDS = 60


class Result(NamedTuple):
    """A command's exit code, standard output and standard error."""

    code: int
    out: bytes
    err: str


Flyq = Callable[..., Result]
Spawn = Callable[..., "subprocess.Popen[bytes]"]


_TERMINAL_SETTINGS = ("FORCE_COLOR", "COLUMNS", "LINES")


def environment(**extra: str) -> dict[str, str]:
    """Return the environment without FLYQ_* variables (except FLYQ_NO_EXTENSIONS), with `extra` added."""
    extra = {"FLYQ_NO_EXTENSIONS": os.environ.get("FLYQ_NO_EXTENSIONS", ""), **extra}
    clean = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("FLYQ_") and name not in _TERMINAL_SETTINGS
    }
    return clean | {"PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": "1"} | extra


def start(*arguments: str, env: dict[str, str] | None = None, **options: object) -> subprocess.Popen[bytes]:
    """Start a long-running command. `env` defaults to `environment()`."""
    return subprocess.Popen(
        [sys.executable, "-m", "flyq", *arguments],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=environment() if env is None else env,
        **options,  # type: ignore[call-overload]
    )


def read_line(stream: IO[bytes] | None) -> bytes:
    """Read a line of a process's output, failing after `START_SECONDS`."""
    assert stream is not None
    line, deadline = b"", time.monotonic() + START_SECONDS
    while not line.endswith(b"\n"):
        ready, _, _ = select.select([stream], [], [], deadline - time.monotonic())
        assert ready, f"no output within {START_SECONDS} s after {line!r}"
        byte = os.read(stream.fileno(), 1)
        if not byte:
            break
        line += byte
    return line


def stop(process: subprocess.Popen[bytes], number: int = signal.SIGINT) -> tuple[int, bytes, bytes]:
    """Send a signal and return (exit code, remaining output, standard error)."""
    process.send_signal(number)
    out, err = process.communicate(timeout=START_SECONDS)
    return process.returncode, out, err


def on_terminal(*arguments: str) -> bytes:
    """Run a command to completion on a pseudo-terminal and return its output."""
    leader, follower = pty.openpty()
    process = subprocess.Popen(
        [sys.executable, "-m", "flyq", *arguments],
        stdin=subprocess.DEVNULL, stdout=follower, stderr=follower, env=environment(TERM="xterm-256color"),
    )  # fmt: skip
    os.close(follower)
    out = b""
    try:
        with contextlib.suppress(OSError):  # Reading the terminal fails once the process has exited.
            while select.select([leader], [], [], START_SECONDS)[0] and (data := os.read(leader, 65536)):
                out += data
        assert process.wait(START_SECONDS) == 0, out
    finally:
        process.kill()
        process.wait()
        os.close(leader)
    return out.replace(b"\r\n", b"\n")
