"""RabbitMQ streams. A partition is a stream.

The server acknowledges a message once it is in the page cache and never syncs. It offers no other durability level.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from bench.options import Stop
from bench.process import Child
from bench.systems.programs import debian_environment, debian_root, need_clients
from bench.systems.system import Client, Done, Send, System, Topic, Write
from deploy.cluster_help import free_ports

HOME = "usr/lib/rabbitmq/lib"
ERL = """#!/bin/sh
export ROOTDIR={root} BINDIR={programs} EMU=beam PROGNAME=erl
exec {programs}/erlexec "$@"
"""
"""Debian's own looks for Erlang in /usr/lib only."""
FRAME = 1_000_000
"""Bytes of values in one frame: a little less than the client allows by default."""
EMPTY_SECONDS = 3
"""A stream that gives nothing for so long has nothing."""
NAMES = -1
"""Erlang's name service among the processes."""
WINDOW = 50_000
"""Records that may wait for their confirmation."""


def login(address: str) -> dict[str, Any]:
    """What a client needs to connect."""
    host, _, port = address.rpartition(":")
    return {"host": host, "port": int(port), "username": "guest", "password": "guest"}


@asynccontextmanager
async def producer_of(addresses: Sequence[str], **settings: Any) -> AsyncIterator[Any]:
    """A producer that begins at the first server that answers; it asks there who leads a stream."""
    from rstream import Producer

    for address in addresses:
        producer = Producer(**login(address), **settings)
        try:
            await producer.start()
            break
        except OSError:
            if address == addresses[-1]:
                raise
    try:
        yield producer
    finally:
        await producer.close()


class RstreamClient(Client):
    """rstream; it leaves it to the caller to wait for confirmations."""

    name = "rstream"
    package = "rstream"
    writes = ("send_batch",)
    reads = "subscribe"

    async def produce(self, api: str, topic: Topic, lists: Sequence[Sequence[bytes]], stop: Stop) -> float:
        confirmed, refused, progress = 0, 0, asyncio.Event()

        def note(status: Any) -> None:
            nonlocal confirmed, refused
            confirmed += 1
            refused += not status.is_confirmed
            progress.set()

        async def until(least: int) -> None:
            while confirmed < least:
                progress.clear()
                await progress.wait()

        names, turn, fit = topic.streams, 0, FRAME // len(lists[0][0])
        async with producer_of(topic.addresses) as producer:
            for name in names:  # else the first list for each stream waits for its connection; no public call does it
                await producer._get_or_create_publisher(name)
            stop.start()
            while stop.take(len(lists[0])):
                values = lists[turn % len(lists)]
                for at in range(0, len(values), fit):
                    some = values[at : at + fit]
                    await producer.send_batch(names[turn % len(names)], some, on_publish_confirm=note)
                turn += 1
                await until(stop.sent - WINDOW)
            await until(stop.sent)
            seconds = stop.elapsed()
        if refused:
            raise RuntimeError(f"RabbitMQ refused {refused} records")
        return seconds

    async def consume(self, topic: Topic, stop: Stop) -> tuple[float, bytes]:
        ended: asyncio.Future[tuple[float, bytes]] = asyncio.get_running_loop().create_future()

        def take(message: bytes, context: Any) -> None:
            stop.sent += 1
            if not ((stop.sent % 100 and stop.sent < stop.limit) or stop.more() or ended.done()):
                ended.set_result((stop.elapsed(), message))

        async with reading(topic.addresses[0]) as consumer:
            stop.start()
            for name in topic.streams:
                await consumer.subscribe(name, take)
            return await ended

    @asynccontextmanager
    async def sender(self, topic: Topic) -> AsyncIterator[Send]:
        """Fails when the connection is lost: by itself it would rest for seconds."""
        from rstream.recovery import BackOffRecoveryStrategy

        lost = asyncio.Event()
        settings = {
            "default_batch_publishing_delay": 0,
            "recovery_strategy": BackOffRecoveryStrategy(enable=False),
            "on_close_handler": lambda information: lost.set(),
        }
        async with producer_of(topic.addresses, **settings) as producer:

            async def publish(value: bytes, done: Done) -> None:
                def confirmed(status: Any) -> None:
                    done(None if status.is_confirmed else RuntimeError("RabbitMQ refused a record"))

                try:
                    await producer.send_batch(topic.streams[0], [value], on_publish_confirm=confirmed)
                except Exception as error:
                    done(error)

            tasks = set[asyncio.Task[None]]()

            def send(value: bytes, done: Done) -> None:
                if lost.is_set():
                    raise ConnectionError("RabbitMQ has closed the connection")
                task = asyncio.create_task(publish(value, done))
                tasks.add(task)
                task.add_done_callback(tasks.discard)

            yield send

    @asynccontextmanager
    async def writer(self, topic: Topic, partition: int) -> AsyncIterator[Write]:
        async with producer_of(topic.addresses) as producer:

            async def write(values: Sequence[bytes]) -> None:
                ended: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
                left = len(values)

                def note(status: Any) -> None:
                    nonlocal left
                    left -= 1
                    if not ((left and status.is_confirmed) or ended.done()):
                        ended.set_result(status.is_confirmed)

                await producer.send_batch(topic.streams[partition], values, on_publish_confirm=note)
                if not await ended:
                    raise RuntimeError("RabbitMQ refused a record")

            yield write

    @asynccontextmanager
    async def receiver(self, topic: Topic, got: Callable[[bytes], None]) -> AsyncIterator[None]:
        async with reading(topic.addresses[0]) as consumer:
            await consumer.subscribe(topic.streams[0], lambda message, context: got(message))
            yield


@asynccontextmanager
async def reading(address: str) -> AsyncIterator[Any]:
    """A consumer that is closed at the end, however much is still on its way."""
    from rstream import Consumer

    consumer = Consumer(**login(address))
    await consumer.start()
    try:
        yield consumer
    finally:
        await consumer.close()


def node_name(port: int) -> str:
    """What the server is called whose clients come to a port."""
    return f"bench{port}@localhost"


def configuration(port: int, clients: Sequence[int]) -> str:
    """Of the server whose clients come to `port`, one of `clients`."""
    lines = [
        "listeners.tcp = none",
        f"stream.listeners.tcp.1 = 127.0.0.1:{port}",
        "stream.advertised_host = 127.0.0.1",
        f"stream.advertised_port = {port}",
        "cluster_formation.peer_discovery_backend = classic_config",
        *(f"cluster_formation.classic_config.nodes.{at} = {node_name(each)}" for at, each in enumerate(clients, 1)),
    ]
    return "\n".join(lines) + "\n"


class RabbitmqStreams(System):
    """Servers with their stream plugin, and Erlang's own name service beside them."""

    name = "rabbitmq-streams"
    clients = (RstreamClient(),)
    settings: Mapping[str, str] = {"os": "default; there is no other"}
    settle_seconds = 5  # killed before, a server that is alone never finds a leader for the stream again

    @classmethod
    def check(cls) -> str:
        need_clients()
        return cls._home().name.rpartition("-")[2]

    @staticmethod
    def _root() -> Path:
        return debian_root("rabbitmq-server", "/usr/sbin/rabbitmq-server")

    @classmethod
    def _home(cls) -> Path:
        return next((cls._root() / HOME).glob("rabbitmq_server-*"))

    async def prepare(self) -> None:
        names, *ports = free_ports(1 + 2 * self.nodes)
        clients, distribution = ports[: self.nodes], ports[self.nodes :]
        self.addresses = tuple(f"127.0.0.1:{port}" for port in clients)
        self._environments: list[dict[str, str]] = []
        cookie = self.directory / ".erlang.cookie"  # else each makes one, and they do not trust each other
        cookie.write_text("bench")
        cookie.chmod(0o400)
        (self.directory / "plugins").write_text("[rabbitmq_stream].\n")
        erlang = self._root() / "usr/lib/erlang"
        program = self.directory / "bin" / "erl"
        program.parent.mkdir()
        program.write_text(ERL.format(root=erlang, programs=next(erlang.glob("erts-*/bin"))))
        program.chmod(0o755)
        shared = debian_environment(self._root())
        shared |= {
            "PATH": f"{program.parent}:{shared['PATH']}",
            "ERL_EPMD_PORT": str(names),
            "ERL_EPMD_ADDRESS": "127.0.0.1",
            "HOME": str(self.directory),
            "RABBITMQ_ALLOW_INPUT": "1",  # the script becomes the server
            "RABBITMQ_SERVER_START_ARGS": "-noinput",
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self.directory / "plugins"),
        }
        for node, port in enumerate(clients):
            own = self.directory / str(node)
            own.mkdir()
            (own / "rabbitmq.conf").write_text(configuration(port, clients))
            self._environments.append(
                shared
                | {
                    "RABBITMQ_NODENAME": node_name(port),
                    "RABBITMQ_DIST_PORT": str(distribution[node]),
                    "RABBITMQ_CONFIG_FILE": str(own / "rabbitmq.conf"),
                    "RABBITMQ_MNESIA_BASE": str(own / "data"),
                    "RABBITMQ_LOG_BASE": str(own / "logs"),
                    "RABBITMQ_PID_FILE": str(own / "pid"),
                }
            )

    async def launch(self, node: int) -> Child:
        start = functools.partial(Child.start, environment=self._environments[node], silent=True)
        if NAMES not in self._children:
            names = str(self._root() / "usr/lib/erlang/bin/epmd")
            self._children[NAMES] = await start(names, log=self.directory / "names.log")
        return await start(str(self._home() / "sbin/rabbitmq-server"), log=self.directory / f"{node}.log")

    async def create(self, name: str, partitions: int, durability: str) -> None:
        """Streams have a replica on every server, and as many leaders on each."""
        settings = {"initial-cluster-size": str(self.nodes), "queue-leader-locator": "balanced"}
        async with producer_of(self.addresses) as producer:
            for each in Topic(name, partitions, self.addresses).streams:
                await producer.create_stream(each, arguments=settings, exists_ok=True)

    async def leader(self, topic: Topic) -> int:
        async with producer_of(self.addresses) as producer:
            leader, _ = await (await producer.default_client).query_leader_and_replicas(topic.streams[0])
        return self.addresses.index(f"{leader.host}:{leader.port}")

    async def delete(self, topic: Topic) -> None:
        async with producer_of(self.addresses) as producer:
            for each in topic.streams:
                await producer.delete_stream(each)

    async def count(self, topic: Topic) -> int:
        return sum(await asyncio.gather(*(self._end(name) for name in topic.streams)))

    async def _end(self, stream: str) -> int:
        """One more than the last offset. The client hands over a whole chunk before others have their turn."""
        from rstream import ConsumerOffsetSpecification, OffsetType

        end, there = 0, asyncio.Event()

        def take(message: bytes, context: Any) -> None:
            nonlocal end
            end = context.offset + 1
            there.set()

        async with reading(self.addresses[0]) as consumer:
            last = ConsumerOffsetSpecification(OffsetType.LAST, None)
            await consumer.subscribe(stream, take, offset_specification=last)
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(there.wait(), EMPTY_SECONDS)
        return end
