"""The initial feature level with released brokers: as founders, before an upgrade, and after a rollback (M23)."""

from __future__ import annotations

import contextlib

import pytest

from flyq.model.feature_levels import HIGHEST_LEVEL
from tests.compat.deployment import deploy, start
from tests.compat.versions import CURRENT, on_releases
from tests.support.clusters.cluster import ProcessCluster

pytestmark = pytest.mark.slow

DECIDED = "the founding brokers have registered; the feature level is"


async def level_of(cluster):
    return (await (await cluster.client()).admin.describe_cluster()).feature_level


async def until_decided(cluster, node, level):
    await cluster.until(lambda: DECIDED in node.log.read_text(), "the level is decided")
    assert f"{DECIDED} {level}\n" in node.log.read_text()


@pytest.mark.parametrize(
    ("release", "level"),
    [
        pytest.param("0.1.0", 3, marks=pytest.mark.heavy),
        ("0.8.0", 12),
        pytest.param("0.9.0", 13, marks=pytest.mark.heavy),
    ],
    indirect=["release"],
)
async def test_a_late_founder_of_an_older_release_limits_the_level(release, tmp_path, level):
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback((cluster := ProcessCluster(tmp_path, shim=False)).close)
        one, two, three = cluster.nodes.values()
        await start(CURRENT, one, two)
        assert await level_of(cluster) == 1
        await start(release, three)
        await until_decided(cluster, one, level)
        await three.ready()


@pytest.mark.heavy
@on_releases("0.8.0")
async def test_a_late_founder_does_not_end_the_rollback_of_an_upgraded_cluster(release, tmp_path):
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback((cluster := ProcessCluster(tmp_path, shim=False)).close)
        one, two, three = cluster.nodes.values()
        await start(CURRENT, one, two)
        for version in (release, CURRENT):
            await cluster.stop()
            await start(version, one, two)
        await start(CURRENT, three)
        await until_decided(cluster, three, 1)


@on_releases("0.9.0")
async def test_an_upgraded_broker_without_topics_keeps_its_level(release, tmp_path):
    async with deploy(release, tmp_path, "standalone") as cluster:
        await cluster.stop()
        await start(CURRENT, cluster.nodes[1])
        described = await (await cluster.client()).admin.describe_cluster()
        assert (described.feature_level, described.created_since_0_9) == (1, False)


@on_releases("0.9.0")
async def test_a_new_broker_serves_released_commands_and_can_roll_back_to_its_level(release, tmp_path):
    async with deploy(CURRENT, tmp_path / "broker", "standalone") as cluster:
        await release.run("flyq", "admin", "topics", "create", "orders", "-b", cluster.bootstrap)
        for version in (release, CURRENT):
            create = ("backup", "create", tmp_path / "backup", "--raise-feature-level", "-b", cluster.bootstrap)
            await version.run("flyq", "admin", *create)
        await cluster.stop()
        await start(release, cluster.nodes[1])
        assert await level_of(cluster) == HIGHEST_LEVEL
