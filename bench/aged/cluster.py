"""Three secured brokers in a directory that outlives them."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import itertools
import socket
import ssl
import time
import tomllib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NamedTuple

import aiohttp

from bench.aged.pause_probe import Pause, read_pauses
from bench.flyq_cluster import broker_python
from bench.options import Options
from bench.process import Child, cpu_seconds, memory_mib
from deploy.cluster_help import free_ports
from flyq.app.offline.new_cluster import make_plan, write_cluster
from flyq.client.api import Client, connect
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from flyq.model.names import is_internal
from flyq.testing.silent import SilentNotifier

BROKERS = (1, 2, 3)
HOST = "127.0.0.1"
PATIENCE_SECONDS = 900.0
"""The limit of every wait. It is long, so that a slow step is measured instead of ending the run."""


class Failed(Exception):
    """A step did not have its expected result."""


class Ports(NamedTuple):
    client: int
    kafka: int
    peer: int
    raft: int


def _create(directory: Path) -> None:
    ports = iter(free_ports(4 * len(BROKERS)))
    members = [f"{broker}@{HOST}:{next(ports)}:{next(ports)}:{next(ports)}" for broker in BROKERS]
    plan = make_plan(members, kafka_ports=list(ports))
    write_cluster(OsFileSystem(), str(directory), plan, datetime.datetime.now(datetime.UTC))


def _read_ports(config_file: Path) -> Ports:
    config = tomllib.loads(config_file.read_text())
    return Ports(config["listen"]["port"], config["kafka"]["port"], config["peer"]["port"], config["peer"]["raft_port"])


def _require_free(port: int) -> None:
    try:
        socket.create_server((HOST, port)).close()
    except OSError as error:
        raise Failed(f"port {port} of the cached state is in use, perhaps by another run: {error.strerror}") from None


class AgedCluster:
    """The cluster in `directory`, which is created if it is empty. It keeps its ports, as they are in its metadata."""

    def __init__(self, directory: Path, *, records_pauses: bool = True) -> None:
        self.directory, self._records_pauses = directory, records_pauses
        self.client_file = directory / "client.toml"
        if not self.client_file.exists():
            _create(directory)
        self.ports = {broker: _read_ports(self._config_file(broker)) for broker in BROKERS}
        self._admin = tomllib.loads(self.client_file.read_text())["client"]
        self.tls = ssl.create_default_context(cafile=directory / "authority.pem")
        self.children: dict[int, Child] = {}
        self._cpu_of_killed = self._peak_of_killed = 0.0
        self._ready_at: dict[Path, float] = {}
        """When each process became ready, by its file of pauses."""

    def _config_file(self, broker: int) -> Path:
        return self.directory / str(broker) / "flyq.toml"

    def connect(self, user: str = "", password: str = "") -> Client:
        """Return a client of this user, or of the superuser."""
        user, password = user or self._admin["user"], password or self._admin["password"]
        client = connect(
            self._admin["bootstrap_servers"], ssl=self.tls, user=user, password=password, request_timeout_ms=300_000
        )
        client.events = SilentNotifier()
        return client

    def http(self, broker: int, token: str = "") -> aiohttp.ClientSession:
        return aiohttp.ClientSession(
            f"https://{HOST}:{self.ports[broker].client}",
            connector=aiohttp.TCPConnector(ssl=self.tls),
            headers={"Authorization": f"Bearer {token}"} if token else {},
            timeout=aiohttp.ClientTimeout(PATIENCE_SECONDS),
        )

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Start the brokers, and kill those that still run on exit."""
        for port in itertools.chain(*self.ports.values()):
            _require_free(port)
        try:
            async with asyncio.TaskGroup() as starting:
                for broker in BROKERS:
                    starting.create_task(self.start(broker))
            await self.settle()
            yield
        finally:
            await asyncio.gather(*(child.kill() for child in self.children.values()))

    async def start(self, broker: int) -> None:
        """Start a broker and wait until `/readyz` succeeds."""
        python, environment = broker_python(Options(self.directory))
        pauses = self.directory / f"{broker}-{time.monotonic_ns()}.pauses"
        program = ("bench.aged.pause_probe", str(pauses)) if self._records_pauses else ("flyq",)
        command = *python, "-m", *program, "serve", "-c", str(self._config_file(broker))
        log = self.directory / f"{broker}.log"
        child = self.children[broker] = await Child.start(*command, log=log, environment=environment, log_stdout=True)
        async with asyncio.timeout(PATIENCE_SECONDS), self.http(broker) as http:
            while not child.exited:
                with contextlib.suppress(aiohttp.ClientError):
                    async with http.get("/readyz") as response:
                        if response.ok:
                            self._ready_at[pauses] = time.monotonic()
                            return
                await asyncio.sleep(0.1)
        raise Failed(f"broker {broker} exited: {child.log_tail()}")

    async def settle(self) -> None:
        """Wait until every replica is in sync, and every partition has its preferred leader."""
        deadline = time.monotonic() + PATIENCE_SECONDS
        while True:
            try:
                async with self.connect() as client:
                    problem = await _advance_settling(client)
            except FlyqError as error:
                problem = error.message
            if not problem:
                return
            if time.monotonic() > deadline:
                raise Failed(f"the cluster did not settle: {problem}")
            await asyncio.sleep(1)

    async def kill(self, broker: int) -> None:
        child = self.children.pop(broker)
        self._cpu_of_killed += cpu_seconds(child.pid)
        self._peak_of_killed = max(self._peak_of_killed, memory_mib(child.pid, "VmHWM"))
        await child.kill()

    async def stop(self) -> None:
        """Stop the brokers one at a time, because a controlled shutdown waits for another broker to become leader."""
        for broker in BROKERS:
            if status := await self.children[broker].stop(PATIENCE_SECONDS):
                raise Failed(f"broker {broker} stopped with status {status}: {self.children[broker].log_tail()}")

    def cpu_seconds(self) -> float:
        """Return the CPU time of all brokers, including killed ones."""
        return self._cpu_of_killed + sum(cpu_seconds(child.pid) for child in self.children.values())

    def peak_memory_mib(self) -> float:
        """Return the most resident memory that any broker has had."""
        return max(self._peak_of_killed, *(memory_mib(child.pid, "VmHWM") for child in self.children.values()))

    def pauses(self, since: float) -> list[Pause]:
        """Return the pauses of ready brokers. One that is still starting has no clients to delay."""
        return [
            pause
            for path, ready_at in self._ready_at.items()
            for pause in read_pauses(path)
            if pause.ended > max(since, ready_at)
        ]


async def _advance_settling(client: Client) -> str:
    """Return what is not settled yet, if anything. Leaders are moved once all replicas are in sync."""
    cluster = await client.admin.describe_cluster()
    live = [broker for broker in cluster.brokers if not broker.fenced]
    if len(live) < len(BROKERS) or cluster.leaderless or cluster.under_replicated:
        return f"{len(live)} live brokers, {cluster.under_replicated} under-replicated partitions"
    displaced = [
        TopicPartition(topic.name, info.partition)
        for topic in await client.admin.list_topics()
        for info in topic.partitions
        if info.leader != info.replicas[0] and not is_internal(topic.name)
    ]
    if displaced:
        await client.admin.elect_leaders(displaced)
    return f"{len(displaced)} partitions without their preferred leader" if displaced else ""
