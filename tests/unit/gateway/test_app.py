"""HTTP on the client port: health, metrics, REST, and what is refused."""

from __future__ import annotations

import asyncio
import gc
import json
import weakref
from typing import Any

import msgspec
import pytest

from flyq.broker.monitoring.health import HealthFacts
from flyq.gateway.app import Gateway
from flyq.model.errors import OffsetOutOfRange, UnknownTopic, error_from_code
from flyq.model.messages import core as m
from flyq.net.registry import ConnectionRegistry
from flyq.protocol.assembler import ByteBudget, FrameAssembler
from flyq.protocol.codec import decode_error
from flyq.protocol.frame import MAGIC, Kind
from flyq.protocol.request import Reply, Request
from flyq.telemetry.metrics import Metrics


def frames_in(data: bytes) -> list[Any]:
    assembler = FrameAssembler(bytearray(1 << 16), ByteBudget())
    buffer = assembler.get_buffer()
    buffer[: len(data)] = data
    return assembler.received(len(data))


async def test_health_has_reasons_and_a_status(server: Any) -> None:
    status, body = await server.get("/healthz")
    assert (status, json.loads(body)["status"]) == (200, "ok")
    server.facts = msgspec.structs.replace(server.facts, started=False)
    assert (await server.get("/livez"))[0] == 200
    for path in ("/readyz", "/healthz"):
        status, body = await server.get(path)
        assert status == 503
        assert "recovered" in json.loads(body)["reasons"][0]


async def test_metrics_are_prometheus_text(server: Any) -> None:
    server.metrics.counter("flyq_things_total", "Things", ("kind",)).cell('a"b\n').value += 3
    status, body = await server.get("/metrics")
    assert status == 200
    assert 'flyq_things_total{kind="a\\"b\\n"} 3.0' in body.decode()


async def test_topics_come_through_the_handler(server: Any) -> None:
    status, body = await server.get("/v1/topics?after=abc")
    assert status == 200
    assert json.loads(body) == {
        "topics": [
            {"name": "orders", "topic_id": 7, "partitions": 1, "replicas": 1, "leaderless": 0, "under_replicated": 0}
        ],
        "next_page": "",
    }
    assert server.requests[-1].message.after == "abc"
    assert server.requests[-1].peer.principal == "anonymous"
    assert server.requests[-1].peer.host == "localhost"


async def test_a_missing_topic_is_404_with_its_error(server: Any) -> None:
    def respond(request: Request) -> Reply:
        error = UnknownTopic("there is no topic 'x'")
        return Reply(m.DescribeTopicsResponse([m.TopicDescription(error=error.code, message=error.message, name="x")]))

    server.respond = respond
    status, body = await server.get("/v1/topics/x")
    assert status == 404
    assert json.loads(body)["error"]["name"] == "UnknownTopic"


async def test_errors_of_handlers_have_their_status(server: Any) -> None:
    def respond(request: Request) -> Reply:
        raise OffsetOutOfRange("no", {"start": 1})

    server.respond = respond
    status, body = await server.get("/v1/partitions")
    assert status == 416
    error = json.loads(body)["error"]
    assert type(error_from_code(error["code"], error["message"])) is OffsetOutOfRange
    assert error["details"] == {"start": 1}


async def test_partitions_group_watermarks_and_index(server: Any) -> None:
    info = m.LogInfo(topic_id=7, topic="orders", log_start_offset=1, high_watermark=5, log_end_offset=6, size=10)
    server.respond = lambda request: Reply(m.DescribeLogsResponse([info], ["orders", 0]))
    status, body = await server.get("/v1/topics/orders/partitions?after=orders:0&segments=1")
    assert status == 200
    found = json.loads(body)
    assert found["partitions"][0]["watermarks"] == {"low": 1, "high": 5, "log_end": 6, "flushed": -1}
    assert found["partitions"][0]["index"]["stale_bytes"] == 0
    assert found["next_page"] == "orders:0"
    message = server.requests[-1].message
    assert (message.topics, message.after, message.segments) == (["orders"], ["orders", 0], True)


@pytest.mark.parametrize("query", ["partitions?after=x", "partitions?after=x:y", "topics?after=" + "a" * 300])
async def test_bad_query_values_are_named(server: Any, query: str) -> None:
    status, body = await server.get(f"/v1/{query}")
    assert (status, json.loads(body)["error"]["name"]) == (400, "InvalidRequest")


@pytest.mark.parametrize(
    ("host", "headers"),
    [
        ("evil.example", ""),
        ("evil.example", "Origin: http://evil.example\r\n"),
        ("localhost:7171", "Origin: https://evil.example\r\n"),
        ("localhost:7171", "Sec-Fetch-Site: cross-site\r\n"),
    ],
)
@pytest.mark.parametrize("path", ["/v1/topics", "/v1/binary", "/metrics", "/nothing"])
async def test_cross_origin_pages_are_refused(server: Any, host: str, headers: str, path: str) -> None:
    status, body = await server.get(path, headers, host)
    assert (status, json.loads(body)["error"]["name"]) == (403, "NotAuthorized")
    assert not server.requests


async def test_unknown_paths_and_methods_are_json(server: Any) -> None:
    status, body = await server.get("/v2/x")
    assert (status, json.loads(body)["error"]["name"]) == (404, "UnknownApi")
    received = await server.send(b"DELETE /v1/topics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
    assert received.startswith(b"HTTP/1.1 405 ")


async def test_a_closed_gateway_is_not_kept() -> None:
    """aiohttp keeps handlers, and so a whole broker, for as long as the process lives."""
    gateway = Gateway(ConnectionRegistry(lambda _: Reply(m.Empty())), HealthFacts, Metrics())
    await gateway.listen("127.0.0.1", 0)
    reader, writer = await asyncio.open_connection("127.0.0.1", gateway.port)
    writer.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
    assert (await reader.read()).startswith(b"HTTP/1.1 ")
    writer.close()
    await gateway.close()
    kept = weakref.ref(gateway)
    del gateway, reader, writer
    gc.collect()
    assert kept() is None


@pytest.mark.parametrize(
    "garbage",
    [
        b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03" + b"\x00" * 50,
        b"hello world\r\n\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        b"GET /" + b"a" * 20_000 + b" HTTP/1.1\r\n\r\n",
        b"GET / HTTP/1.1\r\n" + b"".join(b"h%d: v\r\n" % n for n in range(500)) + b"\r\n",
        b"GET / HTTP/1.1\r\nHost: localhost\r\nA: " + b"b" * 20_000 + b"\r\n\r\n",
    ],
)
async def test_non_http_input_gets_400_in_json(server: Any, garbage: bytes) -> None:
    received = await server.send(garbage)
    head, _, body = received.partition(b"\r\n\r\n")
    assert head.split(b" ")[1] == b"400"
    assert json.loads(body)["error"]["name"] == "InvalidRequest"
    assert server.counts.bad_requests


async def test_frames_without_the_upgrade_get_an_error_frame(server: Any) -> None:
    (frame,) = frames_in(await server.send(MAGIC + b"\x01\x01" + b"\x00" * 22))
    assert frame.header.kind == Kind.ERROR
    error = decode_error(frame.metadata)
    assert type(error).__name__ == "NotUpgraded"
    assert "GET /v1/binary" in error.message


@pytest.mark.parametrize("start", [b"", b"GET /v1/topics HTTP/1.1\r\nHost: loc"])
async def test_a_silent_or_slow_unauthenticated_client_is_closed(server: Any, start: bytes) -> None:
    assert await server.send(start) == b""


async def test_connections_beyond_the_limit_get_an_error(server: Any) -> None:
    server.counts.limit = 1
    _, first = await server.connect()
    received = await server.send(b"")
    assert received.startswith(b"HTTP/1.1 503 ")
    assert json.loads(received.partition(b"\r\n\r\n")[2])["error"]["name"] == "BrokerBusy"
    first.close()
    async with asyncio.timeout(10):
        while server.counts.open:  # noqa: ASYNC110 (the server detects the close later)
            await asyncio.sleep(0.01)
    assert (await server.get("/livez"))[0] == 200
