"""`python -m flyq` without its half second of imports: a fork of a process that has done them.

Tests start brokers by the hundred; that the command itself starts is shown where commands are tested. The standard
library's fork server does the work: it is single-threaded, and each program is a process of its own with its own
environment, network and output.
"""

from __future__ import annotations

import asyncio
import ctypes
import importlib.util
import multiprocessing
import os
import runpy
import sys
import threading
from collections.abc import Mapping, Sequence
from multiprocessing.connection import Connection
from pathlib import Path

SHIM = Path(__file__).parent / "process_shim" / "sitecustomize.py"
_CLONE_NEWNET = 0x40000000
_FORKS = multiprocessing.get_context("forkserver")
_LATER = (
    "flyq.client.api", "flyq.client.group.consumer", "flyq.client.producer.producer", "flyq.host.standard_streams",
    "flyq.raft.core.engine", "flyq.security.tls.certificates", "flyq.telemetry.logs", "uvloop",
)  # fmt: skip
"""What brokers and members import only as they start: it was two thirds of their CPU time until they were ready."""
_FORKS.set_forkserver_preload(["flyq.cli.serve", "flyq.app.broker", "flyq.app.peers", *_LATER, __name__])


class WarmProcess:
    """As much of `asyncio.subprocess.Process` as tests need. `command`: what follows `python -m`. `log`: where standard
    output and errors are appended. `output`: the end of a pipe that gets standard output instead. `network`: the file
    of a network namespace; none = that of the calling thread."""

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        log: Path,
        *,
        output: Connection | None = None,
        network: str = "",
        shim: bool = False,
    ) -> None:
        network = network or f"/proc/{os.getpid()}/task/{threading.get_native_id()}/ns/net"
        self._process = _FORKS.Process(
            target=_run, args=(list(command), dict(environment), str(log), output, network, shim), daemon=True
        )
        self._process.start()
        assert self._process.pid is not None
        self.pid = self._process.pid

    @property
    def returncode(self) -> int | None:
        """None while it runs; -N when signal N ended it."""
        return self._process.exitcode

    def send_signal(self, number: int) -> None:
        """Raises `ProcessLookupError` when it has ended."""
        if self.returncode is not None:
            raise ProcessLookupError(self.pid)
        os.kill(self.pid, number)

    async def wait(self) -> int:
        """Its exit code, once it has ended."""
        loop, ended = asyncio.get_running_loop(), asyncio.Event()
        while self.returncode is None:
            loop.add_reader(self._process.sentinel, ended.set)
            try:
                await ended.wait()
            finally:
                loop.remove_reader(self._process.sentinel)
        return self._process.exitcode  # type: ignore[return-value]


def _run(
    command: list[str], environment: dict[str, str], log: str, pipe: Connection | None, network: str, shim: bool
) -> None:
    """In the new process."""
    _enter(network)
    os.environ.clear()
    os.environ.update(environment)
    nothing, output = os.open(os.devnull, os.O_RDONLY), os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o640)
    for source, target in ((nothing, 0), (output, 1), (output, 2)):
        os.dup2(source, target)
    os.close(nothing)
    os.close(output)
    if pipe is not None:
        os.dup2(pipe.fileno(), 1)
        pipe.close()
    sys.stdout.reconfigure(write_through=True)  # type: ignore[union-attr]
    if shim:
        spec = importlib.util.spec_from_file_location(SHIM.stem, SHIM)
        assert spec is not None and spec.loader is not None
        spec.loader.exec_module(importlib.util.module_from_spec(spec))
    sys.argv = command
    runpy.run_module(command[0], run_name="__main__", alter_sys=True)


def _enter(network: str) -> None:
    if os.stat(network).st_ino == os.stat("/proc/self/ns/net").st_ino:
        return
    libc = ctypes.CDLL(None, use_errno=True)
    with open(network) as namespace:
        if libc.setns(namespace.fileno(), _CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), "setns", network)
