"""Run a FlyQ broker in a subprocess with default settings, using `flyq dev`."""

from __future__ import annotations

import os
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from bench.options import Options
from bench.process import Child, cpu_seconds, memory_mib
from deploy.cluster_help import free_ports

READY = "FlyQ is ready at "
_START_SECONDS = 120.0


class FlyqServer:
    """A running broker."""

    def __init__(self, child: Child, address: str, data_dir: Path) -> None:
        self._child = child
        self.address = address
        self.kafka_address = ""
        self.data_dir = data_dir

    @classmethod
    async def start(cls, data_dir: Path, port: int = 0, kafka_port: int = 0, accelerator: bool = True) -> FlyqServer:
        """Start `flyq dev` on a port of 127.0.0.1 (0 = any free one) and wait until it says that it is ready. Raises
        `RuntimeError` with what it said instead."""
        child = await _execute(data_dir, port, kafka_port, accelerator)
        server = cls(child, await child.line(READY, _START_SECONDS), data_dir)
        if kafka_port:
            server.kafka_address = f"127.0.0.1:{kafka_port}"
        return server

    @property
    def pid(self) -> int:
        """Of the process."""
        return self._child.pid

    @property
    def pids(self) -> list[int]:
        """All processes: one."""
        return [self.pid]

    def cpu_seconds(self) -> float:
        """CPU time so far, all threads, user and system."""
        return cpu_seconds(self.pid)

    def memory_mib(self) -> float:
        """Resident memory now."""
        return memory_mib(self.pid)

    def peak_memory_mib(self) -> float:
        """The most resident memory so far."""
        return memory_mib(self.pid, "VmHWM")

    async def stop(self) -> None:
        """Stop it in order. Raises `RuntimeError` when it does not end well."""
        status = await self._child.stop()
        if status:
            raise RuntimeError(f"the broker ended with {status}; see {self.data_dir.parent}")

    async def kill(self) -> None:
        """End it as a crash would."""
        await self._child.kill()

    async def crash(self) -> None:
        """Kill it and execute it again at the same address; do not wait for it."""
        await self._child.kill()
        self._child = await _execute(self.data_dir, int(self.address.rpartition(":")[2]))


def broker_environment(accelerator: bool) -> dict[str, str]:
    """Return this process's environment without FlyQ's settings, except the choice of accelerator."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("FLYQ_")}
    if disabled := os.environ.get("FLYQ_NO_EXTENSIONS") if accelerator else "1":
        environment["FLYQ_NO_EXTENSIONS"] = disabled
    return environment


async def _execute(data_dir: Path, port: int, kafka_port: int = 0, accelerator: bool = True) -> Child:
    environment = broker_environment(accelerator)
    command = [sys.executable, "-m", "flyq", "dev", "--port", str(port), "--data-dir", str(data_dir)]
    if kafka_port:
        command += ["--kafka-port", str(kafka_port)]
    return await Child.start(*command, log=data_dir.parent / f"{data_dir.name}.log", environment=environment)


@asynccontextmanager
async def running(options: Options, port: int = 0) -> AsyncIterator[FlyqServer]:
    """A broker on an empty data folder that is removed at the end."""
    with tempfile.TemporaryDirectory(
        prefix="flyq-bench-", dir=options.directory, ignore_cleanup_errors=True
    ) as directory:
        kafka_port = free_ports(1)[0] if options.kafka_listener else 0
        server = await FlyqServer.start(Path(directory) / "data", port, kafka_port, options.accelerator)
        try:
            yield server
        except BaseException:
            await server.kill()
            raise
        await server.stop()
