"""Runs `python -m flyq` without its half second of imports, by forking a process that has already done them.

Tests start hundreds of brokers; the command tests cover a normal start. This uses the standard library's fork server,
which is single-threaded. Each program is a separate process with its own environment, network namespace and output.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
import importlib.util
import multiprocessing
import os
import runpy
import signal
import sys
import threading
from collections.abc import Mapping, Sequence
from multiprocessing.connection import Connection
from pathlib import Path

SHIM = Path(__file__).parent / "process_shim" / "sitecustomize.py"
_CLONE_NEWNET = 0x40000000
_FORKS = multiprocessing.get_context("forkserver")
_LAZY_MODULES = (
    "flyq.client.api", "flyq.client.group.consumer", "flyq.client.producer.producer",
    "flyq.host.console.standard_streams", "flyq.raft.core.engine", "flyq.security.tls.certificates",
    "flyq.telemetry.logs", "uvloop",
)  # fmt: skip
"""Modules that brokers and group members import lazily. Importing them takes two thirds of the startup CPU time."""
_FORKS.set_forkserver_preload(["flyq.cli.serve", "flyq.app.broker", "flyq.app.peers", *_LAZY_MODULES, __name__])


class WarmProcess:
    """The subset of `asyncio.subprocess.Process` that tests need.

    `command` is the arguments after `python -m`. Standard output and error are appended to `log`, unless `output`
    gives a pipe for standard output. Standard input is empty, unless `source` gives a pipe for it. `network` is the
    path of a network namespace (default: the calling thread's).
    """

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        log: Path,
        *,
        source: Connection | None = None,
        output: Connection | None = None,
        network: str = "",
        shim: bool = False,
    ) -> None:
        network = network or f"/proc/{os.getpid()}/task/{threading.get_native_id()}/ns/net"
        self._process = _FORKS.Process(
            target=_run, args=(list(command), dict(environment), str(log), source, output, network, shim), daemon=True
        )
        self._process.start()
        assert self._process.pid is not None
        self.pid = self._process.pid

    @property
    def returncode(self) -> int | None:
        """None while the process runs; -N if signal N killed it."""
        return self._process.exitcode

    def send_signal(self, number: int) -> None:
        """Send a signal. Raises `ProcessLookupError` if the process has exited."""
        if self.returncode is not None:
            raise ProcessLookupError(self.pid)
        os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    async def wait(self) -> int:
        """Wait for the process to exit and return its exit code."""
        loop, exited = asyncio.get_running_loop(), asyncio.Event()
        while self.returncode is None:
            loop.add_reader(self._process.sentinel, exited.set)
            try:
                await exited.wait()
            finally:
                loop.remove_reader(self._process.sentinel)
        return self._process.exitcode  # type: ignore[return-value]


def _run(
    command: list[str],
    environment: dict[str, str],
    log: str,
    source: Connection | None,
    pipe: Connection | None,
    network: str,
    shim: bool,
) -> None:
    """Set up the forked process and run the command in it."""
    gc.freeze()  # A collection would write to, and so copy, every inherited page.
    _enter(network)
    os.environ.clear()
    os.environ.update(environment)
    devnull, output = os.open(os.devnull, os.O_RDONLY), os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o640)
    for descriptor, target in ((devnull, 0), (output, 1), (output, 2)):
        os.dup2(descriptor, target)
    os.close(devnull)
    os.close(output)
    if source is not None:
        os.dup2(source.fileno(), 0)
        source.close()
        sys.stdin = open(0, closefd=False)  # noqa: SIM115 (`multiprocessing` has replaced it)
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
