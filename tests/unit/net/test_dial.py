"""Connecting by host name: the first working address is used, or the most informative error is raised."""

from __future__ import annotations

import asyncio
import errno
import gc
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from flyq.app.broker import Broker
from flyq.app.config import BrokerConfig, BrokerSection, ListenSection
from flyq.host.names import HostAddress
from flyq.model.errors import AuthenticationFailed, NotUpgraded
from flyq.net import dial as module
from flyq.net.client import ClientConnection
from flyq.net.dial import dial, try_addresses


class Nothing(asyncio.Protocol):
    """Says nothing."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as made:
        yield made


@pytest.fixture
def refusing() -> Iterator[tuple[str, int]]:
    with socket.socket() as made:
        made.bind(("127.0.0.1", 0))
        yield made.getsockname()


def resolve(monkeypatch: pytest.MonkeyPatch, *places: tuple[str, int]) -> None:
    """Every name has these addresses."""

    async def look_up(host: str, port: int) -> list[tuple[int, tuple[str, int]]]:
        return [(socket.AF_INET, place) for place in places]

    monkeypatch.setattr(module, "look_up", look_up)


async def test_the_next_address_is_tried(
    monkeypatch: pytest.MonkeyPatch, listener: socket.socket, refusing: tuple[str, int]
) -> None:
    resolve(monkeypatch, refusing, listener.getsockname())
    made = await dial(Nothing, "name", 7172, timeout=10)
    assert made.transport.get_extra_info("peername") == listener.getsockname()
    connected = made.transport.get_extra_info("socket")
    assert connected.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
    made.transport.close()


@pytest.mark.parametrize(
    ("errors", "raised"),
    [
        ([ConnectionRefusedError(), ConnectionRefusedError()], ConnectionRefusedError),
        ([ConnectionRefusedError(), OSError(errno.ENETUNREACH, "unreachable")], OSError),
        ([OSError(errno.ENETUNREACH, "unreachable"), NotUpgraded()], NotUpgraded),
        ([AuthenticationFailed(), AssertionError("tried again")], AuthenticationFailed),
    ],
)
async def test_which_error_is_raised(
    monkeypatch: pytest.MonkeyPatch, errors: list[Exception], raised: type[Exception]
) -> None:
    """A refusal is taken as a sign that a peer is not running, so it is raised only if every address refuses."""

    async def connect(address: HostAddress) -> socket.socket:
        raise errors[address[1][1]]

    resolve(monkeypatch, ("mock", 0), ("mock", 1))
    monkeypatch.setattr(module, "open_socket", connect)
    with pytest.raises(raised) as caught:
        await dial(Nothing, "name", 1, timeout=10)
    assert caught.type is raised


async def test_every_address_is_tried_within_the_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    tried: list[int] = []
    closed: asyncio.Queue[int] = asyncio.Queue()
    all_tried = asyncio.Event()

    async def connect(address: HostAddress) -> int:
        tried.append(address[1][1])
        if len(tried) == 3:
            all_tried.set()
        await all_tried.wait()
        return int(address[1][1])

    resolve(monkeypatch, *[("mock", n) for n in range(3)])
    monkeypatch.setattr(module, "_STAGGER_SECONDS", 60)
    winner = await try_addresses("name", 1, connect, closed.put_nowait, timeout=4, first=4)
    assert tried == [1, 2, 0]
    async with asyncio.timeout(10):
        assert {winner, await closed.get(), await closed.get()} == {0, 1, 2}


async def test_a_client_skips_an_address_that_accepts_but_does_not_respond(
    monkeypatch: pytest.MonkeyPatch, listener: socket.socket, tmp_path: Path
) -> None:
    config = BrokerConfig(broker=BrokerSection(data_dir=str(tmp_path)), listen=ListenSection(port=0))
    async with asyncio.timeout(30), Broker(config) as broker:
        resolve(monkeypatch, listener.getsockname(), ("127.0.0.1", broker.port))
        connection = await ClientConnection.open("localhost", broker.port)
        assert connection.hello.broker_id == 1
        await connection.aclose()
        with listener.accept()[0] as abandoned:
            abandoned.setblocking(False)
            while await asyncio.get_running_loop().sock_recv(abandoned, 4096):  # ends when the client has closed it
                pass


async def test_aborting_at_once_does_not_close_the_descriptor_twice() -> None:
    """Brokers probe their peers this way. uvloop before 0.24 closed whatever had reused the descriptor."""

    class Probe(asyncio.Protocol):
        def connection_made(self, transport):
            transport.abort()

        def connection_lost(self, exc):
            asyncio.get_running_loop().call_soon(lambda: reopened.set_result(socket.socket()))

    reopened = asyncio.get_running_loop().create_future()
    with socket.create_server(("127.0.0.1", 0)) as server:
        await dial(Probe, *server.getsockname(), timeout=60)
        with await reopened as other:
            await asyncio.sleep(0)
            gc.collect()
            assert other.getsockname()[1] == 0
