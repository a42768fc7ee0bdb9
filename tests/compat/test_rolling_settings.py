"""A rolling upgrade that changes `log` settings at the same time (F11)."""

from __future__ import annotations

import pytest

from tests.compat.deployment import deploy, start
from tests.compat.versions import CURRENT
from tests.support.clusters.traffic import Traffic

pytestmark = pytest.mark.heavy


def secured_traffic(cluster):
    login = {"ssl": cluster.tls, "user": cluster.access.user, "password": cluster.access.password}
    return Traffic(cluster, senders=1, rate=10, client=login)


async def restart(cluster, version, node, **settings):
    """Restart a broker, and let it lead again."""
    admin = (await cluster.client()).admin

    async def leads():
        await admin.elect_leaders(await cluster.partitions(), raise_errors=False)
        return any(state.leader == node.node_id for state in (await cluster.partitions()).values())

    assert await node.stop() == 0
    await start(version, node, **settings)
    await cluster.until(leads, f"{node!r} leads")


@pytest.mark.parametrize("policy", ["os", "interval"])
async def test_an_upgrade_that_changes_settings_and_its_rollback(previous, tmp_path, policy):
    changed = {
        "FLYQ_LOG__FLUSH_POLICY": policy,
        "FLYQ_LOG__FLUSH_MS": "1h",
        "FLYQ_LOG__RETENTION_MS": "30d",
        "FLYQ_LIMITS__OFFSETS_RETENTION_MS": "30d",
    }
    async with deploy(previous, tmp_path / "cluster", "cluster") as cluster, secured_traffic(cluster) as traffic:
        for version, settings in ((CURRENT, changed), (previous, {})):
            for node in list(cluster.nodes.values())[:-1]:  # the last broker's upgrade would end rollbacks
                await restart(cluster, version, node, **settings)
                await traffic.acknowledged(10)
                await cluster.in_sync()
        await traffic.verify()
        assert not traffic.errors
