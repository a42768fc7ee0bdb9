"""A data directory on which the released broker exits because of a long topic name starts again."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import flyq
from flyq.model.limits import MAX_TOPIC_NAME
from tests.compat.deployment import deploy, start
from tests.compat.versions import CURRENT, Version, on_releases

pytestmark = pytest.mark.slow

TOPIC = "x" * MAX_TOPIC_NAME


@pytest.mark.parametrize("change", ["add partitions", "delete"])
@on_releases("0.1.0")
async def test_the_directory_starts(release: Version, tmp_path: Path, change: str) -> None:
    async with deploy(release, tmp_path, "standalone") as cluster:
        node, client = cluster.nodes[1], await cluster.client()
        admin = client.admin
        await admin.create_topics({TOPIC: {"num_partitions": 1}})
        async with client.producer() as producer:
            await producer.send_and_wait(TOPIC, b"first")
        request = asyncio.ensure_future(
            admin.delete_topics([TOPIC]) if change == "delete" else admin.create_partitions(TOPIC, 11)
        )
        assert await node.wait_for_exit() != 0
        request.cancel()
        await asyncio.gather(request, return_exceptions=True)

        await start(CURRENT, node)
        assert await admin.describe_health() == {1: []}
        if change == "delete":
            assert not list(node.data.rglob("xxx*"))
            return
        await cluster.in_sync()
        async with flyq.connect(node.address) as fresh, fresh.producer() as producer:
            offsets = [(await producer.send_and_wait(TOPIC, b"next", partition=p)).offset for p in range(11)]
        assert offsets == [1] + [0] * 10
