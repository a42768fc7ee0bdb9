"""Closing a listener while a client connects."""

from __future__ import annotations

import asyncio
import socket

from flyq.net.listen import close_port


async def test_a_connection_accepted_just_before_is_not_left_behind() -> None:
    loop = asyncio.get_running_loop()
    made: list[asyncio.BaseTransport] = []

    class Accepted(asyncio.Protocol):
        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            made.append(transport)
            transport.close()

    server = await loop.create_server(Accepted, "127.0.0.1", 0)
    with socket.create_connection(server.sockets[0].getsockname(), timeout=5) as client:
        await asyncio.sleep(0)  # the loop sees the connection
        await asyncio.sleep(0)  # and has accepted it, but made no transport yet
        await close_port(server)
        assert len(made) == 1
        await close_port(server)  # again: nothing happens
        await server.wait_closed()
        assert await asyncio.to_thread(client.recv, 1) == b""
