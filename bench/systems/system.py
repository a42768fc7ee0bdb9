"""The interface that other systems implement for the workloads: brokers, topics and client libraries.

`bench/workloads/beside.py` uses only this interface. A partition is a system's unit of ordering that clients can write
to independently: a partition in Kafka, and a stream in NATS, RabbitMQ and Redis.
"""

from __future__ import annotations

import asyncio
import socket
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any, ClassVar, NamedTuple

from bench.options import Options, Stop
from bench.process import Child, cpu_seconds, memory_mib
from bench.runner import Unavailable

START_SECONDS = 300.0
PAUSE = 0.01

Done = Callable[[BaseException | None], None]
"""Told when a record is acknowledged (None) or will not be. Any thread may call it."""
Send = Callable[[bytes, Done], None]
Write = Callable[[Sequence[bytes]], Awaitable[object]]
"""Ends when all values of a list are acknowledged, raises when one will not be."""


_tasks: set[asyncio.Task[None]] = set()


def acknowledge(answer: Awaitable[object], done: Done) -> None:
    """Tell `done` how an asyncio client's answer to one record ends."""

    async def wait() -> None:
        try:
            await answer
        except Exception as error:
            done(error)
        else:
            done(None)

    task = asyncio.ensure_future(wait())
    _tasks.add(task)  # the loop itself holds tasks only weakly
    task.add_done_callback(_tasks.discard)


@asynccontextmanager
async def background(work: Coroutine[Any, Any, None]) -> AsyncIterator[None]:
    """Runs `work` until the end; raises what it ended with before."""
    task = asyncio.create_task(work)
    try:
        yield
        if task.done():
            task.result()
    finally:
        while not task.done():  # some clients take a cancellation for a broken connection, and try again
            task.cancel()
            await asyncio.wait((task,), timeout=1)


class Topic(NamedTuple):
    """A topic that was made. `addresses` are those of the brokers, host:port."""

    name: str
    partitions: int
    addresses: tuple[str, ...]

    @property
    def streams(self) -> list[str]:
        """Names of the partitions, where a system has none and each is a stream."""
        return [f"{self.name}-{at}" for at in range(self.partitions)]


class Client(ABC):
    """A client library, used the fastest way that its documentation names. Each call makes and ends its own
    connections; no clock runs meanwhile."""

    name: ClassVar[str]
    package: ClassVar[str]
    """As pip calls it."""
    writes: ClassVar[Sequence[str]]
    """Its calls for many records."""
    reads: ClassVar[str]
    """The call that takes many."""

    @abstractmethod
    async def produce(self, api: str, topic: Topic, lists: Sequence[Sequence[bytes]], stop: Stop) -> float:
        """Start `stop`, send lists of values while it lets them pass. Returns the seconds until all are acknowledged;
        raises when one is not."""

    @abstractmethod
    async def consume(self, topic: Topic, stop: Stop) -> tuple[float, bytes]:
        """Start `stop` when the consumer is ready, read from the beginning while there is more. Returns the seconds
        that it took, and the last value."""

    @abstractmethod
    def sender(self, topic: Topic) -> AbstractAsyncContextManager[Send]:
        """One connection that sends records to partition 0, each at once, any number under way."""

    @abstractmethod
    def writer(self, topic: Topic, partition: int) -> AbstractAsyncContextManager[Write]:
        """A client of its own, one of many in this process, that writes a list at a time to a partition."""

    @abstractmethod
    def receiver(self, topic: Topic, got: Callable[[bytes], None]) -> AbstractAsyncContextManager[None]:
        """Calls `got` with every value that comes into partition 0 from now on. Any thread may call it."""


class System(ABC):
    """Brokers with data in a folder of their own."""

    name: ClassVar[str]
    clients: ClassVar[Sequence[Client]]
    settings: ClassVar[Mapping[str, str]]
    """Durability -> what has to be set for it; the first is the system's own default."""
    cold_runs: ClassVar[int] = 1
    """Runs of a kind of work until new brokers are as fast at it as they get."""
    settle_seconds: ClassVar[float] = 0.0
    """So long it needs after a topic is made until it can find it again after a crash."""
    no_cluster: ClassVar[str] = ""
    """Why it is not measured with several nodes; empty = it is."""
    apart: ClassVar[bool] = False
    """Every durability needs brokers of its own."""

    def __init__(self, directory: Path, options: Options, durability: str) -> None:
        self.directory = directory
        self.options = options
        self.nodes = options.nodes
        self.durability = durability
        self.addresses: tuple[str, ...] = ()
        self._children: dict[int, Child] = {}
        self._topics = 0
        self._warm: set[str] = set()

    @classmethod
    @abstractmethod
    def check(cls) -> str:
        """Fetch what is missing. Returns the server's version; raises `Unavailable` with the reason why not."""

    @abstractmethod
    async def prepare(self) -> None:
        """Write configurations, format storage: what is done once, before a first start. Sets `addresses`."""

    @abstractmethod
    async def launch(self, node: int) -> Child:
        """Execute one broker, 0 to `nodes` - 1; do not wait for it."""

    @abstractmethod
    async def create(self, name: str, partitions: int, durability: str) -> None:
        """Make a topic with as many replicas as there are nodes. Fails while the brokers are not ready."""

    @abstractmethod
    async def delete(self, topic: Topic) -> None:
        """Remove a topic and its files."""

    @abstractmethod
    async def count(self, topic: Topic) -> int:
        """Records in all its partitions, by the brokers' word."""

    @abstractmethod
    async def leader(self, topic: Topic) -> int:
        """The broker that leads partition 0; the only one where there is one."""

    # -- what is the same for all ------------------------------------------------------------------------------

    def warm_up(self, work: str) -> int:
        """Runs of a case that are not counted. The first case of each kind of `work` warms the brokers up for all."""
        runs = 1 if work in self._warm else self.cold_runs
        self._warm.add(work)
        return runs

    async def start(self) -> None:
        """Execute all brokers and wait until they listen."""
        for node in range(self.nodes):
            self._children[node] = await self.launch(node)
        await asyncio.gather(*(self.listening(node) for node in range(self.nodes)))

    async def listening(self, node: int) -> None:
        """Wait until a broker accepts connections. Raises `RuntimeError` with its last words."""
        host, _, port = self.addresses[node].rpartition(":")
        deadline = time.perf_counter() + START_SECONDS
        while True:
            with socket.socket() as probe:
                if not probe.connect_ex((host, int(port))):
                    return
            if self._children[node].ended or time.perf_counter() > deadline:
                raise RuntimeError(f"{self.name} does not listen on {host}:{port}: {self._children[node].log_tail()}")
            await asyncio.sleep(PAUSE)

    async def make_topic(self, partitions: int, durability: str = "") -> Topic:
        """A new topic, as soon as the brokers make one. Raises what kept them from it for too long."""
        self._topics += 1
        name = f"bench-{self._topics}"
        deadline = time.perf_counter() + START_SECONDS
        while True:
            try:
                await self.create(name, partitions, durability or self.durability)
            except Exception:
                if time.perf_counter() > deadline or any(child.ended for child in self._children.values()):
                    raise
                await asyncio.sleep(PAUSE)
            else:
                return Topic(name, partitions, self.addresses)

    @asynccontextmanager
    async def topic(self, partitions: int, durability: str = "") -> AsyncIterator[Topic]:
        """A topic that is removed at the end: a run leaves nothing to the next."""
        topic = await self.make_topic(partitions, durability)
        yield topic
        await self.delete(topic)

    async def check_count(self, topic: Topic, acknowledged: int) -> None:
        """Raise `RuntimeError` when the brokers have another number of records."""
        found = await self.count(topic)
        if found != acknowledged:
            raise RuntimeError(f"{self.name} acknowledged {acknowledged} records, {topic.name} holds {found}")

    @property
    def pids(self) -> list[int]:
        """Of all brokers."""
        return [child.pid for child in self._children.values()]

    def cpu_seconds(self) -> float:
        """CPU time of all brokers so far."""
        return sum(map(cpu_seconds, self.pids))

    def memory_mib(self) -> float:
        """Resident memory of the largest broker."""
        return max(map(memory_mib, self.pids))

    def peak_memory_mib(self) -> float:
        """The most that one ever had."""
        return max(memory_mib(pid, "VmHWM") for pid in self.pids)

    async def crash(self, node: int) -> None:
        """Kill a broker. One that is alone is executed again; nobody waits for it."""
        await self._children.pop(node).kill()
        if self.nodes == 1:
            self._children[node] = await self.launch(node)

    async def stop(self) -> None:
        """End all that runs. The data goes away with them: nobody has to write it down in order."""
        children, self._children = self._children, {}
        await asyncio.gather(*(child.kill() for child in children.values()))


@asynccontextmanager
async def prepared(kind: type[System], options: Options, durability: str = "") -> AsyncIterator[System]:
    """A system that nobody has started, on an empty folder that is removed at the end. Raises `Unavailable`."""
    if options.nodes > 1 and kind.no_cluster:
        raise Unavailable(kind.no_cluster)
    kind.check()
    with tempfile.TemporaryDirectory(
        prefix=f"{kind.name}-", dir=options.directory, ignore_cleanup_errors=True
    ) as directory:
        system = kind(Path(directory), options, durability or next(iter(kind.settings)))
        try:
            await system.prepare()
            yield system
        finally:
            await system.stop()


@asynccontextmanager
async def running(kind: type[System], options: Options, durability: str = "") -> AsyncIterator[System]:
    """A new system that listens."""
    async with prepared(kind, options, durability) as system:
        await system.start()
        yield system


async def pooled(kind: type[System], options: Options, durability: str) -> System:
    """Return brokers from `options.kept` that offer this durability. Raises `Unavailable`."""
    assert options.kept is not None
    own = durability if kind.apart else ""
    return await options.kept.get((kind.name, options.nodes, own), lambda: running(kind, options, own))
