"""The schema registry during an upgrade, and while a broker without one leads its topic."""

from __future__ import annotations

import contextlib
import json
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest

from flyq import TopicPartition, codecs
from flyq.model.messages.core import AlterTopicsRequest, TopicAlteration, TopicsResponse
from flyq.protocol import apis
from tests.compat.deployment import deploy, replace, start
from tests.compat.versions import CURRENT, Version
from tests.support.clusters.cluster import Node, ProcessCluster
from tests.support.registry import Registry, framed, record


@contextlib.asynccontextmanager
async def running(version: Version, directory: Path) -> AsyncIterator[ProcessCluster]:
    """Run a cluster without security. One that has run only the current version cannot take an old broker."""
    cluster = ProcessCluster(directory, shim=False)
    try:
        await start(version, *cluster.nodes.values())
        await cluster.until(cluster._know_each_other, "every broker knows of every other")
        yield cluster
    finally:
        print(cluster.logs())  # pytest shows this if the test fails
        await cluster.close()


@pytest.mark.slow
async def test_a_write_that_an_old_leader_accepted_stops_registrations(oldest, previous, tmp_path):
    async with running(previous, tmp_path / "cluster") as cluster:
        first = await Registry(cluster.nodes[1].address).register("ours", record("ours"))
        old = await cluster.leader("_schemas")
        registry, client = Registry(cluster.others(old)[0].address), await cluster.client()
        await replace(cluster, CURRENT, *cluster.others(old))
        await replace(cluster, oldest, old)
        await client.admin.elect_leaders([TopicPartition("_schemas", 0)])
        await cluster.leader("_schemas", excluding=cluster.others(old))

        async with client.producer() as producer:
            key = {"keytype": "SCHEMA", "subject": "theirs", "version": 1, "magic": 1}
            value = {"subject": "theirs", "version": 1, "id": first + 1} | record("theirs")
            await producer.send_and_wait("_schemas", json.dumps(value).encode(), key=json.dumps(key).encode())
        assert await registry.schema(first) == record("ours")["schema"]
        assert await registry.error("GET", f"/schemas/ids/{first + 1}", text="finish the upgrade") == 50301

        await old.restart()
        assert await registry.schema(first + 1) == record("theirs")["schema"]
        assert await registry.error("POST", "/subjects/next/versions", record("next"), "external") == 42205
        await registry.set_owner("flyq")
        assert await registry.register("next", record("next")) > first + 1


@pytest.mark.heavy
async def test_an_old_broker_neither_validates_nor_hides_records(oldest, previous, tmp_path, caplog):
    async with running(previous, tmp_path / "cluster") as cluster:
        value = framed(await Registry(cluster.nodes[1].address).register("t-value", record("a")))
        new = await cluster.leader("_schemas")
        client = await cluster.client()
        await client.admin.create_topics({"t": {"num_partitions": 3, "configs": {"index.secondary": "json:a"}}})
        old = cluster.others(new)[0]
        await replace(cluster, CURRENT, *cluster.others(old))
        await replace(cluster, oldest, old)
        await client.admin.elect_leaders([TopicPartition("_schemas", 0)])
        await client.admin.elect_leaders([TopicPartition("t", number) for number in range(3)])
        await cluster.until(lambda: _leads(cluster, old), "the old broker leads")
        async with client.producer() as producer:
            for number in range(3):
                await producer.send_and_wait("t", value, partition=number)

        assert len([found async for found in client.lookup("t", "json:a", "1")]) == 2
        assert "finish the upgrade" in caplog.text
        async with aiohttp.request("GET", f"http://{new.address}/v1/topics/t/lookup?field=json:a&value=1") as response:
            page = await response.json()
        assert len(page["records"]) == 2 and [row["records"] for row in page["undecoded"]] == [None]
        connection = await cluster.open(new, 30)
        try:
            request = AlterTopicsRequest([TopicAlteration("t", {"validators": "schema"})])
            (result,) = (await connection.call(apis.ALTER_TOPICS, request, TopicsResponse, timeout=30)).topics
        finally:
            connection.abort()
        assert f"broker {old.node_id} lacks schema" in result.message


@pytest.mark.slow
async def test_a_nested_message_after_a_map_keeps_its_meaning(extract, tmp_path: Path) -> None:
    members = "map<string, bool> tags = 1; message Paid { int64 paid = 1; } message Refunded { int64 refunded = 1; }"
    file = {"schemaType": "PROTOBUF", "schema": f'syntax = "proto3"; message Event {{ {members} }}'}
    async with deploy(extract("0.12.0"), tmp_path, "standalone") as cluster:
        (node,) = cluster.nodes.values()
        schema_id = await Registry(node.address).register("t-value", file)
        client = await cluster.client()
        await client.admin.create_topics({"t": {"num_partitions": 1}})
        async with client.producer() as producer:
            await producer.send_and_wait("t", schema_id.to_bytes(5) + b"\4\0\2" + b"\x08\5")

        async def values():
            batches = (await cluster.client()).read("t", value_deserializer=codecs.schema())
            return [each.value async for batch in batches for each in batch.records]

        assert await values() == [{"paid": 5}]
        await replace(cluster, CURRENT, node)
        assert await values() == [{"paid": 5}]
        assert await Registry(node.address).register("t-value", file) == schema_id


async def _leads(cluster: ProcessCluster, node: Node) -> bool:
    return any(tp.topic == "t" and it.leader == node.node_id for tp, it in (await cluster.partitions()).items())
