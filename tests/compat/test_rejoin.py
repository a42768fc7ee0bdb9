"""Brokers lose their disks during a rolling upgrade."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.compat.deployment import deploy, replace, start
from tests.compat.versions import CURRENT, Version

pytestmark = pytest.mark.slow


async def test_each_version_rejoins_under_a_leader_of_the_other(previous: Version, tmp_path: Path) -> None:
    async with deploy(previous, tmp_path / "cluster", "cluster") as cluster:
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
