"""A loopback TCP proxy that delays both directions, to put distance between brokers without privileges."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress

_HOST = "127.0.0.1"
_CHUNK_BYTES = 1 << 20
_LIMITED_CHUNK_BYTES = 1 << 15


class Bottleneck:
    """One direction of a link, with one queue for all its connections. `carried` counts their bytes."""

    def __init__(self) -> None:
        self.bytes_per_second = math.inf
        self.carried = 0
        self._free_at = 0.0

    @property
    def chunk_bytes(self) -> int:
        return _CHUNK_BYTES if self.bytes_per_second == math.inf else _LIMITED_CHUNK_BYTES

    def enqueue(self, size: int) -> float:
        """Return when `size` more bytes will have passed."""
        self.carried += size
        self._free_at = max(self._free_at, time.perf_counter()) + size / self.bytes_per_second
        return self._free_at


@asynccontextmanager
async def delay_proxy(
    port: int, target_port: int, seconds: float, inbound: Bottleneck | None = None, outbound: Bottleneck | None = None
) -> AsyncIterator[None]:
    """Forward connections. Each byte takes `seconds` longer. Requests pass `inbound`, and responses `outbound`."""
    connections = []

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):  # the target may be down
            target_reader, target_writer = await asyncio.open_connection(_HOST, target_port)
            with closing(target_writer):
                async with asyncio.TaskGroup() as tasks:
                    for source, destination, link in (
                        (reader, target_writer, inbound),
                        (target_reader, writer, outbound),
                    ):
                        chunks: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()
                        tasks.create_task(_receive(source, chunks, seconds, link or Bottleneck()))
                        tasks.create_task(_deliver(chunks, destination))

    server = await asyncio.start_server(
        lambda *streams: connections.append(asyncio.create_task(forward(*streams))), _HOST, port
    )
    try:
        yield
    finally:
        server.close()
        for task in connections:
            task.cancel()
        await asyncio.gather(*connections, return_exceptions=True)


async def _receive(
    reader: asyncio.StreamReader, chunks: asyncio.Queue[tuple[float, bytes]], seconds: float, link: Bottleneck
) -> None:
    with suppress(OSError):
        while data := await reader.read(link.chunk_bytes):
            chunks.put_nowait((link.enqueue(len(data)) + seconds, data))
    chunks.put_nowait((time.perf_counter() + seconds, b""))


async def _deliver(chunks: asyncio.Queue[tuple[float, bytes]], writer: asyncio.StreamWriter) -> None:
    with closing(writer):
        while True:
            due, data = await chunks.get()
            if (remaining := due - time.perf_counter()) > 0:
                await asyncio.sleep(remaining)
            if not data or writer.is_closing():
                return
            writer.write(data)
