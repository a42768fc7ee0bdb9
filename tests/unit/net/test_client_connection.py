"""The client side of a connection reports a clear error for each kind of server failure."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from unittest.mock import Mock

import pytest

from flyq.model.errors import (
    BrokerUnreachable,
    ConnectionLost,
    NotReady,
    NotUpgraded,
    RequestTimedOut,
    UnsupportedVersion,
)
from flyq.model.messages.core import ApiVersionsResponse, MetadataRequest, MetadataResponse
from flyq.net.client import ClientConnection, Response
from flyq.protocol import apis
from flyq.protocol.codec import encode_error, encode_message
from flyq.protocol.frame import FRAME_SIZE, Kind, pack_frame
from flyq.protocol.frame_parser import parse_frame_header
from tests.support.network.closed_port import CLOSED_ADDRESS, CLOSED_PORT

HELLO = encode_message(ApiVersionsResponse(apis.api_ranges(), "1", "c", 1, 1, 1))


@asynccontextmanager
async def server(response: bytes, frames: list[bytes] | None = None) -> AsyncIterator[int]:
    """Responds to the upgrade with `response`, then to each frame with the next of `frames`, then stays silent."""
    done = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(response)
        for frame in frames or []:
            head = await reader.readexactly(FRAME_SIZE)
            await reader.readexactly(parse_frame_header(head, 1 << 20, 1 << 20).body_size)
            writer.write(frame)
        if frames is not None:
            await done.wait()
        writer.close()

    listener = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        yield listener.sockets[0].getsockname()[1]
    finally:
        done.set()
        listener.close()
        await listener.wait_closed()


OPEN = b"HTTP/1.1 101 Switching Protocols\r\n\r\n"
GREETING = pack_frame(Kind.RESPONSE, 0, 1, 1, HELLO)


async def test_connection_refused() -> None:
    with pytest.raises(BrokerUnreachable, match=CLOSED_ADDRESS):
        await ClientConnection.open("127.0.0.1", CLOSED_PORT)


@pytest.mark.parametrize(
    ("response", "message"),
    [(b"HTTP/1.1 404 Not Found\r\n\r\n", "404"), (b"SSH-2.0-OpenSSH_9\r\n", "response is not HTTP"),
     (OPEN + b"surprise", "unsolicited frames"), (b"HTTP/1.1 200 " + b"x" * 10_000, "response is not HTTP")],
)  # fmt: skip
async def test_a_server_that_is_not_a_broker(response: bytes, message: str) -> None:
    async with server(response) as port:
        with pytest.raises(NotUpgraded, match=message):
            await ClientConnection.open("127.0.0.1", port)


def greeting_of(version: str) -> bytes:
    hello = ApiVersionsResponse(apis.api_ranges(), version, "c", 1, 1, 1)
    return pack_frame(Kind.RESPONSE, 0, 1, 1, encode_message(hello))


@pytest.mark.parametrize("version", ["0.1.0", "0.10.0", "0.11.0"])
async def test_a_broker_of_an_unsupported_release_is_refused(version: str) -> None:
    async with server(OPEN, [greeting_of(version)]) as port:
        with pytest.raises(UnsupportedVersion, match="upgrade the brokers first") as caught:
            await ClientConnection.open("127.0.0.1", port)
    assert f"127.0.0.1:{port} runs FlyQ {version}" in caught.value.message and not caught.value.retriable


@pytest.mark.parametrize("version", ["0.12.0", "1.0.0"])
async def test_a_broker_of_a_supported_release_is_accepted(version: str) -> None:
    async with server(OPEN, [greeting_of(version)]) as port:
        client = await ClientConnection.open("127.0.0.1", port)
        client.abort()
    assert client.hello.broker_version == version


async def test_a_broker_that_cannot_take_clients_yet_is_retried() -> None:
    """It may not know the client's token while it starts."""
    async with server(b"HTTP/1.1 503 Service Unavailable\r\n\r\n") as port:
        with pytest.raises(NotReady) as caught:
            await ClientConnection.open("127.0.0.1", port)
    assert caught.value.retriable


async def test_a_silent_server_is_unreachable() -> None:
    async with server(b"", []) as port:
        with pytest.raises(BrokerUnreachable, match=r"no response within 0\.05 s"):
            await ClientConnection.open("127.0.0.1", port, timeout=0.05)


async def test_a_server_that_hangs_up_is_unreachable() -> None:
    async with server(b"") as port:
        with pytest.raises(BrokerUnreachable, match="closed by the broker"):
            await ClientConnection.open("127.0.0.1", port)


async def test_a_server_that_hangs_up_during_the_handshake_is_named_with_the_reason() -> None:
    async def read_hello_and_close(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1 << 16)
        writer.close()

    async with await asyncio.start_server(read_hello_and_close, "127.0.0.1", 0) as listener:
        with pytest.raises(BrokerUnreachable, match="closed by the broker during the TLS handshake"):
            await ClientConnection.open(
                "127.0.0.1", listener.sockets[0].getsockname()[1], ssl=ssl.create_default_context()
            )


async def test_a_lost_connection_fails_every_call_in_flight() -> None:
    async with server(OPEN, [GREETING]) as port:
        client = await ClientConnection.open("127.0.0.1", port)
        assert client.hello.cluster_id == "c"
        calls = [client.start_call(apis.METADATA, MetadataRequest()) for _ in range(3)]
        client.abort()
        for call in calls:
            with pytest.raises(ConnectionLost):
                await call
        with pytest.raises(ConnectionLost):
            await client.start_call(apis.METADATA, MetadataRequest())


async def test_on_done_runs_while_the_response_is_read_and_its_failure_is_isolated() -> None:
    body = encode_message(MetadataResponse("c", 1, None, [], []))
    data = pack_frame(Kind.RESPONSE, 1, 1, 2, body) + pack_frame(Kind.ERROR, 1, 1, 3, encode_error(NotReady()))
    outcomes: list[type] = []
    reported: list[type] = []

    def on_done(future: asyncio.Future[Response]) -> None:
        outcomes.append(type(future.exception() or future.result()[0]))
        raise ZeroDivisionError

    loop = asyncio.get_running_loop()
    handler = loop.get_exception_handler()
    async with server(OPEN, [GREETING]) as port:
        client = await ClientConnection.open("127.0.0.1", port)
        for _ in range(2):
            client.start_call(apis.METADATA, MetadataRequest(), on_done=on_done)
        loop.set_exception_handler(lambda _, context: reported.append(type(context["exception"])))
        client.get_buffer(-1)[: len(data)] = data
        client.buffer_updated(len(data))
        loop.set_exception_handler(handler)
        assert outcomes == [MetadataResponse, NotReady]
        assert reported == [ZeroDivisionError] * 2 and not client.is_closing
        await client.aclose()


async def test_on_done_reports_a_lost_connection_once_and_never_inside_start_call() -> None:
    failed: asyncio.Queue[asyncio.Future[Response]] = asyncio.Queue()
    async with server(OPEN, [GREETING]) as port:
        client = await ClientConnection.open("127.0.0.1", port)
        for _ in range(2):  # the first call is in flight when the connection is lost, and the second starts afterwards
            call = client.start_call(apis.METADATA, MetadataRequest(), on_done=failed.put_nowait)
            assert failed.empty()
            client.abort()
            assert await failed.get() is call and isinstance(call.exception(), ConnectionLost)


async def test_a_call_without_a_response_times_out_and_its_late_response_is_ignored() -> None:
    late = pack_frame(Kind.RESPONSE, 1, 1, 2, encode_message(MetadataResponse("c", 1, None, [], [])))
    fresh = pack_frame(Kind.RESPONSE, 1, 1, 3, encode_message(MetadataResponse("c", 2, None, [], [])))
    async with server(OPEN, [GREETING, b"", late + fresh]) as port:
        client = await ClientConnection.open("127.0.0.1", port)
        with pytest.raises(RequestTimedOut, match="metadata"):
            await client.call(apis.METADATA, MetadataRequest(), MetadataResponse, timeout=0.02)
        response = await client.call(apis.METADATA, MetadataRequest(), MetadataResponse, timeout=5)
        assert response.index == 2
        await client.aclose()


@pytest.mark.parametrize(
    "garbage", [b"garbage that is no frame at all", pack_frame(Kind.HEARTBEAT, 0, 0, 0, b"")[:-1] + b"?"]
)
async def test_garbage_from_the_server_ends_the_connection(garbage: bytes) -> None:
    async with server(OPEN, [GREETING, garbage]) as port:
        client = await ClientConnection.open("127.0.0.1", port)
        with pytest.raises(ConnectionLost, match="failed"):
            await client.start_call(apis.METADATA, MetadataRequest())


async def test_a_mismatched_response_fails_only_its_call() -> None:
    wrong = pack_frame(Kind.RESPONSE, 1, 1, 2, b"\x05")
    right = pack_frame(Kind.RESPONSE, 1, 1, 3, encode_message(MetadataResponse("c", 2, None, [], [])))
    async with server(OPEN, [GREETING, wrong, right]) as port:
        client = await ClientConnection.open("127.0.0.1", port)
        with pytest.raises(Exception, match="not a valid MetadataResponse"):
            await client.start_call(apis.METADATA, MetadataRequest())
        await client.start_call(apis.METADATA, MetadataRequest())
        await client.aclose()


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b'{"error": {"message": "unknown host"}}', r"refused the connection \(403\): unknown host"),
        (b'{"error": "another service"}', "403 Forbidden"),
        (b"\xff", "403 Forbidden"),
    ],
)
async def test_refusal_includes_the_reason_from_the_body(body: bytes, message: str) -> None:
    response = b"HTTP/1.1 403 Forbidden\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n" % len(body)
    connection = ClientConnection("127.0.0.1", 0)
    for byte in response + body:
        connection.get_buffer(-1)[0] = byte
        connection.buffer_updated(1)
    with pytest.raises(NotUpgraded, match=message):
        connection._upgraded.result()


async def test_bad_gateway_is_retriable() -> None:
    async with server(b"HTTP/1.1 502 Bad Gateway\r\n\r\n") as port:
        with pytest.raises(BrokerUnreachable, match="the proxy cannot reach the broker") as caught:
            await ClientConnection.open("127.0.0.1", port)
    assert caught.value.retriable


async def test_only_an_unanswered_heartbeat_closes_the_connection() -> None:
    async with server(OPEN, [GREETING, pack_frame(Kind.HEARTBEAT, 0, 0, 0, b"")]) as port, asyncio.timeout(30):
        connection = await ClientConnection.open("127.0.0.1", port)
        idle_since = connection.last_received = connection.last_received - 32
        connection._heartbeat()
        while connection.last_received == idle_since:  # noqa: ASYNC110 - a heartbeat has no future
            await asyncio.sleep(0.001)
        connection.last_received -= 16  # a prompt response is a whole interval old when the timer fires late
        connection._heartbeat()
        pending = connection.start_call(apis.METADATA, MetadataRequest())
        assert not pending.done()
        connection._heartbeat()
        with pytest.raises(ConnectionLost, match="nothing was received"):
            await pending


@pytest.mark.parametrize("response", [OPEN, b"HTTP/1.1 503 Busy\r\n\r\n"])
async def test_a_response_just_after_the_attempt_is_cancelled_is_ignored(response: bytes) -> None:
    connection = ClientConnection("127.0.0.1", CLOSED_PORT)
    connection.connection_made(Mock(**{"get_extra_info.return_value": None}))
    attempt = asyncio.ensure_future(connection._upgrade(""))
    await asyncio.sleep(0)
    attempt.cancel()
    connection.get_buffer(-1)[: len(response)] = response
    connection.buffer_updated(len(response))
    connection.connection_lost(None)
    with pytest.raises(asyncio.CancelledError):
        await attempt
