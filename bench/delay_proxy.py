"""A loopback TCP proxy that delays both directions, to put distance between brokers without privileges."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress

_HOST = "127.0.0.1"
_CHUNK_BYTES = 1 << 20


@asynccontextmanager
async def delay_proxy(port: int, target_port: int, seconds: float) -> AsyncIterator[None]:
    """Forward connections. Each byte takes `seconds` longer, however many are in flight."""
    connections = []

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):  # the target may be down
            target_reader, target_writer = await asyncio.open_connection(_HOST, target_port)
            with closing(target_writer):
                async with asyncio.TaskGroup() as tasks:
                    for source, destination in ((reader, target_writer), (target_reader, writer)):
                        chunks: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()
                        tasks.create_task(_receive(source, chunks, seconds))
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


async def _receive(reader: asyncio.StreamReader, chunks: asyncio.Queue[tuple[float, bytes]], seconds: float) -> None:
    with suppress(OSError):
        while data := await reader.read(_CHUNK_BYTES):
            chunks.put_nowait((time.perf_counter() + seconds, data))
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
