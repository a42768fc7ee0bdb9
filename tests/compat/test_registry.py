"""The schema registry during an upgrade, and while a broker without one leads its topic."""

from __future__ import annotations

import contextlib
import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from flyq import TopicPartition, codecs
from tests.compat.deployment import deploy, replace, start
from tests.compat.versions import CURRENT, Version, on_releases
from tests.support.clusters.cluster import ProcessCluster
from tests.support.registry import Registry, record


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


@pytest.mark.extended
@pytest.mark.slow
@on_releases("0.11.0")
async def test_a_write_that_an_old_leader_accepted_stops_registrations(release, previous, tmp_path):
    async with running(previous, tmp_path / "cluster") as cluster:
        first = await Registry(cluster.nodes[1].address).register("ours", record("ours"))
        old = await cluster.leader("_schemas")
        registry, client = Registry(cluster.others(old)[0].address), await cluster.client()
        await replace(cluster, CURRENT, *cluster.others(old))
        await replace(cluster, release, old)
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
