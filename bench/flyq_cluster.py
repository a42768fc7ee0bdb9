"""Run a FlyQ cluster in subprocesses with default settings, using `flyq admin cluster init` and `flyq serve`."""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from bench.flyq_server import FlyqServer, broker_environment, running
from bench.options import Options
from bench.process import Child, cpu_seconds, memory_mib
from deploy.cluster_help import free_ports
from flyq.app.new_cluster import make_plan, write_cluster
from flyq.client.api import connect
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import FlyqError, TopicExists
from flyq.model.messages.core import MetadataRequest, MetadataResponse
from flyq.net.client import ClientConnection
from flyq.protocol import apis

_START_SECONDS = 60.0
_PAUSE = 0.02


class FlyqCluster:
    """Running brokers, numbered from 1. `address` names all of them."""

    def __init__(
        self, directory: Path, size: int, peer_tls: bool, kafka: bool = False, accelerator: bool = True
    ) -> None:
        self.directory = directory
        ports = free_ports(4 * size)
        self._kafka_ports = dict(enumerate(ports[3 * size :], 1)) if kafka else {}
        self.kafka_address = ",".join(f"127.0.0.1:{port}" for port in self._kafka_ports.values())
        self._accelerator = accelerator
        each = [":".join(map(str, ports[at : at + 3])) for at in range(0, 3 * size, 3)]
        plan = make_plan([f"{n}@127.0.0.1:{p}" for n, p in enumerate(each, 1)], peer_tls=peer_tls, security=False)
        write_cluster(OsFileSystem(), str(directory), plan, datetime.datetime.now(datetime.UTC))
        self.address = plan.bootstrap_servers
        self.brokers = {broker.member.broker_id: broker.client for broker in plan.brokers}
        self._children: dict[int, Child] = {}

    async def launch(self, *, apart: bool = False) -> None:
        """Execute all brokers; do not wait for them. `apart`: see `Child.start`."""
        environment = broker_environment(self._accelerator)
        for broker in self.brokers:
            config = str(self.directory / str(broker) / "flyq.toml")
            log = self.directory / f"{broker}.log"
            command = [sys.executable, "-m", "flyq", "serve", "-c", config]
            if self._kafka_ports:
                command += ["--kafka-port", str(self._kafka_ports[broker])]
            self._children[broker] = await Child.start(*command, log=log, environment=environment, apart=apart)

    async def serving(self) -> None:
        """Wait until every broker answers and knows every other one. Raises `RuntimeError`."""
        deadline = time.perf_counter() + _START_SECONDS
        for broker, address in self.brokers.items():
            while len(await _known_brokers(address)) < len(self.brokers):
                if time.perf_counter() > deadline:
                    log = (self.directory / f"{broker}.log").read_text()[-2000:]
                    raise RuntimeError(f"broker {broker} does not serve within {_START_SECONDS:g} s: {log}")
                await asyncio.sleep(_PAUSE)

    async def leader_of(self, topic: str) -> int:
        """Who leads its partition 0. Raises `RuntimeError` when nobody does."""
        async with _connection(self.address.partition(",")[0]) as connection:
            answer = await connection.call(apis.METADATA, MetadataRequest([topic]), MetadataResponse, timeout=30)
        leader = answer.topics[0].partitions[0].leader
        if leader is None:
            raise RuntimeError(f"nobody leads {topic}: {answer.topics[0].partitions[0].why}")
        return leader

    @property
    def pids(self) -> list[int]:
        """All processes."""
        return [child.pid for child in self._children.values()]

    def cpu_seconds(self) -> dict[int, float]:
        """CPU time of each broker so far, all threads, user and system."""
        return {broker: cpu_seconds(child.pid) for broker, child in self._children.items()}

    def memory_mib(self) -> dict[int, float]:
        """Resident memory of each broker now."""
        return {broker: memory_mib(child.pid) for broker, child in self._children.items()}

    async def stop(self) -> None:
        """Stop one after the other: of those that stop at once some wait for another that takes over their partitions.
        Raises `RuntimeError` when one does not end well."""
        children, self._children = self._children, {}
        codes = [await child.stop(60) for child in children.values()]
        if any(codes):
            raise RuntimeError(f"brokers ended with {codes}; see {self.directory}")

    async def kill(self, *brokers: int) -> None:
        """End these, or all, as a crash would."""
        children = [self._children.pop(broker) for broker in brokers or tuple(self._children)]
        await asyncio.gather(*(child.kill() for child in children))


@asynccontextmanager
async def _connection(address: str) -> AsyncIterator[ClientConnection]:
    host, _, port = address.rpartition(":")
    connection = await ClientConnection.open(host, int(port), client_id="bench", timeout=5)
    try:
        yield connection
    finally:
        await connection.aclose()


async def _known_brokers(address: str) -> set[int]:
    """Those that the broker at `address` can name an address of; none while it does not answer."""
    try:
        async with _connection(address) as connection:
            answer = await connection.call(apis.METADATA, MetadataRequest([]), MetadataResponse, timeout=5)
    except FlyqError:
        return set()
    return {broker.broker_id for broker in answer.brokers if broker.port}


async def first_record(address: str, topic: str, replicas: int) -> None:
    """Make a topic of one partition and have one record acknowledged in it, as soon as the cluster takes them."""
    while True:
        try:
            async with connect(address, client_id="bench") as client:
                with contextlib.suppress(TopicExists):  # of an attempt before that was not answered
                    await client.admin.create_topics({topic: {"num_partitions": 1, "replication_factor": replicas}})
                async with client.producer(acks="all") as producer:
                    await producer.send_and_wait(topic, b"hello")
            return
        except FlyqError as error:
            if not error.retriable:
                raise
            await asyncio.sleep(_PAUSE)


@asynccontextmanager
async def made(options: Options) -> AsyncIterator[FlyqCluster]:
    """A new cluster that nobody has started; what runs at the end is ended, and the data removed."""
    with tempfile.TemporaryDirectory(
        prefix="flyq-bench-", dir=options.directory, ignore_cleanup_errors=True
    ) as directory:
        cluster = FlyqCluster(
            Path(directory), options.nodes, options.peer_tls, options.kafka_listener, options.accelerator
        )
        try:
            yield cluster
        except BaseException:
            await cluster.kill()
            raise
        await cluster.stop()


@asynccontextmanager
async def running_system(options: Options) -> AsyncIterator[FlyqServer | FlyqCluster]:
    """What `options` ask for: `flyq dev` or a cluster, on empty folders; or the broker that a quick run shares."""
    if options.shared is not None:
        yield await options.shared.get("flyq", lambda: running(options))
        return
    async with running(options) if options.nodes == 1 else running_cluster(options) as system:
        yield system


@asynccontextmanager
async def running_cluster(options: Options) -> AsyncIterator[FlyqCluster]:
    """A new cluster that serves."""
    async with made(options) as cluster:
        await cluster.launch()
        await cluster.serving()
        yield cluster
