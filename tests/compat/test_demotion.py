"""Slow and demoted brokers across upgrades and rollbacks (B14 to B16, M21)."""

from __future__ import annotations

import pytest

from tests.compat.deployment import deploy, start
from tests.compat.versions import CURRENT, on_releases
from tests.support.clusters.demotion import described, until_out_of_path
from tests.support.clusters.traffic import Traffic

pytestmark = pytest.mark.slow


def secured_traffic(cluster):
    login = {"ssl": cluster.tls, "user": cluster.access.user, "password": cluster.access.password}
    return Traffic(cluster, senders=1, rate=2, client=login)


async def test_a_rolling_upgrade_while_a_broker_is_demoted(previous, tmp_path):
    async with deploy(previous, tmp_path / "cluster", "cluster") as cluster, secured_traffic(cluster) as traffic:
        admin, (first, demoted, last) = (await cluster.client()).admin, cluster.nodes.values()
        await admin.demote_broker(demoted.node_id)
        steps = ((first, CURRENT), (demoted, CURRENT), (first, previous), (first, CURRENT), (last, CURRENT))
        for node, version in steps:
            await until_out_of_path(cluster, demoted)
            assert await node.stop() == 0
            await traffic.acknowledged(2)
            await start(version, node)
        await until_out_of_path(cluster, demoted)
        assert await admin.demote_broker(demoted.node_id, cancel=True)
        await cluster.in_sync()
        assert (await described(cluster, demoted)).suspension == "cancelled"

        await traffic.acknowledged(2)
        await traffic.verify()


@pytest.mark.heavy
@on_releases("0.8.0")
async def test_an_upgraded_cluster_demotes_a_slow_broker(release, tmp_path):
    async with deploy(release, tmp_path / "cluster", "cluster") as cluster:
        await cluster.stop()
        cluster.shim = True
        await cluster.start()
        async with secured_traffic(cluster) as traffic:
            slow = cluster.nodes[1]
            slow.inject_disk_fault("slow 0.5")

            async def is_demoted():
                return (await described(cluster, slow)).demoted == "automatic"

            await cluster.until(is_demoted, "it is demoted", 120)
            slow.inject_disk_fault()
            await (await cluster.client()).admin.demote_broker(slow.node_id, cancel=True)
            await traffic.verify()
