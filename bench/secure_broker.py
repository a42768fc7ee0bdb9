"""A single broker with TLS, passwords and ACLs, set up by `flyq admin cluster init`, and helpers to connect to it."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, NamedTuple

import flyq
from bench.flyq_server import broker_environment
from bench.process import Child
from flyq.app.config import ClientSection, load_settings
from flyq.app.new_cluster import make_plan, write_cluster
from flyq.client.api import Client
from flyq.client.cluster.bootstrap import Address, parse_bootstrap
from flyq.client.cluster.login import Login, open_connection
from flyq.host.os_filesystem import OsFileSystem
from flyq.host.ports import free_ports
from flyq.model.errors import FlyqError
from flyq.net.client import ClientConnection
from flyq.security.tls.port_tls import client_tls


class Target(NamedTuple):
    """`ports`: where it listens, for clients first."""

    client: ClientSection
    ports: tuple[int, ...]

    @property
    def address(self) -> Address:
        """For clients."""
        return parse_bootstrap(self.client.bootstrap_servers)[0]

    @property
    def admin(self) -> Login:
        """Who may do everything."""
        return Login(self.client.user, self.client.password)

    def connect(self, login: Login | None = None, **options: Any) -> Client:
        """As the administrator, or somebody else."""
        login = login or self.admin
        return flyq.connect(
            self.client.bootstrap_servers,
            user=login.user,
            password=login.password,
            ssl=self.client.authority,
            **options,
        )

    async def open(self, login: Login | None = None) -> ClientConnection:
        """One connection; a stranger's, if it is nobody's."""
        tls = client_tls(self.client.authority)
        return await open_connection(self.address, login or Login(), client_id="bench", ssl=tls, timeout=30)


def target(directory: Path, ports: tuple[int, ...]) -> Target:
    """`directory` is what `flyq admin cluster init` has made."""
    return Target(load_settings(str(directory / "client.toml"), {}, {}).section("client"), ports)


async def serves(target: Target) -> bool:
    """Does it let its administrator in?"""
    try:
        (await target.open(target.admin)).abort()
    except FlyqError as error:
        if not error.retriable:
            raise
        return False
    return True


@contextlib.asynccontextmanager
async def secure_broker(directory: Path) -> AsyncIterator[tuple[Target, int]]:
    """Made in a new folder, and running; its process id."""
    ports = free_ports(3)
    plan = make_plan([f"1@127.0.0.1:{':'.join(map(str, ports))}"])
    write_cluster(OsFileSystem(), str(directory), plan, datetime.datetime.now(datetime.UTC))
    environment = broker_environment(accelerator=True)
    command = (sys.executable, "-m", "flyq", "serve", "-c", str(directory / "1" / "flyq.toml"))
    child = await Child.start(*command, log=directory / "broker.log", environment=environment)
    try:
        there = target(directory, tuple(ports[:1]))
        async with asyncio.timeout(60):
            while not await serves(there):  # noqa: ASYNC110 (another process can only be asked)
                await asyncio.sleep(0.05)
        yield there, child.pid
    finally:
        await child.stop()
