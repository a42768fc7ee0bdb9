"""A gateway on a free port, in front of a handler that each test chooses."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping

import pytest

from flyq.broker.monitoring.health import HealthFacts
from flyq.gateway.app import Gateway
from flyq.gateway.protocol import GatewayCounts
from flyq.model.messages import core as m
from flyq.model.plugin_status import PluginStatus
from flyq.net.registry import ConnectionRegistry
from flyq.protocol.apis import API_VERSIONS, METADATA, api_ranges
from flyq.protocol.request import Reply, Request
from flyq.telemetry.metrics import Metrics
from tests.support.loops import FACTORIES


def pytest_asyncio_loop_factories(
    config: pytest.Config, item: pytest.Item
) -> Mapping[str, Callable[[], asyncio.AbstractEventLoop]]:
    """The loops that every test here runs on: they differ in how they change a transport's protocol."""
    return FACTORIES


class GatewayServer:
    """What tests look at."""

    def __init__(self) -> None:
        self.requests: list[Request] = []
        self.facts = HealthFacts(started=True, leader=1)
        self.metrics = Metrics()
        self.counts = GatewayCounts(limit=20)
        self.partitioners: dict[str, PluginStatus] = {}
        self.registry = ConnectionRegistry(self.handle)
        self.gateway = Gateway(
            self.registry,
            lambda: self.facts,
            self.metrics,
            names=["broker-1.example"],
            counts=self.counts,
            request_timeout=0.3,
            partitioners=self.partitioners,
        )
        self.respond: Callable[[Request], Reply] | None = None

    def handle(self, request: Request) -> Reply:
        self.requests.append(request)
        if self.respond is not None:
            return self.respond(request)
        if request.api is API_VERSIONS:
            return Reply(m.ApiVersionsResponse(api_ranges(), "test", "cluster", 1, 1 << 18, 1 << 20))
        if request.api is METADATA:
            topics = [m.TopicInfo(name="orders", topic_id=7, partitions=[m.PartitionInfo(0, 1, 1, [1], [1])])]
            return Reply(m.MetadataResponse("cluster", 3, 1, [m.BrokerInfo(1, "localhost", 7171)], topics))
        raise AssertionError(request.api.name)

    @property
    def port(self) -> int:
        return self.gateway.port

    async def connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        return await asyncio.open_connection("127.0.0.1", self.port)

    async def send(self, data: bytes) -> bytes:
        """Send, then read to the end of the connection."""
        reader, writer = await self.connect()
        writer.write(data)
        async with asyncio.timeout(10):
            received = await reader.read()
        writer.close()
        return received

    async def get(self, path: str, headers: str = "", host: str = "localhost:7171") -> tuple[int, bytes]:
        request = f"GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n{headers}\r\n"
        received = await self.send(request.encode())
        head, _, body = received.partition(b"\r\n\r\n")
        return int(head.split(b" ")[1]), body


@pytest.fixture
async def server() -> AsyncIterator[GatewayServer]:
    server = GatewayServer()
    await server.gateway.listen("127.0.0.1", 0)
    yield server
    await server.gateway.stop_accepting()
    await server.registry.close(1.0)
    await server.gateway.close()
