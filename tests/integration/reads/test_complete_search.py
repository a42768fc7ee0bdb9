"""Reads over HTTP find binary fields, and say what they have cut or could not reach."""

from __future__ import annotations

import aiohttp
import pytest

import flyq
from tests.support.kafka.listener import kafka_broker

pytestmark = pytest.mark.slow


@pytest.fixture
async def rig(tmp_path):
    async with (
        kafka_broker(tmp_path) as broker,
        flyq.connect(broker.address) as client,
        aiohttp.ClientSession(f"http://{broker.address}") as http,
    ):

        async def get(path):
            async with http.get(path) as response:
                return await response.json()

        await client.admin.create_topics({"t": {"num_partitions": 2, "configs": {"index.secondary": "key"}}})
        yield client, get


async def test_records_behind_an_open_transaction_are_reported(rig):
    client, get = rig
    reads = ("/v1/topics/t/records?partial=1&key=k", "/v1/topics/t/lookup?partial=1&field=key&value=k")
    async with client.producer(transactional_id="slow") as slow, client.producer() as producer, slow.transaction():
        await slow.send_and_wait("t", b"open", partition=1)
        await producer.send_and_wait("t", b"v", key=b"k", partition=1)
        for path in (*reads, "/v1/dead-letters/t"):
            assert (await get(path))["held_back"] == [{"partition": 1, "offset": 0, "end": 2}], path
        for path in reads:
            found = await get(f"{path}&isolation_level=read_uncommitted")
            assert (len(found["records"]), "held_back" in found) == (1, False), path


async def test_binary_and_long_fields(rig):
    client, get = rig
    async with client.producer() as producer:
        for data in (b"\xbe\xef", b"be ef", b"\xbe\xef" * 200, "ü".encode() * 600):
            headers = {"flyq-topic": "s", "id": data, "flyq-error": "E" * 300}
            await producer.send("t", data, key=data, headers=headers, partition=0)

    for query, offsets in {
        "records?key_hex=beef": [0],
        "records?key=be ef&key_hex=be ef": [0, 1],
        "records?header=id&header_hex=beef": [0],
        "records?header=id=be ef&header_hex=beef": [0, 1],
        "records?value_hex=efbe": [2],
        "lookup?field=key&value_hex=beef&prefix=1": [2, 0],
        "lookup?field=key&value=be ef&value_hex=beef": [1, 0],
        "records?value=c3 bc&value_hex=c3bc": [],
        "records?value_hex=c3bc": [3],
    }.items():
        assert [it["offset"] for it in (await get(f"/v1/topics/t/{query}"))["records"]] == offsets, query
    for query in ("records?key_hex=d", "records?header_hex=de", "lookup?field=key&value_hex=6"):
        assert "_hex" in (await get(f"/v1/topics/t/{query}"))["error"]["message"]

    [record] = (await get("/v1/topics/t/records?from=2&limit=1&cut=300"))["records"]
    assert record["cut"] == {"key": 400, "value": 400, "header_values": [[1, 400]]}
    letters = (await get("/v1/dead-letters/t"))["letters"]
    assert [it["key"] for it in letters] == ["ü" * 249 + "…", ("be ef " * 50)[:249] + "…", "be ef", "be ef"]
    assert letters[0]["error"] == "E" * 249 + "…"


async def test_measuring_a_lag_does_not_make_a_client_a_reader(rig):
    client, get = rig
    async with client.producer() as producer:
        await producer.send("t", b"v", partition=0, headers={"flyq-topic": "s"})
    await client.admin.reset_group_offsets("g", {flyq.TopicPartition("t", 0): 0})

    async def users():
        return len((await get("/v1/clients?topic=t"))["clients"])

    assert (await get("/v1/groups/g"))["lag"] == 1 and (await get("/v1/dead-letters/t"))["letters"]
    assert await users() == 1  # the producer
    await get("/v1/topics/t/records?monitoring=1")
    assert await users() == 2
