"""The upgrade from HTTP to the native protocol: the 101 response, early frames, and cleanup in aiohttp."""

from __future__ import annotations

import asyncio
import gc
import re
from typing import Any

import pytest
from aiohttp.web_protocol import RequestHandler

from flyq.model.messages import core as m
from flyq.net.client import ClientConnection
from flyq.protocol.apis import API_VERSIONS, METADATA
from flyq.protocol.codec import decode_message, encode_message
from flyq.protocol.frame import FRAME_SIZE, Kind, pack_frame
from flyq.protocol.frame_parser import parse_frame_header
from tests.support.waiting import until

UPGRADE = b"GET /v1/binary HTTP/1.1\r\nHost: broker-1.example:9\r\nConnection: Upgrade\r\nUpgrade: flyq/1\r\n\r\n"
HELLO = pack_frame(Kind.REQUEST, 0, 1, 77, encode_message(m.ApiVersionsRequest("t")))


async def read_frame(reader: asyncio.StreamReader) -> tuple[Any, bytes]:
    async with asyncio.timeout(10):
        head = await reader.readexactly(FRAME_SIZE)
        header = parse_frame_header(head, 1 << 20, 1 << 20)
        return header, await reader.readexactly(header.body_size)


async def test_frames_after_the_101(server: Any) -> None:
    connection = await ClientConnection.open("127.0.0.1", server.port, client_id="me")
    response, _ = await connection.start_call(METADATA, m.MetadataRequest())
    assert response.topics[0].name == "orders"
    peer = server.requests[-1].peer
    assert peer.host == "127.0.0.1" and peer.port == server.port
    assert peer.remote.startswith("127.0.0.1:")
    connection.close()


async def test_early_frames_are_served(server: Any) -> None:
    reader, writer = await server.connect()
    writer.write(UPGRADE + HELLO + HELLO[:20])
    head = await reader.readuntil(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 101 ")
    assert b"\r\nUpgrade: flyq/1\r\n" in head
    header, _ = await read_frame(reader)
    assert (header.kind, header.correlation_id) == (Kind.RESPONSE, 77)
    writer.write(HELLO[20:])
    header, body = await read_frame(reader)
    assert decode_message(API_VERSIONS.response, body).cluster_id == "cluster"
    assert server.requests[-1].peer.host == "broker-1.example"
    assert server.requests[-1].peer.port == 9
    writer.close()


async def test_a_request_in_small_pieces_is_upgraded(server: Any) -> None:
    reader, writer = await server.connect()
    for at in range(len(UPGRADE)):
        writer.write(UPGRADE[at : at + 1])
        await writer.drain()
    await reader.readuntil(b"\r\n\r\n")
    writer.write(HELLO)
    header, _ = await read_frame(reader)
    assert header.kind == Kind.RESPONSE
    writer.close()


LIVEZ = b"GET /livez HTTP/1.1\r\nHost: localhost\r\n\r\n"


@pytest.mark.parametrize("piece", [1, 7, 1000])
async def test_upgrade_pipelined_after_other_requests(server: Any, piece: int) -> None:
    reader, writer = await server.connect()
    data = LIVEZ * 2 + UPGRADE + HELLO
    for at in range(0, len(data), piece):
        writer.write(data[at : at + piece])
        await asyncio.sleep(0)
    responses = await reader.readuntil(b"Connection: Upgrade\r\n\r\n")
    assert re.findall(rb"HTTP/1.1 (\d+)", responses) == [b"200", b"200", b"101"]
    assert (await read_frame(reader))[0].kind == Kind.RESPONSE
    writer.close()


@pytest.mark.parametrize(
    "earlier",
    [
        LIVEZ,
        LIVEZ[:-2] + b"X-Note: GET /v1/binary HTTP/1.1\r\n\r\n",
        LIVEZ[:-2] + b"Content-Length: 15\r\n\r\n" + UPGRADE[:15],
        LIVEZ[:-2] + b"Content-Length: %d\r\n\r\n" % len(UPGRADE) + UPGRADE,
    ],
    ids=["plain", "upgrade-in-header", "request-line-in-body", "upgrade-in-body"],
)
async def test_upgrade_on_a_reused_connection(server: Any, earlier: bytes) -> None:
    reader, writer = await server.connect()
    for _ in range(2):
        writer.write(earlier)
        assert b"HTTP/1.1 200 " in await reader.readuntil(b"}")
    writer.write(UPGRADE + HELLO)
    assert b"HTTP/1.1 101 " in await reader.readuntil(b"\r\n\r\n")
    assert (await read_frame(reader))[0].kind == Kind.RESPONSE
    await server.send(b"")  # returns after the HTTP idle timeout, which must not close the upgraded connection
    writer.write(HELLO)
    assert (await read_frame(reader))[0].kind == Kind.RESPONSE
    writer.close()


async def test_refused_upgrade_is_not_kept_alive(server: Any) -> None:
    received = await server.send(UPGRADE.replace(b"broker-1", b"unknown"))
    assert received.startswith(b"HTTP/1.1 403 ")
    assert b"\r\nConnection: close\r\n" in received


@pytest.mark.slow
async def test_many_early_bytes_are_served_too(server: Any) -> None:
    """More than is kept while aiohttp still parses: the rest waits in the socket."""
    reader, writer = await server.connect()
    count = 4000
    writer.write(UPGRADE + HELLO * count)
    await reader.readuntil(b"\r\n\r\n")
    for _ in range(count):
        header, _ = await read_frame(reader)
        assert header.kind == Kind.RESPONSE
    writer.close()


@pytest.mark.parametrize("upgrade", [b"", b"Upgrade: websocket\r\n", b"Upgrade: flyq/2\r\n"])
async def test_other_upgrades_get_426(server: Any, upgrade: bytes) -> None:
    received = await server.send(
        b"GET /v1/binary HTTP/1.1\r\nHost: localhost\r\nConnection: "
        + (b"Upgrade" if upgrade else b"close")
        + b"\r\n"
        + upgrade
        + b"\r\n"
    )
    assert received.startswith(b"HTTP/1.1 426 ")
    assert b"Upgrade: flyq/1" in received


async def test_a_bad_frame_gets_an_error_frame_then_the_end(server: Any) -> None:
    reader, writer = await server.connect()
    writer.write(UPGRADE)
    await reader.readuntil(b"\r\n\r\n")
    writer.write(b"XX" + HELLO[2:])
    header, _ = await read_frame(reader)
    assert header.kind == Kind.ERROR
    assert await reader.read() == b""
    writer.close()


@pytest.mark.slow
async def test_no_connection_state_is_left_behind(server: Any) -> None:
    """No tasks, aiohttp protocol objects or counts remain, whichever side closes the connection."""
    tasks = len(asyncio.all_tasks())
    for how in ("close", "abort", "bad frame", "server"):
        connections = [await ClientConnection.open("127.0.0.1", server.port) for _ in range(5)]
        assert len(server.registry.connections) == 5
        assert server.counts.open == 5
        for connection in connections:
            if how == "close":
                connection.close()
            elif how == "abort":
                connection.abort()
            elif how == "bad frame":
                connection._transport.write(b"garbage" * 10)
            else:
                next(iter(server.registry.connections)).abort()
                await asyncio.sleep(0)
        await until(lambda: not server.registry.connections, seconds=10)
        await until(lambda: not server.counts.open, seconds=10)
        for connection in connections:
            connection.close()
        await until(lambda: len(asyncio.all_tasks()) == tasks, seconds=10)
    # aiohttp removes a connection after its task has ended.
    await until(lambda: not server.gateway._runner.server.connections, seconds=10)
    gc.collect()
    assert not [
        found
        for found in gc.get_objects()
        if type(found) is RequestHandler or type(found).__name__ == "GatewayProtocol"
    ]
