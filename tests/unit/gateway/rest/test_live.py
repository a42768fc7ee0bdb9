"""Server-sent events: a response is sent when it changes, and memory stays bounded with any reader."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest

from flyq.gateway.rest import live
from flyq.model.messages import core as m
from flyq.model.security import Credential, Quota, Session
from flyq.protocol.request import Reply, Request
from flyq.security.quotas import Quotas


class Reader:
    """A browser's end."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self.left = b""

    @classmethod
    async def open(cls, server: Any, query: str) -> Reader:
        made = cls(*await server.connect())
        made.writer.write(f"GET /v1/live?{query} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        async with asyncio.timeout(10):
            made.left = await made.reader.readuntil(b"\r\n\r\n")
        return made

    async def event(self) -> tuple[str, Any]:
        """The next one: its name and what it says. HTTP's chunks are between the lines."""
        name = ""
        async with asyncio.timeout(20):
            while True:
                line = await self.reader.readline()
                assert line, "the stream is over"
                if line.startswith(b"event: "):
                    name = line[7:].decode().strip()
                elif line.startswith(b"data: "):
                    return name, json.loads(line[6:])


def topics(number: int, filling: int = 0) -> Reply:
    known = [m.TopicInfo(name=f"t{at}" + "x" * filling, topic_id=at) for at in range(number)]
    return Reply(m.MetadataResponse("cluster", 3, 1, [], known))


@pytest.fixture
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    """A second is a twentieth of one."""
    monkeypatch.setattr(live, "number", lambda text, *_: int(text) / 20)
    monkeypatch.setattr(live, "RESPONSE_REUSE_SECONDS", live.RESPONSE_REUSE_SECONDS / 20)


@pytest.mark.usefixtures("quick")
async def test_responses_are_streamed_when_they_change(server: Any) -> None:
    count = 1

    def respond(request: Request) -> Reply:
        return topics(count)

    server.respond = respond
    reader = await Reader.open(server, "path=/v1/topics&path=/v1/topics%3Fafter%3Da")
    first = dict([await reader.event(), await reader.event()])
    assert {name: len(event_data["topics"]) for name, event_data in first.items()} == {"0": 1, "1": 1}
    request_count = len(server.requests)
    async with asyncio.timeout(20):
        while len(server.requests) < request_count + 4:  # noqa: ASYNC110 (polled again, with no change)
            await asyncio.sleep(0.05)
    count = 2
    assert len((await reader.event())[1]["topics"]) == 2
    reader.writer.close()


@pytest.mark.usefixtures("quick")
async def test_an_unchanged_response_can_be_confirmed(server: Any) -> None:
    server.respond = lambda request: topics(1)
    reader = await Reader.open(server, "path=/v1/topics&confirm=1")
    assert len((await reader.event())[1]["topics"]) == 1
    assert await reader.event() == ("0", None)
    reader.writer.close()


async def test_errors_match_those_of_a_get(server: Any) -> None:
    reader = await Reader.open(server, "path=/v1/nothing")
    assert (await reader.event())[1]["error"]["name"] == "InvalidRequest"
    reader.writer.close()


@pytest.mark.parametrize(
    "query",
    ["", "path=/metrics", "path=/v1/live%3Fpath%3D/v1/topics", "path=/v1/binary", "path=http://evil.example/v1/topics",
     "path=/v1/topics&every=0", "&".join(["path=/v1/topics"] * 9)],
)  # fmt: skip
async def test_only_paths_below_v1_can_be_streamed(server: Any, query: str) -> None:
    status, body = await server.get(f"/v1/live?{query}")
    assert (status, json.loads(body)["error"]["name"]) == (400, "InvalidRequest")


async def test_streams_are_bounded(server: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live, "MAX_STREAMS", 1)
    monkeypatch.setattr(live, "HEARTBEAT_SECONDS", 0.1)  # the next write detects that the client has disconnected
    reader = await Reader.open(server, "path=/v1/topics")
    status, body = await server.get("/v1/live?path=/v1/topics")
    assert (status, json.loads(body)["error"]["name"]) == (503, "BrokerBusy")
    reader.writer.close()
    async with asyncio.timeout(20):
        while server.gateway.live.streams:  # noqa: ASYNC110 (the server detects the close later)
            await asyncio.sleep(0.02)


async def test_one_user_cannot_take_all_streams(server: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live, "MAX_STREAMS_PER_USER", 1)
    session = Session("User:ann", Credential.PASSWORD, "ann")
    monkeypatch.setattr(live, "session_of", lambda request: session)
    readers = [await Reader.open(server, "path=/v1/topics")]
    status, body = await server.get("/v1/live?path=/v1/topics")
    assert (status, json.loads(body)["error"]["name"]) == (503, "BrokerBusy")
    session = Session("User:bob", Credential.PASSWORD, "bob")
    readers.append(await Reader.open(server, "path=/v1/topics"))
    assert await readers[1].event()
    for reader in readers:
        reader.writer.close()


async def test_each_person_of_a_shared_user_has_a_limit(server: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live, "MAX_STREAMS_PER_USER", 1)
    monkeypatch.setattr(live, "MAX_STREAMS_PER_SHARED_USER", 2)
    readers = []
    for person in ("ann", "ann", "bob", "eve"):
        session = Session("User:ops", Credential.OAUTH, "ops", subject=person)
        monkeypatch.setattr(live, "session_of", lambda request, session=session: session)
        readers.append(await Reader.open(server, "path=/v1/topics"))
    for reader in readers:
        reader.writer.close()
    assert [int(reader.left.split()[1]) for reader in readers] == [200, 503, 200, 503]


async def test_a_response_that_is_too_large_asks_for_polling(server: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live, "MAX_EVENT_BYTES", 1)
    server.respond = lambda _: topics(1)
    reader = await Reader.open(server, "path=/v1/topics")
    assert (await reader.event())[1]["error"]["details"] == {"poll": True}
    reader.writer.close()


@pytest.mark.usefixtures("quick")
async def test_streams_count_towards_quotas(server: Any) -> None:
    """A stream was one request, whatever came through it."""
    quotas = server.registry.meter = Quotas()
    quotas.use({"address:*": Quota("address:*", {"requests_per_second": 1})})
    server.respond = lambda _: topics(1, 20_000)
    reader = await Reader.open(server, "path=/v1/topics")
    assert "topics" in (await reader.event())[1]
    assert (await reader.event())[1]["error"]["name"] == "BrokerBusy"
    reader.writer.close()


@pytest.mark.usefixtures("quick")
async def test_a_client_that_never_reads_is_dropped(server: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live, "WRITE_TIMEOUT_SECONDS", 0.5)
    size = 200_000
    at = 0

    def respond(request: Request) -> Reply:
        nonlocal at
        at += 1
        return topics(at % 7 + 1, size)

    server.respond = respond
    reader = await Reader.open(server, "path=/v1/topics&path=/v1/topics")
    reader.writer.transport.pause_reading()  # type: ignore[attr-defined]
    most = 0
    async with asyncio.timeout(60):
        while server.gateway.live.streams:
            most = max(most, *(stream.queued_bytes for stream in server.gateway.live.streams))
            await asyncio.sleep(0.02)
    reader.writer.close()
    assert most <= 2 * 8 * (size + 200), "the newest answer of each path waits, and no other"


async def test_streams_end_with_the_broker(server: Any) -> None:
    reader = await Reader.open(server, "path=/v1/topics")
    await reader.event()
    await server.gateway.stop_accepting()
    async with asyncio.timeout(20):
        await reader.reader.read()
    reader.writer.close()
    assert not server.gateway.live.streams
