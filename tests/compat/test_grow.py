"""Changes of the voters, on directories that a release wrote."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from flyq.app.config import load_config
from tests.compat.checks import assert_healthy, dump
from tests.compat.deployment import deploy, replace
from tests.compat.versions import CURRENT, HEAVY_EXCEPT_ON_NEWEST, PREVIOUS, Version, on_releases
from tests.support.clusters.scaling import adopt, expect_voters, procedure, refusal, shell, with_free_ports

pytestmark = pytest.mark.slow


@HEAVY_EXCEPT_ON_NEWEST
async def test_one_to_three(release: Version, tmp_path: Path) -> None:
    async with deploy(release, tmp_path / "new", "standalone") as cluster:
        await release.run("application", "populate", cluster.directory)
        before, old = await dump(release, cluster), cluster.nodes[1]
        await old.kill()
        for path in cluster.directory.glob("authority.*"):
            path.unlink()
        logs = {path: path.stat() for path in old.data.glob("*/*.log")}
        await shell(cluster, procedure("From a standalone broker").replace("flyq.toml", "new/1/flyq.toml"))
        assert logs and {path: path.stat() for path in logs} == logs
        new = [adopt(cluster, 2), adopt(cluster, 3)]
        await cluster.start([*new, old])
        await expect_voters(cluster, 1, 2, 3)
        assert await dump(CURRENT, cluster) == before
        await CURRENT.run("application", "resume", cluster.directory)
        await assert_healthy(cluster)


@on_releases("0.1.0", PREVIOUS)
@pytest.mark.heavy
async def test_three_to_five(release: Version, tmp_path: Path) -> None:
    async with deploy(release, tmp_path / "new", "cluster") as cluster:
        await release.run("application", "populate", cluster.directory)
        before, (one, two, three) = await dump(release, cluster), cluster.nodes.values()
        await asyncio.gather(*(node.kill() for node in (one, two, three)))
        config = one.directory / "flyq.toml"
        voters = load_config(str(config), {}, {})[0].cluster.brokers
        assert "Editing the list" in await refusal(one, FLYQ_CLUSTER__BROKERS=voters[0])

        command = with_free_ports("flyq admin cluster grow --brokers 4@10.0.0.4,5@10.0.0.5 --yes")
        await shell(cluster, f"{command} new/1/flyq.toml --dir new\n{command} new/2/flyq.toml new/3/flyq.toml")
        await cluster.start([adopt(cluster, 4), adopt(cluster, 5), one, two, three])
        await expect_voters(cluster, 1, 2, 3, 4, 5)
        assert await dump(CURRENT, cluster) == before
        await CURRENT.run("application", "resume", cluster.directory)
        await assert_healthy(cluster)
        views = await (await cluster.client()).admin.describe_raft()
        assert [(view.full, len(view.voters)) for view in views.values()] == [(True, 5)] * 5


async def test_the_voters_change_during_a_rolling_upgrade(previous: Version, tmp_path: Path) -> None:
    async with deploy(previous, tmp_path / "new", "cluster") as cluster:
        await previous.run("application", "populate", cluster.directory)
        before, (one, two, _) = await dump(previous, cluster), cluster.nodes.values()
        await replace(cluster, CURRENT, one, two)
        await shell(cluster, procedure("Adding a broker"))
        await cluster.start([adopt(cluster, 4)])
        await (await cluster.client()).admin.set_voters([2, 3, 4])
        await expect_voters(cluster, 2, 3, 4)
        assert await dump(previous, cluster) == before
        await previous.run("application", "resume", cluster.directory)
        await assert_healthy(cluster)
