"""The interface to other systems: starting brokers, managing topics, and the clients for latency runs."""

from __future__ import annotations

import asyncio
import socket
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import ClassVar, NamedTuple

from bench.options import Options
from bench.process import Child

START_TIMEOUT_SECONDS = 300.0
RETRY_SECONDS = 0.01

DeliveryCallback = Callable[[BaseException | None], None]
"""Called from any thread, with None when a record is acknowledged, or else with the error."""
Send = Callable[[bytes, DeliveryCallback], None]

_tasks: set[asyncio.Task[None]] = set()


def report_delivery(acknowledgement: Awaitable[object], on_delivery: DeliveryCallback) -> None:
    """Call `on_delivery` when an asyncio client's send completes."""

    async def wait() -> None:
        try:
            await acknowledgement
        except Exception as error:
            on_delivery(error)
        else:
            on_delivery(None)

    task = asyncio.ensure_future(wait())
    _tasks.add(task)  # the event loop keeps only weak references to tasks
    task.add_done_callback(_tasks.discard)


class Topic(NamedTuple):
    """A topic, and the host:port addresses of its brokers."""

    name: str
    partitions: int
    addresses: tuple[str, ...]


class System(ABC):
    """A cluster of brokers, numbered from 0, with its data in one directory."""

    name: ClassVar[str]

    def __init__(self, directory: Path, nodes: int) -> None:
        self.directory = directory
        self.nodes = nodes
        self.addresses: tuple[str, ...] = ()
        self._children: list[Child] = []
        self._topic_count = 0

    @classmethod
    @abstractmethod
    def install(cls) -> dict[str, str]:
        """Download anything that is missing, and return the server's and clients' versions. Raises `Unavailable`."""

    @abstractmethod
    async def prepare(self) -> None:
        """Write the configuration, format the storage and set `addresses`."""

    @abstractmethod
    async def launch(self, node: int) -> Child:
        """Start one broker's process without waiting until it is ready."""

    @abstractmethod
    async def create_topic(self, topic: Topic, durability: str) -> None:
        """Create a topic with a replica on every node. Fails while the brokers are not ready."""

    @abstractmethod
    async def delete_topic(self, topic: Topic) -> None:
        """Delete a topic and its files."""

    @abstractmethod
    async def count_records(self, topic: Topic) -> int:
        """Return the number of records in all partitions, as reported by the brokers."""

    @abstractmethod
    def sender(self, topic: Topic) -> AbstractAsyncContextManager[Send]:
        """Open a producer that sends each record to partition 0 at once, with any number in flight."""

    @abstractmethod
    def receiver(self, topic: Topic, on_record: Callable[[bytes], None]) -> AbstractAsyncContextManager[None]:
        """Open a consumer that calls `on_record`, from any thread, with every value in partition 0."""

    @property
    def pids(self) -> list[int]:
        return [child.pid for child in self._children]

    async def start(self) -> None:
        """Start all brokers and wait until they accept connections."""
        for node in range(self.nodes):
            self._children.append(await self.launch(node))
        await asyncio.gather(*map(self._wait_until_listening, self._children, self.addresses))

    async def _wait_until_listening(self, child: Child, address: str) -> None:
        host, _, port = address.rpartition(":")
        deadline = time.perf_counter() + START_TIMEOUT_SECONDS
        while True:
            with socket.socket() as probe:
                if not probe.connect_ex((host, int(port))):
                    return
            if child.exited or time.perf_counter() > deadline:
                raise RuntimeError(f"{self.name} is not listening on {address}: {child.log_tail()}")
            await asyncio.sleep(RETRY_SECONDS)

    async def make_topic(self, partitions: int, durability: str = "os") -> Topic:
        """Create a topic with a new name, retrying until the brokers are ready."""
        self._topic_count += 1
        topic = Topic(f"bench-{self._topic_count}", partitions, self.addresses)
        deadline = time.perf_counter() + START_TIMEOUT_SECONDS
        while True:
            try:
                await self.create_topic(topic, durability)
            except Exception:
                if time.perf_counter() > deadline or any(child.exited for child in self._children):
                    raise
                await asyncio.sleep(RETRY_SECONDS)
            else:
                return topic

    @asynccontextmanager
    async def temporary_topic(self, partitions: int, durability: str) -> AsyncIterator[Topic]:
        topic = await self.make_topic(partitions, durability)
        yield topic
        await self.delete_topic(topic)

    async def produce_first_record(self) -> None:
        """Create a topic and wait until one record is acknowledged."""
        loop = asyncio.get_running_loop()
        delivered: asyncio.Future[None] = loop.create_future()

        def on_delivery(error: BaseException | None) -> None:
            loop.call_soon_threadsafe(delivered.set_exception if error else delivered.set_result, error)

        async with self.sender(await self.make_topic(1)) as send:
            send(b"hello", on_delivery)
            await delivered

    async def stop(self) -> None:
        """Kill the brokers. Their data is discarded, so they need no clean shutdown."""
        children, self._children = self._children, []
        await asyncio.gather(*(child.kill() for child in children))


@asynccontextmanager
async def prepared(system_type: type[System], options: Options) -> AsyncIterator[System]:
    """Configure a cluster in a temporary directory without starting it. Raises `Unavailable`."""
    system_type.install()
    with tempfile.TemporaryDirectory(
        prefix=f"{system_type.name}-", dir=options.directory, ignore_cleanup_errors=True
    ) as directory:
        system = system_type(Path(directory), options.nodes)
        try:
            await system.prepare()
            yield system
        finally:
            await system.stop()


@asynccontextmanager
async def running(system_type: type[System], options: Options) -> AsyncIterator[System]:
    """Start a cluster in a temporary directory. Raises `Unavailable`."""
    async with prepared(system_type, options) as system:
        await system.start()
        yield system
