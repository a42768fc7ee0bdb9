"""Only a loopback connection with a large response is switched away from BBR."""

from __future__ import annotations

import asyncio
import errno
import socket
from contextlib import suppress

import pytest

from flyq.model.messages.core import FetchRequest
from flyq.net.congestion import LARGE_RESPONSE_BYTES, avoid_bbr_on_loopback
from flyq.protocol import apis
from tests.unit.net.test_server_connection import served

pytestmark = pytest.mark.skipif(not hasattr(socket, "TCP_CONGESTION"), reason="needs TCP_CONGESTION")


class FakeSocket:
    def __init__(self, algorithm: bytes, forbidden: bool = False) -> None:
        self.algorithm = algorithm
        self._forbidden = forbidden

    def getsockopt(self, level: int, option: int, size: int) -> bytes:
        return self.algorithm.ljust(size, b"\0")

    def setsockopt(self, level: int, option: int, value: bytes) -> None:
        if self._forbidden:
            raise OSError(errno.EPERM, "not permitted")
        self.algorithm = value


class FakeTransport(asyncio.BaseTransport):
    def __init__(self, sock: FakeSocket, remote: tuple[str, int] | None, closing: bool = False) -> None:
        super().__init__({"socket": sock, "peername": remote})
        self._closing = closing

    def is_closing(self) -> bool:
        return self._closing


@pytest.mark.parametrize(
    ("host", "before", "after"),
    [
        ("127.0.0.1", b"bbr", b"reno"),
        ("::1", b"bbr2", b"reno"),
        ("127.0.0.1", b"cubic", b"cubic"),
        ("192.0.2.1", b"bbr", b"bbr"),
        ("fe80::1%eth0", b"bbr", b"bbr"),
    ],
)
def test_only_bbr_on_loopback_is_replaced(host: str, before: bytes, after: bytes) -> None:
    sock = FakeSocket(before)
    avoid_bbr_on_loopback(FakeTransport(sock, (host, 1)))
    assert sock.algorithm == after


@pytest.mark.parametrize("obstacle", ["forbidden", "closing", "disconnected", "unsupported"])
def test_a_connection_that_cannot_be_switched_is_left_unchanged(obstacle: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if obstacle == "unsupported":
        monkeypatch.delattr(socket, "TCP_CONGESTION")
    sock = FakeSocket(b"bbr", forbidden=obstacle == "forbidden")
    remote = None if obstacle == "disconnected" else ("127.0.0.1", 1)
    avoid_bbr_on_loopback(FakeTransport(sock, remote, closing=obstacle == "closing"))
    assert sock.algorithm == b"bbr"


async def test_the_first_large_response_switches_a_connection() -> None:
    async with served() as (broker, client, _):
        (connection,) = broker.registry.connections
        assert connection._transport is not None
        sock = connection._transport.get_extra_info("socket")
        with suppress(OSError):  # if this kernel has no BBR, the test checks that its default stays
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"bbr")

        async def algorithm_after_fetching(size: int) -> bytes:
            broker.fetched = b"f" * size
            _, payload = await client.start_call(apis.FETCH, FetchRequest([]))
            assert payload == broker.fetched
            return bytes(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16)).rstrip(b"\0")

        before = bytes(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16)).rstrip(b"\0")
        assert await algorithm_after_fetching(LARGE_RESPONSE_BYTES // 2) == before
        assert await algorithm_after_fetching(LARGE_RESPONSE_BYTES) == (b"reno" if b"bbr" in before else before)
