"""Slow and demoted brokers across upgrades and rollbacks (B14 to B16, M21)."""

from __future__ import annotations

from contextlib import suppress
from functools import partial

import pytest

from flyq.model.errors import FlyqError, InvalidRequest
from flyq.model.feature_levels import DEMOTION_LEVEL
from tests.compat.deployment import deploy, replace, start
from tests.compat.versions import CURRENT, on_releases
from tests.support.clusters.cluster import ProcessCluster
from tests.support.clusters.demotion import described, until_out_of_path
from tests.support.clusters.traffic import Traffic

pytestmark = pytest.mark.slow


async def becomes_controller(admin, node):
    if (await admin.describe_cluster()).controller == node.node_id:
        return True
    with suppress(FlyqError):
        await admin.transfer_raft(node.node_id)
    return False


def secured_traffic(cluster):
    login = {"ssl": cluster.tls, "user": cluster.access.user, "password": cluster.access.password}
    return Traffic(cluster, senders=1, rate=2, client=login)


@on_releases("0.8.0")
async def test_a_rolling_upgrade_and_a_rollback_before_any_demotion(release, tmp_path):
    async with deploy(release, tmp_path / "cluster", "cluster") as cluster, secured_traffic(cluster) as traffic:
        admin, (first, second, last) = (await cluster.client()).admin, cluster.nodes.values()
        await replace(cluster, CURRENT, first, second)
        for controller in (last, first):
            await cluster.until(partial(becomes_controller, admin, controller), f"{controller!r} is the controller")
            with pytest.raises(InvalidRequest, match=r"feature level 13; upgrade brokers \[3\]"):
                await admin.demote_broker(1)
        await replace(cluster, CURRENT, last)
        assert await admin.demote_broker(1, validate_only=True)
        assert not await admin.demote_broker(1, cancel=True)
        assert not list(cluster.directory.glob("*/data/auto-demote"))
        await traffic.acknowledged(2)
        await replace(cluster, release, first, second, last)
        await traffic.acknowledged(2)
        await traffic.verify()


@on_releases("0.9.0")
async def test_a_rolling_upgrade_while_a_broker_is_demoted(release, tmp_path):
    async with deploy(release, tmp_path / "cluster", "cluster") as cluster, secured_traffic(cluster) as traffic:
        admin, (first, demoted, last) = (await cluster.client()).admin, cluster.nodes.values()
        await admin.demote_broker(demoted.node_id)
        for node in (first, demoted, last):
            await until_out_of_path(cluster, demoted)
            assert await node.stop() == 0
            await traffic.acknowledged(2)
            await start(CURRENT, node)
        await until_out_of_path(cluster, demoted)
        assert await admin.demote_broker(demoted.node_id, cancel=True)
        await cluster.in_sync()
        assert (await described(cluster, demoted)).suspension == "cancelled"

        # A suspension is not in the metadata, so a rollback is still possible.
        assert (await admin.describe_cluster()).feature_level == DEMOTION_LEVEL
        await replace(cluster, release, first)
        await traffic.acknowledged(2)
        await traffic.verify()


@pytest.mark.heavy
@on_releases("0.8.0")
async def test_a_new_cluster_can_roll_back(release, tmp_path):
    settings = {"FLYQ_BROKER__INITIAL_FEATURE_LEVEL": "12"}
    async with (
        ProcessCluster(tmp_path / "cluster", 3, settings, shim=False) as cluster,
        Traffic(cluster, rate=5) as traffic,
    ):
        await traffic.acknowledged(2)
        await replace(cluster, release, *cluster.nodes.values())
        await traffic.verify()


@pytest.mark.heavy
@on_releases("0.8.0")
async def test_an_upgraded_cluster_only_names_a_slow_broker(release, tmp_path):
    async with deploy(release, tmp_path / "cluster", "cluster") as cluster, secured_traffic(cluster) as traffic:
        cluster.shim = True
        for node in cluster.nodes.values():
            await node.restart()
            await cluster.in_sync()
        admin, slow = (await cluster.client()).admin, cluster.nodes[1]
        slow.inject_disk_fault("slow 0.5")
        await cluster.until(
            lambda: all("much slower" in it.tail() for it in cluster.nodes.values()), "it is named", 120
        )
        await traffic.acknowledged(20)
        broker = await described(cluster, slow)
        assert (broker.slow, broker.demoted) == ("disk", "")
        assert (await admin.describe_cluster()).feature_level < DEMOTION_LEVEL
        access = ("--config", cluster.directory / "client.toml")
        for version in (release, CURRENT):
            assert await version.run("flyq", "admin", "cluster", "health", *access) == "healthy\n"
        await admin.demote_broker(slow.node_id)
        await until_out_of_path(cluster, slow)
        assert "live" in await release.run("flyq", "admin", "brokers", "list", *access)
        slow.inject_disk_fault()
        await admin.demote_broker(slow.node_id, cancel=True)
        await traffic.verify()
