"""Celery's broker: Valkey or Redis on loopback, without persistence."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from bench.process import Child
from bench.systems.programs import Unavailable, cached, run
from deploy.cluster_help import free_ports

CELERY = "celery[redis]==5.7.0"
VALKEY = "valkey-server=9.1.0"


def server_program() -> str:
    def fetch(directory: Path) -> None:
        if shutil.which("micromamba") is None:
            raise Unavailable("found no `valkey-server`, `redis-server` or `micromamba`; install one of them")
        channel = "--override-channels", "--channel", "conda-forge"
        run(["micromamba", "create", "--yes", "--prefix", str(directory / "env"), *channel, VALKEY], directory)

    installed = shutil.which("valkey-server") or shutil.which("redis-server")
    return installed or str(cached(VALKEY.replace("=", "-"), fetch) / "env/bin/valkey-server")


@asynccontextmanager
async def running_valkey(directory: Path) -> AsyncIterator[tuple[str, int]]:
    """Yield the address and process ID of a new server. Raises `Unavailable`."""
    [port] = free_ports(1)
    options = "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--dir", str(directory)
    child = await Child.start(server_program(), *options, log=directory / "valkey.log")
    try:
        while "Ready to accept connections" not in await child.read_line("", 60):
            pass
        yield f"127.0.0.1:{port}", child.pid
    finally:
        await child.kill()
