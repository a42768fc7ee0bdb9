"""Releases refuse a directory with an append journal, and open it again after a clean stop (S14)."""

from __future__ import annotations

import asyncio

import pytest

from tests.compat.deployment import deploy, launch, start
from tests.compat.versions import CURRENT, on_releases
from tests.integration.broker.test_append_journal import PARTITIONS, write_until

pytestmark = pytest.mark.slow


@on_releases("0.4.0")
async def test_a_rollback_needs_a_clean_stop_or_a_replay(release, tmp_path):
    async with deploy(CURRENT, tmp_path, "standalone") as cluster:
        [node], client = cluster.nodes.values(), await cluster.client()
        await client.admin.create_topics({"t": {"num_partitions": PARTITIONS}})
        journal = node.data / "append-journal"
        count = await write_until(client, journal.exists)
        await node.kill()
        await launch(release, node)
        node.expect_running = False
        assert await node.wait_for_exit() != 0
        assert "has data format 4" in node.tail()

        await CURRENT.run("flyq", "log", "replay", node.data)
        await start(release, node)
        assert await node.stop() == 0
        await start(CURRENT, node)
        count += await write_until(client, journal.exists)
        assert await node.stop() == 0
        await start(release, node)
        async with asyncio.timeout(60), client.consumer("t", auto_offset_reset="earliest") as consumer:
            assert [(await consumer.getone()).value for _ in range(count)] == [b"x"] * count
