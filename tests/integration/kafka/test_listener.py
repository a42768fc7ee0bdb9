"""The Kafka listener's framing, limits, version negotiation and Metadata."""

from __future__ import annotations

import asyncio
import logging
import struct
from pathlib import Path

import pytest

import flyq
from flyq.app.config import KafkaSection, LimitsSection
from flyq.host.ports import free_ports
from flyq.kafka.codec import decode
from flyq.kafka.tables.handshake import ApiVersion, ApiVersionsRequest, ApiVersionsResponse
from flyq.kafka.tables.metadata import MetadataRequest, MetadataRequestTopic
from flyq.model.errors import BrokerUnreachable
from tests.support.kafka.listener import kafka_broker, raw_client, request_bytes, sized
from tests.support.kafka.requests import fetch_request


def named(*names: str, create: bool = True) -> MetadataRequest:
    return MetadataRequest([MetadataRequestTopic(name=name) for name in names], create)


async def test_an_unknown_api_versions_version_gets_the_supported_ranges(tmp_path: Path) -> None:
    async with kafka_broker(tmp_path) as broker, raw_client(broker.kafka_address) as raw:
        raw.writer.write(request_bytes(ApiVersionsRequest(), 99))
        response = decode(ApiVersionsResponse, 0, False, (await raw.frame())[4:])
        assert response.error_code == 35 and ApiVersion(18, 0, 4) in response.api_keys
        assert (await raw.call(ApiVersionsRequest())).api_keys == response.api_keys


async def test_metadata_creates_and_describes_topics(tmp_path: Path) -> None:
    section = KafkaSection(enabled=True, port=0, num_partitions=3)
    async with kafka_broker(tmp_path, kafka=section) as broker, raw_client(broker.kafka_address) as raw:
        assert (await raw.call(named("a", create=False))).topics[0].error_code == 3
        response = await raw.call(named("a", "a", "a b", "__cluster_metadata", "x" * 300))
        codes = sorted((topic.name, topic.error_code) for topic in response.topics)
        assert codes == [("__cluster_metadata", 17), ("a", 0), ("a b", 17), ("x" * 300, 17)]
        assert [f"{node.host}:{node.port}" for node in response.brokers] == [broker.kafka_address]
        [topic] = (await raw.call(MetadataRequest())).topics
        assert [partition.leader_id for partition in topic.partitions] == [1, 1, 1]
        assert (await raw.call(MetadataRequest([MetadataRequestTopic(topic.topic_id)]))).topics == [topic]
        assert (await raw.call(MetadataRequest([MetadataRequestTopic(b"x" * 16)]))).topics[0].error_code == 100
        assert [len((await raw.call(named(), version)).topics) for version in (0, 1)] == [1, 0]


async def test_the_topic_of_schemas_is_not_created_automatically(tmp_path: Path) -> None:
    async with kafka_broker(tmp_path) as broker, raw_client(broker.kafka_address) as raw:
        response = await raw.call(named("_schemas", "a"))
        assert sorted((topic.name, topic.error_code) for topic in response.topics) == [("_schemas", 3), ("a", 0)]


async def test_automatic_creation_can_be_disabled(tmp_path: Path) -> None:
    section = KafkaSection(enabled=True, port=0, auto_create_topics=False)
    async with kafka_broker(tmp_path, kafka=section) as broker, raw_client(broker.kafka_address) as raw:
        response = await raw.call(named(*map(str, range(1500))))
        assert [topic.error_code for topic in response.topics] == [3] * 1500


async def test_a_flyq_client_is_told_that_this_is_the_kafka_port(tmp_path: Path) -> None:
    async with kafka_broker(tmp_path) as broker:
        with pytest.raises(BrokerUnreachable, match="this is the Kafka port") as raised:
            await flyq.connect(broker.kafka_address).start()
        assert "TLS" not in raised.value.message
        with pytest.raises(BrokerUnreachable, match="uses TLS and is not a Kafka port"):
            await flyq.connect(broker.kafka_address, ssl=True).start()


async def test_invalid_requests_close_the_connection(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    cases = {
        struct.pack(">ihh", 2**31 - 1, 0, 3): "at most 33554432 bytes",
        struct.pack(">ihh", 9 << 20, 3, 1): "at most 8388608 bytes",
        struct.pack(">ihh", -1, 0, 3): "invalid Kafka request size",
        b"\x16\x03\x01\x02\x00\x01\x00\x01": "the client uses TLS",
        sized(struct.pack(">hhih", 999, 0, 1, -1)): "API 999 is not supported",
        sized(struct.pack(">hhih", 3, 99, 1, -1)): "version 99 of Kafka API Metadata",
        sized(struct.pack(">hhih", 3, 1, 1, 50)): "truncated",
        sized(struct.pack(">hhihi", 3, 1, 1, -1, 2**31 - 1)): "array items",
        sized(struct.pack(">hhihihB", 3, 1, 1, -1, 1, 1, 255)): "UTF-8",
    }
    caplog.set_level(logging.INFO, "flyq.net")
    async with kafka_broker(tmp_path) as broker:
        registry = broker.core.registry
        for data, reason in cases.items():
            async with raw_client(broker.kafka_address) as raw:
                raw.writer.write(data)
                assert await raw.is_closed() and reason in caplog.text
    assert registry.budget.used == 0


async def test_the_native_port_explains_itself_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async with kafka_broker(tmp_path) as broker:
        for request in (ApiVersionsRequest(), MetadataRequest()):
            async with raw_client(broker.address) as raw:
                raw.send(request)
                assert await raw.is_closed()
    assert caplog.text.count("start the broker with --kafka") == 1


async def test_a_stop_completes_waiting_fetches_and_leaves_nothing(tmp_path: Path) -> None:
    tasks = asyncio.all_tasks()
    async with kafka_broker(tmp_path) as broker, raw_client(broker.kafka_address) as raw:
        registry = broker.core.registry
        await raw.call(named("t"))
        raw.send(fetch_request("t", 60_000), 12)
        async with asyncio.timeout(60):
            while not registry.budget.used:  # noqa: ASYNC110
                await asyncio.sleep(0)
        await broker.stop()
        assert (await raw.receive()).responses and await raw.is_closed()
    assert not registry.connections and registry.budget.used == 0 and asyncio.all_tasks() == tasks


async def test_the_advertised_address_and_a_port_in_use(tmp_path: Path) -> None:
    [port] = free_ports(1)
    section = KafkaSection(True, port, "broker.example:1234")
    async with kafka_broker(tmp_path, kafka=section), raw_client(f"127.0.0.1:{port}") as raw:
        assert [(node.host, node.port) for node in (await raw.call(named())).brokers] == [("broker.example", 1234)]
        with pytest.raises(BrokerUnreachable, match="--kafka-port"):
            await kafka_broker(tmp_path / "other", kafka=section).start()


async def test_both_ports_share_the_connection_limit(tmp_path: Path) -> None:
    limits = LimitsSection(max_connections=1)
    async with kafka_broker(tmp_path, limits=limits) as broker, raw_client(broker.kafka_address) as first:
        await first.call(ApiVersionsRequest())
        async with raw_client(broker.kafka_address) as second, raw_client(broker.address) as native:
            assert await second.is_closed()
            assert b"503" in await native.reader.readline()
