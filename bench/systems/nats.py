"""NATS JetStream. A partition is a file-backed stream with its own subject.

By default, the server acknowledges a message once it is in the page cache, and syncs every two minutes. With
`sync_interval: always`, it syncs each message before the acknowledgement.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from bench.options import Stop
from bench.process import Child
from bench.runner import Unavailable
from bench.systems.programs import cached, need_clients, run
from bench.systems.system import PAUSE, Client, Done, Send, System, Topic, Write, acknowledge
from deploy.cluster_help import free_ports

VERSION = "2.15.4"
PATIENCE = 30
ASK_AGAIN = 0.2
NAME = "server-"
FETCH, FETCH_BYTES = 5000, 4_000_000
"""Messages that a reader asks for at once, at most. All readers share a connection, and the server cuts one that has
64 MB to take."""


@asynccontextmanager
async def jetstream(addresses: Sequence[str], timeout: float = PATIENCE) -> AsyncIterator[Any]:
    """A connection to any of the servers, that ends with the block. It does not rest between attempts."""
    import nats

    servers = [f"nats://{address}" for address in addresses]
    connection = await nats.connect(servers, allow_reconnect=False, reconnect_time_wait=PAUSE)
    try:
        yield connection.jetstream(timeout=timeout)
    finally:
        await connection.close()


class NatsClient(Client):
    """nats-py. `publish_async` waits only while too many answers are due."""

    name = "nats-py"
    package = "nats-py"
    writes = ("publish_async",)
    reads = "fetch"

    async def produce(self, api: str, topic: Topic, lists: Sequence[Sequence[bytes]], stop: Stop) -> float:
        subjects, turn = topic.streams, 0
        async with jetstream(topic.addresses) as stream:
            stop.start()
            while stop.take(len(lists[0])):
                subject = subjects[turn % len(subjects)]
                for value in lists[turn % len(lists)]:
                    await stream.publish_async(subject, value)
                turn += 1
            await stream.publish_async_completed()
            return stop.elapsed()

    async def consume(self, topic: Topic, stop: Stop) -> tuple[float, bytes]:
        """A pull consumer for each stream; nothing has to be acknowledged."""
        from nats.errors import TimeoutError as NothingThere
        from nats.js.api import AckPolicy, ConsumerConfig

        seconds, last = 0.0, b""

        async def read(subscription: Any) -> None:
            nonlocal seconds, last
            count, left = 100, (await subscription.consumer_info()).num_pending
            while left and stop.more():
                with contextlib.suppress(NothingThere):
                    # what is asked for comes, also when nobody waits for it any more
                    if messages := await subscription.fetch(min(count, left), timeout=1):
                        left -= len(messages)
                        stop.sent += len(messages)
                        seconds, last = stop.elapsed(), messages[-1].data
                        count = min(FETCH, max(1, FETCH_BYTES // len(last)))

        async with jetstream(topic.addresses) as stream:
            config = ConsumerConfig(ack_policy=AckPolicy.NONE)
            readers = [await stream.pull_subscribe(each, config=config) for each in topic.streams]
            stop.start()
            await asyncio.gather(*map(read, readers))
            return seconds, last

    @asynccontextmanager
    async def sender(self, topic: Topic) -> AsyncIterator[Send]:
        async with jetstream(topic.addresses) as stream:

            def send(value: bytes, done: Done) -> None:
                acknowledge(stream.publish(topic.streams[0], value), done)

            yield send

    @asynccontextmanager
    async def writer(self, topic: Topic, partition: int) -> AsyncIterator[Write]:
        async with jetstream(topic.addresses) as stream:
            subject = topic.streams[partition]

            async def write(values: Sequence[bytes]) -> None:
                answers = [await stream.publish_async(subject, value) for value in values]
                await asyncio.gather(*answers)

            yield write

    @asynccontextmanager
    async def receiver(self, topic: Topic, got: Callable[[bytes], None]) -> AsyncIterator[None]:
        async def take(message: Any) -> None:
            got(message.data)

        async with jetstream(topic.addresses) as stream:
            await stream.subscribe(topic.streams[0], cb=take, ordered_consumer=True)
            yield


def configuration(node: int, clients: Sequence[str], routes: Sequence[str], data: Path, durability: str) -> str:
    """Of one server, which listens at its place in both lists of addresses."""
    sync = "sync_interval: always" if durability == "fsync" else ""
    lines = [f"server_name: {NAME}{node}", f"listen: {clients[node]}"]
    lines.append(f'jetstream {{ store_dir: "{data}"\n{sync} }}')
    if len(routes) > 1:
        others = ", ".join(f'"nats://{route}"' for route in routes)
        lines.append(f"cluster {{ name: bench\nlisten: {routes[node]}\nroutes: [{others}] }}")
    return "\n".join(lines) + "\n"


class Nats(System):
    """Servers that know each other. Of several, each has a replica of every stream."""

    name = "nats"
    clients = (NatsClient(),)
    settings: Mapping[str, str] = {"os": "default", "fsync": "sync_interval: always"}
    apart = True

    @classmethod
    def check(cls) -> str:
        need_clients()
        return run([cls._program(), "--version"], Path("/")).split("v")[-1].strip()

    @staticmethod
    def _program() -> str:
        """The machine's own, else one that Go builds from its makers' module."""

        def fetch(directory: Path) -> None:
            go = shutil.which("go")
            if go is None:
                raise Unavailable("there is no `nats-server` here, and no `go` to build it with")
            environment = {**os.environ, "GOBIN": str(directory), "GOTOOLCHAIN": "auto"}
            run([go, "install", f"github.com/nats-io/nats-server/v2@v{VERSION}"], directory, environment)

        return shutil.which("nats-server") or str(cached(f"nats-server-{VERSION}", fetch) / "nats-server")

    async def prepare(self) -> None:
        ports = free_ports(2 * self.nodes)
        self.addresses = tuple(f"127.0.0.1:{port}" for port in ports[: self.nodes])
        routes = [f"127.0.0.1:{port}" for port in ports[self.nodes :]]
        for node in range(self.nodes):
            text = configuration(node, self.addresses, routes, self.directory / str(node), self.durability)
            (self.directory / f"{node}.conf").write_text(text)

    async def launch(self, node: int) -> Child:
        config, log = str(self.directory / f"{node}.conf"), self.directory / f"{node}.log"
        return await Child.start(self._program(), "-c", config, log=log, silent=True)

    async def create(self, name: str, partitions: int, durability: str) -> None:
        async with jetstream(self.addresses, ASK_AGAIN) as stream:
            await stream.account_info()  # nobody answers before the servers have a leader
        async with jetstream(self.addresses) as stream:
            for each in Topic(name, partitions, self.addresses).streams:
                await stream.add_stream(name=each, subjects=[each], num_replicas=self.nodes)

    async def leader(self, topic: Topic) -> int:
        async with jetstream(self.addresses) as stream:
            info = await stream.stream_info(topic.streams[0])
            return int(info.cluster.leader.removeprefix(NAME)) if self.nodes > 1 else 0

    async def delete(self, topic: Topic) -> None:
        async with jetstream(self.addresses) as stream:
            for each in topic.streams:
                await stream.delete_stream(each)

    async def count(self, topic: Topic) -> int:
        async with jetstream(self.addresses) as stream:
            return sum([(await stream.stream_info(each)).state.messages for each in topic.streams])
