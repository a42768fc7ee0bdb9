"""Brokers with the Kafka listener, and a client that sends single Kafka requests."""

from __future__ import annotations

import asyncio
import contextlib
import struct
from collections import deque
from collections.abc import AsyncIterator
from pathlib import Path
from ssl import SSLContext
from typing import Any

from flyq.app.broker import Broker
from flyq.app.config import BrokerConfig, BrokerSection, KafkaSection, LimitsSection, ListenSection, StorageSection
from flyq.host.ports import free_ports
from flyq.kafka.api import Api
from flyq.kafka.apis import API_VERSIONS, APIS
from flyq.kafka.codec import Message, decode, encode
from flyq.kafka.wire import pack_string
from tests.support.clusters.cluster import TIMEOUT, Node, ProcessCluster
from tests.support.timeouts import LONG_MS

_BY_REQUEST = {api.request: api for api in APIS.values()}


def kafka_broker(directory: Path, **sections: Any) -> Broker:
    """An in-process broker on free ports, for `async with`. `sections` replace those of its configuration."""
    defaults = {
        "broker": BrokerSection(data_dir=str(directory / "data")),
        "listen": ListenSection(port=0),
        "kafka": KafkaSection(enabled=True, port=0),
        "storage": StorageSection(reserve_bytes=0),
        # A test may connect and then build a large request, which blocks the broker's event loop meanwhile.
        "limits": LimitsSection(hello_timeout_ms=LONG_MS),
    }
    return Broker(BrokerConfig(**(defaults | sections)))


class KafkaCluster(ProcessCluster):
    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        planned = "".join((node.directory / "flyq.toml").read_text() for node in self.nodes.values())
        unused = [port for port in free_ports(4 * len(self.nodes)) if str(port) not in planned]
        for node, port in zip(self.nodes.values(), unused, strict=False):
            node.settings |= {"FLYQ_KAFKA__ENABLED": "true", "FLYQ_KAFKA__PORT": str(port)}
        self.kafka_bootstrap = ",".join(map(self.kafka_address, self.nodes.values()))

    def kafka_address(self, node: Node) -> str:
        return f"{node.host}:{node.settings['FLYQ_KAFKA__PORT']}"


def sized(data: bytes) -> bytes:
    return len(data).to_bytes(4) + data


def request_bytes(request: Message, version: int, correlation_id: int = 0) -> bytes:
    api = _BY_REQUEST[type(request)]
    flexible = api.is_flexible(version)
    header = struct.pack(">hhi", api.key, version, correlation_id) + pack_string("raw", False) + b"\0" * flexible
    return sized(header + encode(request, version, flexible))


class RawClient:
    """A client that sends single Kafka requests, by default in the highest supported version."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.reader, self.writer = reader, writer
        self._sent = 0
        self._expected: deque[tuple[Api, int, int]] = deque()

    def send(self, request: Message, version: int | None = None) -> None:
        api = _BY_REQUEST[type(request)]
        version = api.versions[1] if version is None else version
        self._sent += 1
        self.writer.write(request_bytes(request, version, self._sent))
        if getattr(request, "acks", None) != 0:
            self._expected.append((api, version, self._sent))

    async def receive(self) -> Any:
        """Read the next response, and assert that it is in order and re-encodes to the same bytes."""
        data = await self.frame()
        api, version, correlation_id = self._expected.popleft()
        assert int.from_bytes(data[:4]) == correlation_id
        flexible = api.is_flexible(version)
        body = data[5 if flexible and api is not API_VERSIONS else 4 :]
        response = decode(api.response, version, flexible, body)
        assert encode(response, version, flexible) == body
        return response

    async def call(self, request: Message, version: int | None = None) -> Any:
        self.send(request, version)
        return await self.receive()

    async def frame(self) -> bytes:
        async with asyncio.timeout(TIMEOUT):
            return await self.reader.readexactly(int.from_bytes(await self.reader.readexactly(4)))

    async def is_closed(self) -> bool:
        """Wait for the next byte; true if the broker closes the connection instead."""
        try:
            return await asyncio.wait_for(self.reader.read(1), TIMEOUT) == b""
        except ConnectionError:
            return True


@contextlib.asynccontextmanager
async def raw_client(address: str, tls: SSLContext | None = None) -> AsyncIterator[RawClient]:
    host, _, port = address.rpartition(":")
    reader, writer = await asyncio.open_connection(host, int(port), ssl=tls)
    try:
        yield RawClient(reader, writer)
    finally:
        writer.transport.abort()
        with contextlib.suppress(OSError):
            await writer.wait_closed()
