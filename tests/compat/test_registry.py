"""The schema registry while a broker of the previous release leads its topic."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from flyq import TopicPartition
from tests.compat.deployment import replace
from tests.compat.versions import Version
from tests.support.clusters.cluster import ProcessCluster
from tests.support.registry import Registry, record


@pytest.mark.slow
async def test_a_write_that_an_old_leader_accepted_stops_registrations(previous: Version, tmp_path: Path) -> None:
    async with ProcessCluster(tmp_path / "cluster", shim=False) as cluster:
        first = await Registry(cluster.nodes[1].address).register("ours", record("ours"))
        old = await cluster.leader("_schemas")
        registry, client = Registry(cluster.others(old)[0].address), await cluster.client()
        await replace(cluster, previous, old)
        await cluster.in_sync()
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
