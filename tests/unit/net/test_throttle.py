"""Quota throttling on connections: a client over its quota receives a throttle time and delays no others."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from flyq.model.errors import BrokerBusy, ConnectionLost, FlyqError, QuotaExceeded
from flyq.model.limits import KIB, MIB
from flyq.model.messages.core import (
    ApiVersionsResponse,
    FetchRequest,
    FetchResponse,
    MetadataRequest,
    MetadataResponse,
    ProducePartition,
    ProduceRequest,
    ProduceResponse,
)
from flyq.model.messages.group import GroupHeartbeatRequest, GroupHeartbeatResponse
from flyq.model.messages.share import ShareAcknowledgeRequest, ShareAcknowledgeResponse
from flyq.model.security import Quota
from flyq.net.client import ClientConnection
from flyq.net.registry import ConnectionRegistry
from flyq.protocol import apis
from flyq.protocol.request import Reply, Request
from flyq.security.quotas import ClientQuota, Quotas
from tests.support.brokers.frame_server import frame_server
from tests.support.waiting import soon

RESPONSES = {
    apis.API_VERSIONS: ApiVersionsResponse(apis.api_ranges(), "1", "c", 1, 1, 1),
    apis.METADATA: MetadataResponse("c", 0, None, [], []),
    apis.PRODUCE: ProduceResponse([]),
    apis.GROUP_HEARTBEAT: GroupHeartbeatResponse(),
    apis.SHARE_ACKNOWLEDGE: ShareAcknowledgeResponse(),
}


@pytest.fixture(autouse=True)
def frequent_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flyq.net.throttle.POLL_SECONDS", 0.05)


class Broker:
    """All clients connect from this machine, so they share one quota."""

    def __init__(self, **limits: int) -> None:
        self.served: list[str] = []
        self.written: list[int] = []
        self.registry = ConnectionRegistry(self.handle)
        self.quotas = Quotas()
        self.set(**limits)

    def set(self, **limits: int) -> None:
        self.quotas.use({"address:*": Quota("address:*", limits)} if limits else {})
        self.registry.meter = self.quotas if limits else None

    @property
    def held(self) -> int:
        return sum(len(connection._waiting) for connection in self.registry.connections)

    def handle(self, request: Request) -> Reply | None:
        self.served.append(request.api.name)
        if request.api is apis.PRODUCE:
            self.written.append(len(request.payload))
            if not request.message.acks:
                return None
        if request.api is apis.FETCH:
            return Reply(FetchResponse([]), [bytes(MIB)])
        return Reply(RESPONSES[request.api])


@asynccontextmanager
async def connected(broker: Broker, clients: int = 1) -> AsyncIterator[list[ClientConnection]]:
    async with frame_server(broker.registry) as port:
        found = [await ClientConnection.open("127.0.0.1", port) for _ in range(clients)]
        try:
            yield found
        except BaseException:
            broker.set()  # or closing would wait for the held writes
            raise
        finally:
            for client in found:
                await client.aclose()


def quota_of(broker: Broker) -> ClientQuota:
    (connection,) = broker.registry.connections
    return broker.quotas.client_quota(connection.peer)


def produce(client: ClientConnection, size: int) -> asyncio.Future[object]:
    return client.start_call(apis.PRODUCE, ProduceRequest([ProducePartition(1, 0, size)]), [bytes(size)])  # type: ignore[return-value]


def send(client: ClientConnection, size: int) -> None:
    client.start_call(
        apis.PRODUCE, ProduceRequest([ProducePartition(1, 0, size)], 0), [bytes(size)], expect_reply=False
    )


async def test_the_response_gives_the_throttle_time_and_earlier_requests_are_held() -> None:
    broker = Broker(bytes_in_per_second=100 * KIB)
    async with connected(broker) as (client,):
        began = asyncio.get_running_loop().time()
        await produce(client, 120 * KIB)
        assert client.throttle.until[apis.PRODUCE.key] > began
        await produce(client, KIB)
        assert asyncio.get_running_loop().time() - began >= 0.15  # 20 KiB too much are a fifth of a second


async def test_no_throttling_without_a_quota() -> None:
    broker = Broker()
    async with connected(broker) as (client,):
        await produce(client, MIB)
        assert not client.throttle.until


async def test_connections_of_one_sender_wait_together_and_heartbeats_pass() -> None:
    broker = Broker(bytes_in_per_second=KIB)
    async with connected(broker, 2) as (one, other):
        await produce(one, 100 * KIB)
        held = produce(other, 1)
        heartbeat = GroupHeartbeatRequest(b"g", b"m", 0, 1)
        async with asyncio.timeout(8):
            await one.start_call(apis.GROUP_HEARTBEAT, heartbeat)
        assert broker.served[-2:] == ["produce", "group_heartbeat"]
        assert not held.done()
        broker.set(bytes_in_per_second=MIB)
        await held


async def test_requests_that_cannot_be_held_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flyq.net.native_throttle.MAX_THROTTLE_SECONDS", 0.2)
    broker = Broker(bytes_in_per_second=KIB)
    async with connected(broker) as (client,):
        began = asyncio.get_running_loop().time()
        await produce(client, 100 * KIB)
        calls = [produce(client, 10) for _ in range(5)]
        for call in calls:
            with pytest.raises(BrokerBusy, match="retry in"):
                await call
        assert client.throttle.until[apis.PRODUCE.key] > began + 60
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


async def test_a_stop_does_not_wait_for_held_requests() -> None:
    broker = Broker(bytes_in_per_second=KIB)
    async with connected(broker) as (client,):
        await produce(client, 100 * KIB)
        held = produce(client, 10)
        await soon(lambda: broker.held == 1)
        await broker.registry.close(30)
        with pytest.raises(FlyqError):
            await held


@pytest.mark.parametrize("memory", [MIB, 64 * MIB])
async def test_unacknowledged_writes_are_never_refused(monkeypatch: pytest.MonkeyPatch, memory: int) -> None:
    monkeypatch.setattr("flyq.net.native_throttle.MAX_THROTTLE_SECONDS", 0.0)
    broker, sizes = Broker(bytes_in_per_second=4 * MIB), [300 * KIB + n for n in range(18)]
    broker.registry.budget.limit = memory
    async with connected(broker) as (client,):
        for size in sizes:
            send(client, size)
        await client.aclose()
        assert broker.written == sizes


async def test_a_muted_connection_does_not_keep_scarce_memory() -> None:
    broker = Broker(bytes_in_per_second=KIB)
    broker.registry.budget.limit = 4 * MIB
    async with connected(broker) as (client,):
        await produce(client, 100 * KIB)
        for size in (2 * MIB, 3 * MIB):
            send(client, size)
        await soon(lambda: len(broker.written) == 2)
        (connection,) = broker.registry.connections
        assert broker.registry.budget.used == 0 and not connection._reading
        broker.set()


async def test_a_write_does_not_overtake_a_refused_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flyq.net.native_throttle.MAX_THROTTLE_SECONDS", 0.0)
    monkeypatch.setattr("flyq.net.native_throttle.BACKLOG_SECONDS", 60.0)
    broker = Broker(bytes_in_per_second=KIB)
    async with connected(broker) as (client,):
        await produce(client, 100 * KIB)
        with pytest.raises(BrokerBusy):
            await produce(client, 1)
        broker.set(bytes_in_per_second=MIB)
        with pytest.raises(BrokerBusy):
            await produce(client, 2)
        flood = [produce(client, 3) for _ in range(300)]
        errors = await asyncio.gather(*flood, return_exceptions=True)
        assert isinstance(errors[-1], ConnectionLost) and broker.written == [100 * KIB]


@pytest.mark.skipif(sys.platform != "linux", reason="needs POLLRDHUP")
async def test_a_held_write_is_dropped_only_if_its_client_left_and_would_resend_it() -> None:
    broker = Broker(bytes_in_per_second=KIB)
    async with connected(broker) as (client,):
        (connection,) = broker.registry.connections
        await produce(client, 100 * KIB)
        abandoned = produce(client, 1)
        send(client, 2)
        await soon(lambda: bool(connection._waiting))
        client.abort()
        await asyncio.gather(abandoned, connection.closed, return_exceptions=True)
        assert broker.written == [100 * KIB, 2]


@pytest.mark.parametrize("end", ["stop", "stop with unread responses", "reset"])
async def test_held_unacknowledged_writes_outlast_timeouts_and_their_connection(end: str) -> None:
    broker, sizes = Broker(bytes_in_per_second=KIB), [100 * KIB, 1, 2]
    async with connected(broker) as (client,):
        (connection,) = broker.registry.connections
        for size in sizes:
            send(client, size)
        await soon(lambda: connection._throttle.throttled_frames == 2)
        client.last_received = 0.0
        connection.check_deadlines(asyncio.get_running_loop().time() + 600)
        await soon(lambda: client.last_received > 0)  # a heartbeat
        if end == "stop with unread responses":
            connection.pause_writing()
        if end != "reset":
            sizes += [MIB, 3]
            send(client, MIB)
            send(client, 3)
            await broker.registry.close()
        else:
            connection.abort()
        await connection.closed
        assert broker.written == sizes and broker.registry.budget.used == 0


def fetch(client: ClientConnection) -> asyncio.Future[object]:
    return client.start_call(apis.FETCH, FetchRequest([]))  # type: ignore[return-value]


@pytest.mark.parametrize("limit", ["bytes_in_per_second", "bytes_out_per_second"])
async def test_requests_that_a_quota_does_not_measure_overtake_held_ones(limit: str) -> None:
    broker = Broker(**{limit: KIB})
    async with connected(broker) as (client,):
        calls = [lambda: produce(client, MIB), lambda: fetch(client)]
        measured, other = calls if limit == "bytes_in_per_second" else reversed(calls)
        await measured()
        held = [measured(), measured()]
        for _ in range(2):
            await other()
            await client.start_call(apis.METADATA, MetadataRequest())
        assert broker.held == 2 and len(client.throttle.until) == 1
        broker.set(**{limit: 1000 * MIB})
        await asyncio.gather(client.start_call(apis.METADATA, MetadataRequest()), *held)


async def test_only_a_heartbeat_overtakes_a_request_quota_and_a_login_overtakes_nothing() -> None:
    broker, heartbeat = Broker(requests_per_second=1), GroupHeartbeatRequest(b"g", b"m", 0, 1)
    async with connected(broker) as (client,):
        quota_of(broker).received(0, asyncio.get_running_loop().time(), requests=100)
        held = [fetch(client), produce(client, 1), client.start_call(apis.METADATA, MetadataRequest())]
        await client.start_call(apis.GROUP_HEARTBEAT, heartbeat)
        held.append(client.start_call(apis.API_VERSIONS, apis.API_VERSIONS.request()))
        await soon(lambda: broker.held == 4)
        broker.set()
        await asyncio.gather(*held)
        assert broker.served[-4:] == ["fetch", "produce", "metadata", "api_versions"]


async def test_heartbeats_and_renewals_use_up_a_request_quota_without_accumulating_debt() -> None:
    broker, clock = Broker(requests_per_second=1), asyncio.get_running_loop().time
    async with connected(broker) as (client,):
        for _ in range(50):
            began = clock()
            await client.start_call(apis.GROUP_HEARTBEAT, GroupHeartbeatRequest(b"g", b"m", 0, 1))
            await client.start_call(apis.SHARE_ACKNOWLEDGE, ShareAcknowledgeRequest(b"g", []))
        assert quota_of(broker).wait(clock()) <= 1
        assert quota_of(broker).wait(began) > 0 or clock() - began >= 1


async def test_a_released_client_is_paused_only_if_it_only_writes() -> None:
    broker, reports = Broker(bytes_in_per_second=KIB, bytes_out_per_second=KIB), []
    async with connected(broker) as (client,):
        (connection,) = broker.registry.connections
        client._on_throttling = lambda _, throttling: reports.append(throttling)
        await produce(client, MIB)
        await client.start_call(apis.METADATA, MetadataRequest())
        await fetch(client)
        assert [report.throttle_ms > 0 for report in reports] == [True, False, False]
        assert connection._throttle.report(apis.PRODUCE.key).throttle_ms == 0


async def test_removing_the_last_quota_does_not_let_a_write_overtake_a_refused_one(monkeypatch) -> None:
    monkeypatch.setattr("flyq.net.native_throttle.MAX_THROTTLE_SECONDS", 0.0)
    monkeypatch.setattr("flyq.net.native_throttle.BACKLOG_SECONDS", 60.0)
    broker = Broker(bytes_in_per_second=KIB)
    async with connected(broker) as (client,):
        await produce(client, MIB)
        for _ in range(2):
            with pytest.raises(BrokerBusy):
                await produce(client, 1)
            broker.set()


@pytest.mark.parametrize(("size", "count"), [(1000, 2000), (MIB, 20)])
async def test_reading_ahead_of_held_writes_is_bounded(size: int, count: int) -> None:
    broker = Broker(bytes_in_per_second=KIB)
    async with connected(broker) as (client,):
        (connection,) = broker.registry.connections
        await produce(client, MIB)
        for _ in range(count):
            send(client, size)
        await soon(lambda: not connection._reading)
        assert broker.held < count / 2 and broker.written == [MIB]
        broker.set()
    assert len(broker.written) == 1 + count
