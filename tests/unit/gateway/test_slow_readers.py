"""HTTP clients that request large responses and do not read them."""

from __future__ import annotations

import asyncio
import json
from typing import Any

from flyq.model.errors import BrokerBusy
from flyq.model.limits import MIB, UNSENT_BYTE_BUDGET
from flyq.model.messages import core as m
from flyq.protocol.request import Reply, Request

REQUEST = b"GET /v1/topics HTTP/1.1\r\nHost: localhost\r\n\r\n"
SIZE = 8 * MIB


def large_response(request: Request) -> Reply:
    return Reply(m.MetadataResponse("cluster", 1, 1, [], [m.TopicInfo(name="x" * SIZE, topic_id=1)]))


async def slow_reader(server: Any) -> asyncio.StreamWriter:
    """A client that has sent a request whose response the broker has ready."""
    _, writer = await server.connect()
    writer.transport.pause_reading()
    before = server.registry.unsent
    writer.write(REQUEST)
    async with asyncio.timeout(20):
        while server.registry.unsent <= before:  # noqa: ASYNC110 (there is no event to wait for)
            await asyncio.sleep(0.001)
    return writer  # type: ignore[no-any-return]


async def settled(server: Any) -> None:
    async with asyncio.timeout(20):
        while server.registry.unsent or server.registry.slow_readers:  # noqa: ASYNC110 (as above)
            await asyncio.sleep(0.001)


async def test_unsent_bytes_count_until_they_are_read_or_the_client_is_gone(server: Any) -> None:
    server.respond = large_response
    reader, taker = await server.connect()
    taker.transport.pause_reading()
    taker.write(REQUEST)
    gone = await slow_reader(server)
    assert 0 < server.registry.unsent <= 2 * (SIZE + 1000)
    taker.transport.resume_reading()
    async with asyncio.timeout(20):
        head = await reader.readuntil(b"\r\n\r\n")
        length = int(head.lower().split(b"content-length: ")[1].split(b"\r\n")[0])
        assert len(json.loads(await reader.readexactly(length))["topics"]) == 1
    gone.transport.abort()
    await settled(server)
    taker.close()


async def test_large_responses_are_limited_while_too_much_is_unsent(server: Any) -> None:
    server.respond = large_response
    waiting = [await slow_reader(server)]
    while server.registry.unsent < UNSENT_BYTE_BUDGET:
        waiting.append(await slow_reader(server))
    status, body = await server.get("/v1/topics")
    assert (status, json.loads(body)["error"]["name"]) == (503, BrokerBusy.__name__)
    assert (await server.get("/livez"))[0] == 200
    now = asyncio.get_running_loop().time()
    server.registry.sweep(now)
    server.registry.sweep(now + 61)
    await settled(server)
    assert (await server.get("/v1/topics"))[0] == 200
    for writer in waiting:
        writer.close()
