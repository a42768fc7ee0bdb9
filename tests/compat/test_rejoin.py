"""Brokers lose their disks during a rolling upgrade."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from tests.compat.deployment import replace, start
from tests.compat.versions import CURRENT, Version
from tests.support.clusters.cluster import ProcessCluster

pytestmark = pytest.mark.slow


async def test_each_version_rejoins_under_a_leader_of_the_other(previous: Version, tmp_path: Path) -> None:
    cluster = ProcessCluster(tmp_path / "cluster", 3, shim=False)
    async with AsyncExitStack() as stack:
        stack.push_async_callback(cluster.close)
        await start(previous, *cluster.nodes.values())
        await (await cluster.client()).admin.create_topics({"kept": None})
        one, two, three = cluster.nodes.values()
        await replace(cluster, CURRENT, one, two)
        for leader, lost, version in ((three, one, CURRENT), (one, two, previous)):
            await cluster.make_raft_leader(leader)
            await lost.kill()
            lost.wipe()
            await start(version, lost)
            await cluster.in_sync()
        await three.kill()  # the two that rejoined are now the quorum
        await cluster.make_raft_leader(two)
        assert "kept" in {partition.topic for partition in await cluster.partitions()}
