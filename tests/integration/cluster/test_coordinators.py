"""`cluster rebalance` gives coordinators back to a restarted broker."""

from __future__ import annotations

import asyncio
import itertools
import zlib
from pathlib import Path

import pytest

from flyq.metadata.image.group_image import OFFSETS_TOPIC
from tests.support.clusters.cluster import TIMEOUT, ProcessCluster
from tests.support.clusters.operations import round_trip
from tests.support.clusters.scaling import shell

pytestmark = pytest.mark.slow


async def test_coordinators_move_only_on_request_and_a_member_keeps_its_position(tmp_path: Path) -> None:
    async with ProcessCluster(tmp_path / "new") as cluster:
        client = await cluster.client()

        async def third_coordinates(expected: bool) -> None:
            async def done() -> bool:
                topic = (await client.admin.describe_topics([OFFSETS_TOPIC]))[OFFSETS_TOPIC]
                return (3 in {partition.leader for partition in topic.partitions}) == expected

            await cluster.until(done, f"broker 3 coordinates: {expected}")

        await client.admin.create_topics({"orders": {"num_partitions": 4}, "events": {"num_partitions": 1}})
        await round_trip(client, b"before")
        await cluster.nodes[3].stop()
        await third_coordinates(False)
        await cluster.start([cluster.nodes[3]])
        await cluster.in_sync()
        # The busiest broker gives up its first partitions.
        group = next(name for name in map(str, itertools.count()) if zlib.crc32(name.encode()) % 16 == 0)
        options = {"group_id": group, "auto_offset_reset": "earliest", "enable_auto_commit": False}
        async with client.producer() as producer, client.consumer("events", **options) as consumer:
            await producer.send_and_wait("events", b"first")
            assert (await asyncio.wait_for(consumer.getone(), TIMEOUT)).value == b"first"
            assert await client.admin.spread_coordinators(validate_only=True)
            await third_coordinates(False)
            await shell(cluster, "flyq admin cluster rebalance --yes")
            await third_coordinates(True)
            await producer.send_and_wait("events", b"second")
            assert (await asyncio.wait_for(consumer.getone(), TIMEOUT)).value == b"second"
            await consumer.commit()
        await round_trip(client, b"after")
