"""Keeps the requests that carry records from timing out because of a quota or a slow link."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from math import inf

from flyq.client.cluster.connection import Connection, is_receiving
from flyq.client.cluster.throttling import throttled_until, wait_for_quota
from flyq.client.producer.request_size import RequestSize
from flyq.host.filesystem import Buffer
from flyq.model.errors import BrokerBusy
from flyq.model.limits import MIB
from flyq.model.messages.core import Message, PartitionResult
from flyq.protocol.apis import Api
from flyq.records.header import iter_headers

_MAX_WINDOW_BYTES = 64 * MIB
_MAX_UPLOAD_SECONDS = 30.0
"""Whatever the request timeout, a connection closes if its heartbeat waits about this long behind an upload."""


class TransferProgress:
    """Notes when any transfer last advanced. They share a link and a quota, so each may wait behind the others."""

    def __init__(self) -> None:
        self._advanced_at = -inf
        self._connections: dict[int, Connection] = {}

    def advanced_at(self) -> float:
        """Return an event loop time, which is in the future while a quota delays the next request."""
        for connection in self._connections.values():
            if is_receiving(connection):
                self._advanced_at = max(self._advanced_at, connection.last_received)
        return self._advanced_at

    async def call(
        self, connection: Connection, api: Api, request: Message, payload: Sequence[Buffer]
    ) -> tuple[Message, memoryview]:
        """Send a request once its quota allows. An error is no progress, unless the quota caused it."""
        self._connections[connection.hello.broker_id] = connection
        await wait_for_quota(connection, api, inf)
        try:
            result, data = await connection.start_call(api, request, payload)
        except BrokerBusy:
            self._advanced_at = max(self._advanced_at, throttled_until(connection, api))
            raise
        if isinstance(result, PartitionResult) and not result.error:
            self._advanced_at = max(self._advanced_at, connection.last_received, throttled_until(connection, api))
        return result, data


class UploadWindow:
    """Limits the bytes in flight to what arrives well within `timeout` seconds: only a response shows progress."""

    def __init__(self, timeout: float) -> None:
        self._size = RequestSize(_MAX_WINDOW_BYTES, min(timeout, _MAX_UPLOAD_SECONDS))
        self._in_flight = 0
        self._turn = asyncio.Lock()
        self._released = asyncio.Event()

    @asynccontextmanager
    async def reserve(self, batches: memoryview) -> AsyncIterator[int]:
        """Wait for room, and yield how many bytes of `batches` to send. That is at least one batch."""
        async with self._turn:
            while (size := self._leading_bytes(batches)) + self._in_flight > self._size.limit and self._in_flight:
                self._released.clear()
                await self._released.wait()
        self._in_flight += size
        clock = asyncio.get_running_loop().time
        queued, started = self._in_flight, clock()
        try:
            yield size
        finally:
            self._in_flight -= size
            self._released.set()
        if 2 * queued > self._size.limit:
            self._size.completed(queued, clock() - started)
        else:  # too small to show that a larger window would work, so it can only reduce the limit
            self._size.failed(queued, clock() - started)

    def _leading_bytes(self, batches: memoryview) -> int:
        if len(batches) > self._size.limit:
            for position, header in iter_headers(batches):
                if position and position + header.size > self._size.limit:
                    return position
        return len(batches)
