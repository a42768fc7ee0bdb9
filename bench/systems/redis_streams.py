"""Redis Streams. A partition is a stream with its own key, and a record is an entry with one field.

By default, Redis acknowledges an entry once it is in memory, and saves periodic snapshots. With `appendfsync always`,
it syncs each entry before the acknowledgement.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from bench.options import Stop
from bench.process import Child
from bench.systems.programs import debian_environment, debian_root, need_clients, run
from bench.systems.system import Client, Done, Send, System, Topic, Write, acknowledge, background
from deploy.cluster_help import free_ports

FIELD = b"v"
READ = 1000
"""Entries that a reader asks for, of each stream."""


class RedisClient(Client):
    """redis-py with hiredis. A pipeline sends many commands at once and waits for all answers."""

    name = "redis-py"
    package = "redis"
    writes = ("xadd, pipeline",)
    reads = "xread"

    async def produce(self, api: str, topic: Topic, lists: Sequence[Sequence[bytes]], stop: Stop) -> float:
        keys, turn = topic.streams, 0
        with connection(topic.addresses[0]) as redis:
            redis.ping()
            stop.start()
            while stop.take(len(lists[0])):
                pipeline = redis.pipeline(transaction=False)
                for value in lists[turn % len(lists)]:
                    pipeline.xadd(keys[turn % len(keys)], {FIELD: value})
                pipeline.execute()
                turn += 1
            return stop.elapsed()

    async def consume(self, topic: Topic, stop: Stop) -> tuple[float, bytes]:
        after: dict[Any, Any] = {key.encode(): b"0" for key in topic.streams}
        with connection(topic.addresses[0]) as redis:
            redis.ping()
            stop.start()
            while stop.more():
                for key, entries in redis.xread(after, count=READ):
                    after[key], last = entries[-1]
                    stop.sent += len(entries)
            return stop.elapsed(), last[FIELD]

    @asynccontextmanager
    async def sender(self, topic: Topic) -> AsyncIterator[Send]:
        """Every command under way has a connection; further ones wait for one. A command that fails is not repeated:
        redis-py rests before it does that."""
        from redis.asyncio import BlockingConnectionPool, Redis
        from redis.asyncio.retry import Retry
        from redis.backoff import NoBackoff

        address = f"redis://{topic.addresses[0]}"
        pool = BlockingConnectionPool.from_url(address, timeout=None, retry=Retry(NoBackoff(), 0))
        async with Redis.from_pool(pool) as redis:
            await redis.ping()

            def send(value: bytes, done: Done) -> None:
                acknowledge(redis.xadd(topic.streams[0], {FIELD: value}), done)

            yield send

    @asynccontextmanager
    async def writer(self, topic: Topic, partition: int) -> AsyncIterator[Write]:
        from redis.asyncio import Redis

        key = topic.streams[partition]
        async with Redis.from_url(f"redis://{topic.addresses[0]}") as redis:

            async def write(values: Sequence[bytes]) -> None:
                pipeline = redis.pipeline(transaction=False)
                for value in values:
                    pipeline.xadd(key, {FIELD: value})
                await pipeline.execute()

            yield write

    @asynccontextmanager
    async def receiver(self, topic: Topic, got: Callable[[bytes], None]) -> AsyncIterator[None]:
        from redis.asyncio import Redis

        async def read() -> None:
            after = b"0"
            while True:
                for _, entries in await redis.xread({topic.streams[0]: after}, count=READ, block=1000):
                    after = entries[-1][0]
                    for _, entry in entries:
                        got(entry[FIELD])

        async with Redis.from_url(f"redis://{topic.addresses[0]}") as redis, background(read()):
            yield


def connection(address: str) -> Any:
    """A blocking client."""
    from redis import Redis

    return Redis.from_url(f"redis://{address}")


class RedisStreams(System):
    """One server."""

    name = "redis"
    clients = (RedisClient(),)
    settings: Mapping[str, str] = {"memory": "default", "fsync": "appendonly yes, appendfsync always"}
    apart = True
    no_cluster = "no majority acknowledges writes: replication is asynchronous, and WAIT only counts replicas"

    @classmethod
    def check(cls) -> str:
        need_clients()
        root = cls._root()
        said = run([str(root / "usr/bin/redis-server"), "--version"], Path("/"), debian_environment(root))
        return said.split("v=")[1].split()[0]

    @staticmethod
    def _root() -> Path:
        return debian_root("redis-server", "/usr/bin/redis-server")

    async def prepare(self) -> None:
        self.addresses = tuple(f"127.0.0.1:{port}" for port in free_ports(1))

    async def launch(self, node: int) -> Child:
        root, port = self._root(), self.addresses[node].rpartition(":")[2]
        durable = ("--appendonly", "yes", "--appendfsync", "always") if self.durability == "fsync" else ()
        where = ("--bind", "127.0.0.1", "--port", port, "--dir", str(self.directory))
        program, log = str(root / "usr/bin/redis-server"), self.directory / "log"
        return await Child.start(program, *where, *durable, log=log, environment=debian_environment(root), silent=True)

    async def create(self, name: str, partitions: int, durability: str) -> None:
        """A stream comes with its first entry."""
        with connection(self.addresses[0]) as redis:
            redis.ping()

    async def delete(self, topic: Topic) -> None:
        with connection(self.addresses[0]) as redis:
            redis.delete(*topic.streams)

    async def leader(self, topic: Topic) -> int:
        return 0

    async def count(self, topic: Topic) -> int:
        with connection(self.addresses[0]) as redis:
            return sum(map(redis.xlen, topic.streams))
