"""Link faults during a rolling upgrade. Released brokers do not echo the times in pings (B7)."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.compat.deployment import replace
from tests.compat.versions import Version, on_releases
from tests.support.clusters.cluster import AT_LOWEST_LEVEL
from tests.support.clusters.traffic import Traffic
from tests.support.network.netns import NetnsCluster, Network
from tests.support.storage.loop_disk import require_privileges

pytestmark = pytest.mark.slow


@pytest.mark.privileged
@on_releases("0.3.0")
async def test_a_cut_off_controller_hands_over_to_a_released_broker(release: Version, tmp_path: Path) -> None:
    require_privileges("ip")
    with Network(3) as network, network.entered():
        async with NetnsCluster(tmp_path / "cluster", network, AT_LOWEST_LEVEL) as cluster:
            await (await cluster.client()).admin.create_topics({"idle": None})
            controller = await cluster.raft_leader()
            await replace(cluster, release, *cluster.others(controller))
            async with Traffic(cluster, partitions=3) as traffic:
                await cluster.make_raft_leader(controller)
                cluster.cut_peer_port(controller)
                await cluster.raft_leader(excluding=[controller])
                for partition in range(3):
                    await cluster.leader(traffic.topic, partition, excluding=[controller])
                await traffic.acknowledged(30)
                network.heal()
                await traffic.verify()
