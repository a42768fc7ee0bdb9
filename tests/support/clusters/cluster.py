"""A cluster of real broker processes in a temporary directory, for tests and benchmarks.

The brokers are separate processes, so waits poll with a deadline. A wait fails at once, with the tail of the broker's
output, if a broker exits unexpectedly. Only processes started here are ever signalled.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime
import itertools
import json
import os
import shutil
import signal
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any

import flyq
from flyq.app.config import ClientSection, load_settings
from flyq.app.offline.new_cluster import make_plan, write_cluster
from flyq.client.api import Client
from flyq.client.cluster.bootstrap import Address
from flyq.client.cluster.login import Login, open_connection
from flyq.host.os_filesystem import OsFileSystem
from flyq.host.ports import free_ports
from flyq.model.errors import FlyqError
from flyq.model.ids import TopicPartition
from flyq.model.messages.core import MetadataRequest, MetadataResponse, PartitionInfo
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from flyq.security.tls.port_tls import client_tls
from tests.support.clusters.warm_process import SHIM, WarmProcess
from tests.support.commands import environment
from tests.support.waiting import until

PAUSE = 0.02
TIMEOUT = 60.0


class NodeExited(Exception):
    """A broker exited unexpectedly. The message holds the tail of its output."""


class Node:
    """One broker: its directory, its address and its current process, if any."""

    def __init__(self, cluster: ProcessCluster, node_id: int, host: str, port: int) -> None:
        self.node_id = node_id
        self.host, self.port = host, port
        self.address = f"{host}:{port}"
        self.directory = cluster.directory / str(node_id)
        self.data = self.directory / "data"
        self.log = self.directory / "broker.log"
        self.clock_file = self.directory / "clock"
        self.disk_file = self.directory / "disk-order"
        self.settings: dict[str, str] = {}
        """FLYQ_SECTION__KEY environment variables for this broker only."""
        self.network = ""
        """Path of the broker's network namespace; empty means the test's own."""
        self.process: asyncio.subprocess.Process | WarmProcess | None = None
        self.expect_running = False
        self.paused = False
        self._cluster = cluster

    def __repr__(self) -> str:
        return f"node {self.node_id}"

    # -- lifecycle ------------------------------------------------------------------------------------------

    async def launch(self, **settings: str) -> None:
        """Start the process without waiting for it to serve. Set PYTHONPATH to run another version of FlyQ."""
        assert not self.running, f"{self!r} is already running"
        overrides = {**self._cluster.settings, **self.settings, **settings}
        env = environment(**overrides)
        command = ("flyq", "serve", "-c", str(self.directory / "flyq.toml"))
        if self._cluster.shim:
            env["SHIM_CLOCK_FILE"] = str(self.clock_file)
            env["SHIM_DISK_FILE"] = str(self.disk_file)
        if "PYTHONPATH" in overrides:
            await self._execute(command, env)
        else:
            self.process = WarmProcess(command, env, self.log, network=self.network, shim=self._cluster.shim)
        self.expect_running, self.paused = True, False

    async def _execute(self, command: Sequence[str], env: dict[str, str]) -> None:
        if self._cluster.shim:
            env["PYTHONPATH"] = os.pathsep.join([str(SHIM.parent), env["PYTHONPATH"]])
        with self.log.open("ab") as log:
            self.process = await asyncio.create_subprocess_exec(
                *self.prefix, sys.executable, "-m", *command,
                stdin=asyncio.subprocess.DEVNULL, stdout=log, stderr=log, env=env,
            )  # fmt: skip

    @property
    def prefix(self) -> tuple[str, ...]:
        """The command prefix that runs a program in this broker's network namespace.

        `ip netns exec` is avoided because its processes keep all current mounts alive.
        """
        return ("nsenter", f"--net={self.network}") if self.network else ()

    async def start(self, **settings: str) -> None:
        """Start the broker and wait until it is ready."""
        await self.launch(**settings)
        await self.ready()

    async def ready(self, timeout: float = TIMEOUT) -> None:
        """Wait until /readyz returns 200."""
        await self._cluster.until(self._is_ready, f"{self!r} is ready", timeout)

    async def _is_ready(self) -> bool:
        status, _ = await self.get("/readyz")
        return status == 200

    @property
    def running(self) -> bool:
        return self.process is not None and self.process.returncode is None

    @property
    def pid(self) -> int:
        assert self.process is not None
        return self.process.pid

    async def kill(self) -> None:
        """Send SIGKILL and wait for the process to exit."""
        self._send_signal(signal.SIGKILL)
        self.expect_running = False
        await self.wait_for_exit()

    async def stop(self, timeout: float = TIMEOUT) -> int:
        """Stop the broker cleanly and return its exit code."""
        self.resume()
        self._send_signal(signal.SIGTERM)
        self.expect_running = False
        return await self.wait_for_exit(timeout)

    async def wait_for_exit(self, timeout: float = TIMEOUT) -> int:
        """Wait for the process to exit, for any reason, and return its exit code."""
        assert self.process is not None
        try:
            return await asyncio.wait_for(self.process.wait(), timeout)
        except TimeoutError:
            raise TimeoutError(f"{self!r} did not exit within {timeout:g} s\n{self.tail()}") from None

    async def restart(self) -> None:
        """Stop the broker cleanly and start it again."""
        assert await self.stop() == 0, self.tail()
        await self.start()

    def pause(self) -> None:
        """Send SIGSTOP. The broker's connections stay open."""
        self._send_signal(signal.SIGSTOP)
        self.paused = True

    def resume(self) -> None:
        """Undo `pause`. Does nothing if the broker is not paused."""
        if self.paused:
            self._send_signal(signal.SIGCONT)
            self.paused = False

    def stall(self) -> None:
        """Block the broker's event loop for SHIM_STALL_SECONDS. Its other threads keep running."""
        self._send_signal(signal.SIGUSR2)

    def jump_clock(self, seconds: float) -> None:
        """Offset the broker's wall clock by `seconds`; 0 restores it."""
        self.clock_file.write_text(str(seconds))

    def inject_disk_fault(self, fault: str = "") -> None:
        """Inject `slow SECONDS`, `rate BYTES`, `read SECONDS`, `hang`, `sync ERRNO` or `write ERRNO`; empty clears."""
        if fault:
            new = self.disk_file.with_suffix(".new")
            new.write_text(fault)
            new.replace(self.disk_file)
        else:
            self.disk_file.unlink(missing_ok=True)

    def _send_signal(self, number: int) -> None:
        assert self.process is not None, f"{self!r} was never started"
        with contextlib.suppress(ProcessLookupError):
            self.process.send_signal(number)

    # -- data and status ------------------------------------------------------------------------------------

    def wipe(self) -> None:
        """Delete the data directory, as if the disk had been replaced."""
        assert not self.running
        shutil.rmtree(self.data)

    def tail(self, size: int = 4000) -> str:
        """Return the end of the broker's output."""
        text = self.log.read_text(errors="replace") if self.log.exists() else ""
        return f"-- {self!r}\n{text[-size:]}"

    async def get(self, path: str, timeout: float = 1.0) -> tuple[int, str]:
        """Send a GET and return (status, body), or (0, reason) if there is no response."""
        try:
            async with asyncio.timeout(timeout):
                reader, writer = await asyncio.open_connection(self.host, self.port, ssl=self._cluster.tls)
                try:
                    writer.write(f"GET {path} HTTP/1.0\r\nHost: {self.address}\r\n\r\n".encode())
                    response = await reader.read()
                finally:
                    writer.close()
        except (OSError, TimeoutError) as error:
            return 0, repr(error)
        head, _, body = response.partition(b"\r\n\r\n")
        words = head.split(b" ", 2)
        return (int(words[1]), body.decode()) if len(words) > 2 else (0, "no response")

    async def metadata(self, timeout: float = 1.0) -> MetadataResponse | None:
        """Return this broker's view of the cluster, or None if the request fails."""
        try:
            connection = await self._cluster.open(self, timeout)
        except FlyqError:
            return None
        try:
            return await connection.call(apis.METADATA, MetadataRequest(), MetadataResponse, timeout=timeout)
        except FlyqError:
            return None
        finally:
            connection.abort()

    async def reasons(self) -> list[str]:
        """Return the reasons why the broker is not ready; empty if it is ready."""
        status, body = await self.get("/readyz")
        return [] if status == 200 else json.loads(body)["reasons"] if status else [body]


class ProcessCluster:
    """A cluster of `size` brokers, used as an async context manager.

    Entering waits until all brokers serve. Leaving kills them and, after an exception, prints the tail of their output.
    """

    def __init__(
        self,
        directory: Path,
        size: int = 3,
        settings: Mapping[str, str] | None = None,
        *,
        hosts: Sequence[str] = (),
        peer_tls: bool = True,
        shim: bool = True,
        security: bool = False,
        kafka: bool = False,
    ) -> None:
        self.directory = directory
        self.shim = shim
        """Enables `jump_clock`, `inject_disk_fault` and `stall`. Each clock read, write and fsync then reads a file."""
        self.settings = {"FLYQ_TELEMETRY__LOG_LEVEL": "info", **(settings or {})}
        """FLYQ_SECTION__KEY environment variables for every broker."""
        hosts = hosts or ["127.0.0.1"] * size
        self.ports = ports = free_ports((4 if kafka else 3) * size)
        brokers = [
            f"{number}@{host}:" + ":".join(map(str, ports[3 * number - 3 : 3 * number]))
            for number, host in enumerate(hosts, 1)
        ]
        plan = make_plan(brokers, peer_tls=peer_tls, security=security, insecure=True, kafka_ports=ports[3 * size :])
        directory.mkdir(parents=True, exist_ok=True)
        write_cluster(OsFileSystem(), str(directory), plan, datetime.datetime.now(datetime.UTC))
        self.nodes = {
            b.member.broker_id: Node(self, b.member.broker_id, b.member.host, b.client_port) for b in plan.brokers
        }
        self.observers: dict[int, Node] = {}
        """Brokers added after the cluster was created; `nodes` holds the Raft voters."""
        self.unused_ids = itertools.count(size + 1)
        self.bootstrap = plan.bootstrap_servers
        self.kafka_bootstrap = plan.kafka_bootstrap_servers
        self.access: ClientSection = load_settings(str(directory / "client.toml"), {}, {}).section("client")
        """The CLI's client settings; with `security`, they hold the superuser's credentials."""
        self.tls = client_tls(self.access.authority) if security else None
        self._client: Client | None = None

    @property
    def brokers(self) -> dict[int, Node]:
        return self.nodes | self.observers

    async def __aenter__(self) -> ProcessCluster:
        try:
            await self.start()
        except BaseException:
            print(self.logs(), file=sys.stderr)
            await self.close()
            raise
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is not None:
            print(self.logs(), file=sys.stderr)  # pytest shows it with the failed test
        await self.close()

    async def start(self, nodes: Iterable[Node] = ()) -> None:
        """Start `nodes` (default: all) concurrently, and wait until they serve and know each other."""
        chosen = [*nodes] or [*self.nodes.values()]
        for node in chosen:
            await node.launch()
        for node in chosen:
            await node.ready()
        await self.until(self._know_each_other, "every broker knows of every other")

    async def _know_each_other(self) -> bool:
        running = {number: node for number, node in self.nodes.items() if node.running and not node.paused}
        for node in running.values():
            status, body = await node.get("/readyz")
            known = set(json.loads(body)["brokers"]) if status == 200 else set()
            if not running.keys() <= known <= self.nodes.keys():  # a stopped broker is listed only until it is fenced
                return False
        return True

    async def close(self) -> None:
        """Close the client and kill the remaining processes."""
        if self._client is not None:
            await self._client.aclose()
        for node in self.brokers.values():
            node.expect_running = False
            if node.running:
                node._send_signal(signal.SIGKILL)
                node._send_signal(signal.SIGCONT)
                await node.wait_for_exit()

    async def stop(self) -> None:
        """Stop the voters cleanly, one at a time."""
        for node in self.nodes.values():
            if node.running:
                assert await node.stop() == 0, node.tail()

    def logs(self) -> str:
        """Return the end of each broker's output."""
        return "\n".join(node.tail() for node in self.brokers.values())

    # -- waiting --------------------------------------------------------------------------------------------

    async def until(self, done: Callable[[], object], what: str, timeout: float = TIMEOUT) -> None:
        """Wait until `done()`, which may be async, is true. Raises `TimeoutError` or `NodeExited`."""
        await until(done, what, seconds=timeout, pause=PAUSE, check=self._check_running, details=self.logs)

    def _check_running(self) -> None:
        for node in self.brokers.values():
            if node.expect_running and not node.running:
                assert node.process is not None
                raise NodeExited(f"{node!r} exited with {node.process.returncode}\n{node.tail()}")

    async def client(self) -> Client:
        """Return a shared client for querying the cluster, which stays open until `close`."""
        if self._client is None:
            self._client = self.connect(self.access.user, self.access.password, request_timeout_ms=5_000)
            await self._client.start()
        return self._client

    def connect(self, user: str, password: str, *nodes: Node, **options: Any) -> Client:
        """Create a client for `user` that bootstraps from `nodes` (default: all)."""
        bootstrap = [node.address for node in nodes] or self.bootstrap
        return flyq.connect(bootstrap, client_id="test-harness", ssl=self.tls, user=user, password=password, **options)

    async def open(self, node: Node, timeout: float) -> ClientConnection:
        """Open a connection to `node` as the superuser."""
        login = Login(self.access.user, self.access.password)
        return await open_connection(
            Address(node.host, node.port), login, client_id="test-harness", ssl=self.tls, timeout=timeout
        )

    async def partitions(self) -> dict[TopicPartition, PartitionInfo]:
        """Return all partitions from the broker with the newest metadata; empty if no broker responds."""
        views = [await node.metadata() for node in self.nodes.values() if node.running and not node.paused]
        newest = max((view for view in views if view is not None), key=lambda view: view.index, default=None)
        if newest is None:
            return {}
        assert not newest.next_page, "the harness supports only one page of topics"
        return {TopicPartition(topic.name, p.partition): p for topic in newest.topics for p in topic.partitions}

    async def in_sync(self, timeout: float = TIMEOUT) -> None:
        """Wait until every partition has a leader and every replica is in sync (I19)."""
        last: dict[TopicPartition, PartitionInfo] = {}

        async def all_in_sync() -> bool:
            nonlocal last
            last = await self.partitions()
            return bool(last) and all(p.leader is not None and set(p.isr) == set(p.replicas) for p in last.values())

        try:
            await self.until(all_in_sync, "every replica is in sync", timeout)
        except TimeoutError as error:
            raise TimeoutError(f"{error}\n{last}") from None

    async def leader(self, topic: str, partition: int = 0, *, excluding: Iterable[Node] = ()) -> Node:
        """Wait until the partition has a leader that is not in `excluding`, and return that leader."""
        found: list[Node] = []

        async def has_leader() -> bool:
            state = (await self.partitions()).get(TopicPartition(topic, partition))
            if state is not None and state.leader is not None and self.brokers[state.leader] not in excluding:
                found.append(self.brokers[state.leader])
            return bool(found)

        await self.until(has_leader, f"{topic}-{partition} has a leader")
        return found[0]

    async def raft_leader(self, *, excluding: Iterable[Node] = ()) -> Node:
        """Wait for a node outside `excluding` to report itself as the Raft leader, and return that node."""
        found: list[Node] = []

        async def has_leader() -> bool:
            for node in self.nodes.values():
                if node.running and not node.paused and node not in excluding:
                    status, body = await node.get("/v1/brokers")
                    if status == 200 and json.loads(body)["controller"] == node.node_id:
                        found.append(node)
            return bool(found)

        await self.until(has_leader, "a controller is elected")
        return found[0]

    async def make_raft_leader(self, node: Node) -> None:
        """Transfer Raft leadership to `node` and wait until it is ready."""
        client = await self.client()

        async def is_controller() -> bool:
            if await self.raft_leader() is node:
                return True
            with contextlib.suppress(FlyqError):  # Leadership may have moved in the meantime.
                await client.admin.transfer_raft(node.node_id)
            return False

        await self.until(is_controller, f"{node!r} is the controller")
        await self.until(node._is_ready, f"{node!r} is ready")

    def others(self, *nodes: Node) -> list[Node]:
        """Return the voters other than `nodes`."""
        return [node for node in self.nodes.values() if node not in nodes]
