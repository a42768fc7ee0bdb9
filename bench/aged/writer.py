"""Sends single native requests as the superuser, so that thousands of producers and groups need no client each."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Sequence
from typing import Any, TypeVar

import msgspec

from bench.aged.cluster import BROKERS, HOST, PATIENCE_SECONDS, AgedCluster
from flyq.client.api import Client
from flyq.model.errors import FlyqError, OutcomeUnknown, RequestTimedOut, error_from_code
from flyq.model.messages import core as m
from flyq.net.client import ClientConnection
from flyq.protocol import apis

T = TypeVar("T")
_API_OF = {api.request: api for api in apis.APIS.values()}


def structs_in(value: object) -> Iterator[Any]:
    """Yield a message and all that are nested in it."""
    if isinstance(value, msgspec.Struct):
        yield value
        value = msgspec.structs.astuple(value)
    if isinstance(value, list | tuple):
        for item in value:
            if isinstance(item, msgspec.Struct | list | tuple):
                yield from structs_in(item)


async def send(connection: ClientConnection, request: m.Message, payload: Sequence[bytes] = ()) -> Any:
    """Return the response. Raises the first error in it, even that of a single partition."""
    async with asyncio.timeout(PATIENCE_SECONDS):
        response, _ = await connection.start_call(_API_OF[type(request)], request, payload)
    for result in structs_in(response):
        if getattr(result, "error", 0):
            raise error_from_code(result.error, result.message, result.details)
    return response


async def open_connection(cluster: AgedCluster, broker: int, token: str) -> ClientConnection:
    port = cluster.ports[broker].client
    return await ClientConnection.open(HOST, port, client_id="bench", ssl=cluster.tls, token=token, timeout=60)


async def for_each(items: Iterable[T], work: Callable[[T], Awaitable[object]], at_once: int) -> None:
    remaining = iter(items)

    async def take_turns() -> None:
        for item in remaining:
            await work(item)

    async with asyncio.TaskGroup() as tasks:
        for _ in range(at_once):
            tasks.create_task(take_turns())


class Writer:
    """Retries each request, because writing a history overloads a small machine."""

    def __init__(self, cluster: AgedCluster, client: Client, token: str) -> None:
        self.admin = client.admin
        self.topics: dict[str, m.TopicInfo] = {}
        """As of the last `look_up`."""
        self._cluster, self._token = cluster, token
        self._connections: dict[int, ClientConnection] = {}
        self._connecting = asyncio.Lock()

    async def look_up(self, topics: list[str]) -> None:
        response = await self.call(m.MetadataRequest(topics))
        self.topics |= {topic.name: topic for topic in response.topics}

    async def call(self, request: m.Message) -> Any:
        """Send a request that any broker serves."""
        return await self._retry(lambda: self._send(BROKERS[0], request))

    async def produce(self, topic: str, partition: int, batches: bytes, transaction: bytes | None = None) -> None:
        target = m.ProducePartition(self.topics[topic].topic_id, partition, len(batches))
        request = m.ProduceRequest([target], transactional_id=transaction, add_partitions=transaction is not None)

        async def attempt() -> None:
            try:
                await self._send(self.topics[topic].partitions[partition].leader or BROKERS[0], request, [batches])
            except FlyqError:
                await self.look_up([topic])
                raise

        await self._retry(attempt)

    async def _retry(self, attempt: Callable[[], Awaitable[T]]) -> T:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while True:
            try:
                return await attempt()
            except FlyqError as error:
                may_retry = error.retriable or isinstance(error, OutcomeUnknown | RequestTimedOut)
                if not may_retry or time.monotonic() > deadline:
                    raise
            await asyncio.sleep(0.25)

    async def _send(self, broker: int, request: m.Message, payload: Sequence[bytes] = ()) -> Any:
        async with self._connecting:
            if broker not in self._connections or self._connections[broker].is_closed:
                self._connections[broker] = await open_connection(self._cluster, broker, self._token)
        return await send(self._connections[broker], request, payload)

    def close(self) -> None:
        for connection in self._connections.values():
            connection.abort()


@contextlib.asynccontextmanager
async def open_writer(cluster: AgedCluster, token: str) -> AsyncIterator[Writer]:
    async with cluster.connect() as client:
        with contextlib.closing(Writer(cluster, client, token)) as writer:
            yield writer
