"""Quotas at a connection: who has used up his waits, is told for how long, and is in nobody's way."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from flyq.model.errors import BrokerBusy, FlyqError, QuotaExceeded
from flyq.model.limits import KIB, MIB
from flyq.model.messages.core import (
    ApiVersionsResponse,
    MetadataRequest,
    MetadataResponse,
    ProducePartition,
    ProduceRequest,
    ProduceResponse,
)
from flyq.model.messages.group import GroupHeartbeatRequest, GroupHeartbeatResponse
from flyq.model.security import Quota
from flyq.net.client import ClientConnection
from flyq.net.registry import ConnectionRegistry
from flyq.net.throttle import ConnectionThrottle
from flyq.protocol import apis
from flyq.protocol.assembler import Frame
from flyq.protocol.request import Reply, Request
from flyq.security.quotas import Quotas
from tests.support.frame_server import frame_server

ANSWERS = {
    apis.API_VERSIONS: ApiVersionsResponse(apis.api_ranges(), "1", "c", 1, 1, 1),
    apis.METADATA: MetadataResponse("c", 0, None, [], []),
    apis.PRODUCE: ProduceResponse([]),
    apis.GROUP_HEARTBEAT: GroupHeartbeatResponse(),
}


class Broker:
    """Everybody comes from this machine: one quota is everybody's."""

    def __init__(self, **limits: int) -> None:
        self.served: list[str] = []
        self.registry = ConnectionRegistry(self.handle)
        self.quotas = Quotas()
        self.set(**limits)

    def set(self, **limits: int) -> None:
        self.quotas.use({"address:*": Quota("address:*", limits)} if limits else {})
        self.registry.meter = self.quotas if limits else None

    def handle(self, request: Request) -> Reply:
        self.served.append(request.api.name)
        return Reply(ANSWERS[request.api])


@asynccontextmanager
async def connected(broker: Broker, clients: int = 1) -> AsyncIterator[list[ClientConnection]]:
    async with frame_server(broker.registry) as port:
        found = [await ClientConnection.open("127.0.0.1", port) for _ in range(clients)]
        try:
            yield found
        finally:
            for client in found:
                await client.aclose()


def produce(client: ClientConnection, size: int) -> asyncio.Future[object]:
    return client.start_call(apis.PRODUCE, ProduceRequest([ProducePartition(1, 0, size)]), [bytes(size)])  # type: ignore[return-value]


async def test_the_answer_says_how_long_to_wait_and_what_comes_earlier_is_held() -> None:
    broker = Broker(bytes_in_per_second=100 * KIB)
    async with connected(broker) as (client,):
        began = asyncio.get_running_loop().time()
        await produce(client, 120 * KIB)
        assert client.throttled_until > began
        await produce(client, KIB)
        assert asyncio.get_running_loop().time() - began >= 0.15  # 20 KiB too much are a fifth of a second


async def test_nobody_waits_without_a_quota() -> None:
    broker = Broker()
    async with connected(broker) as (client,):
        await produce(client, MIB)
        assert client.throttled_until == 0


async def test_connections_of_one_sender_wait_together_and_heartbeats_pass() -> None:
    broker = Broker(bytes_in_per_second=KIB)
    async with connected(broker, 2) as (one, other):
        await produce(one, 100 * KIB)
        held = other.start_call(apis.METADATA, MetadataRequest())
        beat = GroupHeartbeatRequest(b"g", b"m", 0, 1)
        async with asyncio.timeout(8):
            await one.start_call(apis.GROUP_HEARTBEAT, beat)
        assert broker.served[-2:] == ["produce", "group_heartbeat"]
        assert not held.done()
        broker.set(bytes_in_per_second=MIB)
        await held


async def test_what_cannot_be_held_is_refused_and_the_socket_rests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flyq.net.throttle.HELD_SECONDS", 0.2)
    broker = Broker(bytes_in_per_second=KIB)
    async with connected(broker) as (client,):
        began = asyncio.get_running_loop().time()
        await produce(client, 100 * KIB)
        calls = [produce(client, 10) for _ in range(5)]
        for call in calls:
            with pytest.raises(BrokerBusy, match="retry in"):
                await call
        assert client.throttled_until > began + 60
        assert broker.served.count("produce") == 1


async def test_large_requests_are_not_held_when_memory_is_short() -> None:
    broker = Broker(bytes_in_per_second=KIB)
    broker.registry.budget.limit = 4 * MIB
    async with connected(broker) as (client,):
        await produce(client, 100 * KIB)
        with pytest.raises(BrokerBusy):
            await produce(client, 2 * MIB)
        assert broker.registry.budget.used == 0


async def test_connections_beyond_the_quota_are_closed() -> None:
    broker = Broker(connections=2)
    async with frame_server(broker.registry) as port:
        kept = [await ClientConnection.open("127.0.0.1", port) for _ in range(2)]
        with pytest.raises(QuotaExceeded, match="2 connections"):
            await ClientConnection.open("127.0.0.1", port)
        ends = [connection.closed for connection in broker.registry.connections]
        await kept.pop().aclose()
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        kept.append(await ClientConnection.open("127.0.0.1", port))
        for client in kept:
            await client.aclose()


async def test_a_stop_does_not_wait_for_those_who_are_held(monkeypatch: pytest.MonkeyPatch) -> None:
    is_held = asyncio.Event()
    real = ConnectionThrottle.holds

    def holds(toll: ConnectionThrottle, frame: Frame) -> bool:
        if found := real(toll, frame):
            is_held.set()
        return found

    monkeypatch.setattr(ConnectionThrottle, "holds", holds)
    broker = Broker(bytes_in_per_second=KIB)
    async with connected(broker) as (client,):
        await produce(client, 100 * KIB)
        held = produce(client, 10)
        await is_held.wait()
        await broker.registry.close(30)
        with pytest.raises(FlyqError):
            await held
