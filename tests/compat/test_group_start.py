"""A group with default settings skips nothing during and after a rolling upgrade."""

import asyncio
from pathlib import Path

import pytest

from tests.compat.deployment import deploy, start
from tests.compat.versions import CURRENT, TIMEOUT, Version, on_releases
from tests.support.cluster import ProcessCluster

pytestmark = pytest.mark.slow


async def write_then_read(cluster: ProcessCluster, partitions: int, value: bytes) -> None:
    client = await cluster.client()
    async with client.producer() as producer:
        for partition in range(partitions):
            await producer.send_and_wait("t", value, partition=partition)
    async with client.consumer("t", group_id="g") as consumer:
        assert [(await consumer.getone()).value for _ in range(partitions)] == [value] * partitions


@on_releases("0.1.0")
async def test_start_offsets_across_a_rolling_upgrade(release: Version, tmp_path: Path) -> None:
    async with deploy(release, tmp_path, "cluster") as cluster, asyncio.timeout(TIMEOUT):
        client = await cluster.client()
        await client.admin.create_topics({"t": {"num_partitions": 1}})
        for partitions, node in enumerate(cluster.nodes.values(), 2):
            await client.admin.create_partitions("t", partitions)
            async with client.consumer("t", group_id="g", enable_auto_commit=False):
                pass
            assert await node.stop() == 0
            await start(CURRENT, node)
            await cluster.in_sync()
            await write_then_read(cluster, partitions, b"step %d" % partitions)
        await client.admin.create_partitions("t", 6)
        await write_then_read(cluster, 6, b"upgraded")
