"""NATS JetStream with nats-py. A topic is a file-backed stream with one subject, so it has one partition.

By default, the server acknowledges a message once it is in the page cache, and syncs every two minutes. With
`sync_interval: always`, it syncs each message before the acknowledgement.
"""

from __future__ import annotations

import importlib.metadata
import os
import shutil
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from bench.process import Child
from bench.systems.programs import Unavailable, cached, need_python_package, run
from bench.systems.system import RETRY_SECONDS, DeliveryCallback, Send, System, Topic, report_delivery
from deploy.cluster_help import free_ports

VERSION = "2.15.4"


@asynccontextmanager
async def connect_jetstream(addresses: Sequence[str], timeout: float = 30) -> AsyncIterator[Any]:
    import nats

    servers = [f"nats://{address}" for address in addresses]
    connection = await nats.connect(servers, allow_reconnect=False, reconnect_time_wait=RETRY_SECONDS)
    try:
        yield connection.jetstream(timeout=timeout)
    finally:
        await connection.close()


def configuration(node: int, clients: Sequence[str], routes: Sequence[str], data: Path, durability: str) -> str:
    """Return the configuration of the server that listens on `clients[node]` and `routes[node]`."""
    sync = "sync_interval: always" if durability == "fsync" else ""
    lines = [f"server_name: server-{node}", f"listen: {clients[node]}"]
    lines.append(f'jetstream {{ store_dir: "{data}"\n{sync} }}')
    if len(routes) > 1:
        urls = ", ".join(f'"nats://{route}"' for route in routes)
        lines.append(f"cluster {{ name: bench\nlisten: {routes[node]}\nroutes: [{urls}] }}")
    return "\n".join(lines) + "\n"


def _server_program() -> str:
    """Return the installed nats-server, or else build it with Go."""

    def build(directory: Path) -> None:
        go = shutil.which("go")
        if go is None:
            raise Unavailable("found neither `nats-server` nor `go` to build it with; install one of them")
        environment = {**os.environ, "GOBIN": str(directory), "GOTOOLCHAIN": "auto"}
        run([go, "install", f"github.com/nats-io/nats-server/v2@v{VERSION}"], directory, environment)

    return shutil.which("nats-server") or str(cached(f"nats-server-{VERSION}", build) / "nats-server")


class Nats(System):
    name = "nats"
    durability_per_cluster = True

    @classmethod
    def install(cls) -> dict[str, str]:
        need_python_package("nats-py")
        version = run([_server_program(), "--version"], Path("/")).split("v")[-1].strip()
        return {"nats": version, "nats-py": importlib.metadata.version("nats-py")}

    async def prepare(self) -> None:
        ports = free_ports(2 * self.nodes)
        self.addresses = tuple(f"127.0.0.1:{port}" for port in ports[: self.nodes])
        routes = [f"127.0.0.1:{port}" for port in ports[self.nodes :]]
        for node in range(self.nodes):
            text = configuration(node, self.addresses, routes, self.directory / str(node), self.durability)
            (self.directory / f"{node}.conf").write_text(text)

    async def launch(self, node: int) -> Child:
        config, log = str(self.directory / f"{node}.conf"), self.directory / f"{node}.log"
        return await Child.start(_server_program(), "-c", config, log=log, log_stdout=True)

    async def create_topic(self, topic: Topic, durability: str) -> None:
        assert topic.partitions == 1
        async with connect_jetstream(self.addresses, timeout=0.2) as jetstream:
            await jetstream.account_info()  # times out until the servers have elected a leader
        async with connect_jetstream(self.addresses) as jetstream:
            await jetstream.add_stream(name=topic.name, subjects=[topic.name], num_replicas=self.nodes)

    async def delete_topic(self, topic: Topic) -> None:
        async with connect_jetstream(self.addresses) as jetstream:
            await jetstream.delete_stream(topic.name)

    async def count_records(self, topic: Topic) -> int:
        async with connect_jetstream(self.addresses) as jetstream:
            return int((await jetstream.stream_info(topic.name)).state.messages)

    @asynccontextmanager
    async def sender(self, topic: Topic) -> AsyncIterator[Send]:
        async with connect_jetstream(self.addresses) as jetstream:

            def send(value: bytes, on_delivery: DeliveryCallback) -> None:
                report_delivery(jetstream.publish(topic.name, value), on_delivery)

            yield send

    @asynccontextmanager
    async def receiver(self, topic: Topic, on_record: Callable[[bytes], None]) -> AsyncIterator[None]:
        async def on_message(message: Any) -> None:
            on_record(message.data)

        async with connect_jetstream(self.addresses) as jetstream:
            await jetstream.subscribe(topic.name, cb=on_message, ordered_consumer=True)
            yield
