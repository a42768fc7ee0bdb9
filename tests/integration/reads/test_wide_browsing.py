"""Lookups and backward reads of many partitions equal a full scan, and share their requests."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest

import flyq
from flyq import ConsumerRecord, TopicPartition
from flyq.app.broker import Broker
from flyq.app.config import BrokerConfig, BrokerSection, ListenSection
from flyq.broker.services.reads import lookup as lookup_service
from flyq.client.api import Client
from flyq.model.errors import UnknownPartition
from flyq.model.messages.lookup import LookupPartition, LookupRequest
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from flyq.records.reader import read_records
from flyq.replica.maintenance import lookups
from tests.support.waiting import until

pytestmark = pytest.mark.slow

PARTITIONS = 70
TPS = [TopicPartition("t", number) for number in range(PARTITIONS)]
WRITTEN = [number for number in range(PARTITIONS) if number % 10 != 9]


@pytest.fixture
async def broker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Broker]:
    monkeypatch.setattr(lookups, "LOOKUP_SECONDS", 3_600)  # a busy machine must not add requests
    config = BrokerConfig(broker=BrokerSection(data_dir=str(tmp_path)), listen=ListenSection(port=0))
    async with Broker(config) as running:
        yield running


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    """Each written partition has a plain, a committed and an aborted record. Timestamps repeat across partitions."""
    async with flyq.connect(broker.address, retry_backoff_ms=5) as client:
        configs = {"index.secondary": "key", "retention.ms": "-1"}
        await client.admin.create_topics({"t": {"num_partitions": PARTITIONS, "configs": configs}})

        async def write(producer: flyq.Producer, step: int) -> None:
            for number in WRITTEN:
                key, timestamp = b"k%d." % (number % 32), 1_700_000_000_000 + 3 * step + number % 7
                await producer.send("t", bytes([step]) * 3000, key=key, partition=number, timestamp=timestamp)
            await producer.flush()

        async with client.producer() as producer:
            await write(producer, 0)
        async with client.producer(transactional_id="writer") as producer:
            async with producer.transaction():
                await write(producer, 1)
            with pytest.raises(ZeroDivisionError):
                async with producer.transaction():
                    await write(producer, 2)
                    raise ZeroDivisionError
        async with client.consumer() as consumer:

            async def has_markers() -> bool:
                return sum((await consumer.end_offsets(TPS)).values()) == 5 * len(WRITTEN)

            await until(has_markers, "both transactions have ended")
        yield client


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The APIs of the requests that clients send."""
    names, start_call = [], ClientConnection.start_call

    def counted(self: ClientConnection, api: apis.Api, *arguments: Any, **options: Any) -> Any:
        names.append(api.name)
        return start_call(self, api, *arguments, **options)

    monkeypatch.setattr(ClientConnection, "start_call", counted)
    return names


async def scan(client: Client, *, newest_first: bool = True) -> list[ConsumerRecord]:
    records = [record async for batch in client.read("t") for record in batch.records]
    assert len(records) == 2 * len(WRITTEN)
    return sorted(records, key=lambda it: (-it.timestamp if newest_first else it.timestamp, it.partition))


async def test_backwards_equals_a_scan(client: Client, requests: list[str]) -> None:
    expected = await scan(client)
    async with client.consumer() as consumer:
        assert [record async for record in consumer.backwards(1000, *TPS)] == expected
        assert [record async for record in consumer.backwards(5, *TPS)] == expected[:5]
    async with client.consumer(fetch_max_bytes=10_000) as consumer:  # a response has room for only some partitions
        assert [record async for record in consumer.backwards(1000, *TPS)] == expected
    async with client.producer() as producer:
        for number in range(PARTITIONS):
            await producer.send("t", b"new", partition=number, timestamp=1_800_000_000_000 + number)
    async with client.consumer() as consumer:
        requests.clear()
        assert [record.partition async for record in consumer.backwards(1, *TPS)] == [PARTITIONS - 1]
        assert requests.count("fetch") == 2


async def test_a_lookup_takes_one_request(client: Client, requests: list[str]) -> None:
    for newest_first in (True, False):
        expected = await scan(client, newest_first=newest_first)
        requests.clear()
        found = [record async for record in client.lookup("t", "key", "k", prefix=True, newest_first=newest_first)]
        assert found == expected
        assert requests.count("lookup") == 1


@pytest.mark.parametrize(
    ("module", "limit", "value"),
    [
        (lookup_service, "MAX_LOOKUP_BYTES", 70_000),
        (lookups, "_MAX_REQUEST_HITS", 1),
        (lookups, "MAX_LOOKUP_SCAN_BYTES", 1),
    ],
)
async def test_deferred_partitions_are_asked_for_again(client, requests, monkeypatch, module, limit, value) -> None:
    monkeypatch.setattr(module, limit, value)
    assert [record async for record in client.lookup("t", "key", "k", prefix=True)] == await scan(client)
    assert requests.count("lookup") > 1


async def test_an_error_affects_only_its_partition(client: Client) -> None:
    cluster = client._require_open_cluster()
    topic_id, connection = (await cluster.topic("t")).topic_id, await cluster.any_connection()
    request = LookupRequest([LookupPartition(topic_id, number) for number in (1, PARTITIONS, 2, 33)], "key", b"k1.")
    response, payload = await connection.start_call(apis.LOOKUP, request)
    assert [(it.partition, it.error, it.offsets) for it in response.partitions] == [
        (1, 0, [0, 1]), (PARTITIONS, UnknownPartition.code, []), (2, 0, []), (33, 0, [0, 1]),
    ]  # fmt: skip
    assert [record.timestamp % 100 for record in read_records(payload)] == [1, 4, 5, 8]


async def test_http_searches_many_partitions_with_one_request(broker: Broker, client: Client, monkeypatch) -> None:
    searched, look_up = [], lookups.Lookups.look_up

    def counted(self: lookups.Lookups, queries: Any, *arguments: Any) -> Any:
        searched.append(len(queries))
        return look_up(self, queries, *arguments)

    monkeypatch.setattr(lookups.Lookups, "look_up", counted)
    monkeypatch.setattr("flyq.gateway.rest.lookup._PAGE_SECONDS", 3_600)
    url = f"http://{broker.address}/v1/topics/t/lookup?field=key&value=k5."
    async with aiohttp.ClientSession() as session, session.get(url) as response:
        page = await response.json()
    found = [(record["partition"], record["offset"]) for record in page["records"]]
    assert (found, page["cursor"]) == ([(5, 1), (5, 0), (37, 1), (37, 0)], "")
    assert searched == [64, PARTITIONS - 64]
