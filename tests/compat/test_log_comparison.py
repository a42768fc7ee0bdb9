"""A reverted disk during a rolling upgrade loses no records (L13), and undoes no deletion (L16)."""

import asyncio

import pytest

from flyq.model.ids import TopicPartition
from tests.compat.deployment import deploy, replace, start
from tests.compat.versions import CURRENT
from tests.support.clusters.disk_snapshots import PARTITIONS, revert, snapshot, write

pytestmark = pytest.mark.slow


async def test_an_upgraded_cluster_survives_a_reverted_disk(previous, tmp_path):
    async with deploy(previous, tmp_path, "cluster") as cluster:
        one, two, three = cluster.nodes.values()
        client = await cluster.client()
        await client.admin.create_topics(["before"])
        await replace(cluster, CURRENT, two)
        written = await snapshot(cluster, two)
        await replace(cluster, CURRENT, one, three)
        written |= await write(cluster, "late")
        await asyncio.gather(one.kill(), two.kill(), three.kill())
        revert(cluster, two)
        await start(CURRENT, one, two, three)
        await cluster.in_sync()
        async with asyncio.timeout(60), client.consumer("orders", auto_offset_reset="earliest") as consumer:
            assert {(await consumer.getone()).value.decode() for _ in written} == written
        assert not list(tmp_path.glob("*/data/set-aside"))


async def test_a_mixed_cluster_keeps_a_deletion_and_can_roll_back(previous, tmp_path):
    async with deploy(previous, tmp_path, "cluster") as cluster:
        one, two, three = cluster.nodes.values()
        client = await cluster.client()
        await client.admin.create_topics(["before"])
        await replace(cluster, CURRENT, one, two)
        await snapshot(cluster, two)
        await client.admin.delete_records({TopicPartition("orders", partition): -1 for partition in range(PARTITIONS)})
        await asyncio.gather(one.kill(), two.kill(), three.kill())
        revert(cluster, two)
        await asyncio.gather(start(CURRENT, one, two), start(previous, three))
        await cluster.in_sync()
        written = await write(cluster, "late")
        await replace(cluster, previous, one)
        async with asyncio.timeout(60), client.consumer("orders", auto_offset_reset="earliest") as consumer:
            assert {(await consumer.getone()).value.decode() for _ in written} == written
        assert not list(tmp_path.glob("*/data/set-aside"))
