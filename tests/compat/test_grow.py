"""The documented growth procedures, on directories that a release wrote before it was killed."""

from __future__ import annotations

import asyncio
from pathlib import Path

from flyq.app.config import load_config
from tests.compat.deployment import deploy
from tests.compat.test_upgrade import assert_healthy, dump
from tests.compat.versions import Version
from tests.support.scaling import adopt, procedure, refusal, shell


async def test_one_to_three(release: Version, tmp_path: Path) -> None:
    async with deploy(release, tmp_path / "new", "standalone") as cluster:
        await release.run("application", "populate", cluster.directory)
        before, old = await dump(release, cluster), cluster.nodes[1]
        await old.kill()
        for path in cluster.directory.glob("authority.*"):
            path.unlink()
        logs = {path: path.stat() for path in old.data.glob("*/*.log")}
        await shell(cluster, procedure("From one voter to three").replace("flyq.toml", "new/1/flyq.toml"))
        assert logs and {path: path.stat() for path in logs} == logs
        new = [adopt(cluster, 2), adopt(cluster, 3)]
        await asyncio.gather(*(node.start() for node in new))
        await cluster.start([old])
        assert await dump(release, cluster) == before
        await release.run("application", "resume", cluster.directory)
        await assert_healthy(cluster)


async def test_three_to_five(release: Version, tmp_path: Path) -> None:
    async with deploy(release, tmp_path / "new", "cluster") as cluster:
        await release.run("application", "populate", cluster.directory)
        before, (one, two, three) = await dump(release, cluster), cluster.nodes.values()
        await asyncio.gather(*(node.kill() for node in (one, two, three)))
        config = one.directory / "flyq.toml"
        voters = load_config(str(config), {}, {})[0].cluster.brokers
        assert "Editing the list" in await refusal(one, FLYQ_CLUSTER__BROKERS=voters[0])

        command = procedure("From three voters to five")
        await shell(cluster, command.replace("/etc/flyq", "new/1"))
        grown = config.read_bytes()
        config.write_bytes((one.directory / "flyq.toml.before-grow").read_bytes())
        assert "Editing the list" in await refusal(one)
        if release.name == "0.1.0":
            assert "written by a newer FlyQ" in await refusal(one, PYTHONPATH=str(release.root), PYTHONSAFEPATH="1")
        config.write_bytes(grown)

        for node in (adopt(cluster, 4), adopt(cluster, 5), one, two):
            await node.launch()
        await cluster.until(lambda: "node 2 has the voters of `cluster init`" in one.log.read_text(), "2 is refused")
        await two.kill()
        await shell(cluster, command.replace("/etc/flyq/flyq.toml --dir new", "new/2/flyq.toml new/3/flyq.toml"))
        await cluster.start([two, three])
        assert await dump(release, cluster) == before
        await release.run("application", "resume", cluster.directory)
        await assert_healthy(cluster)
        views = await (await cluster.client()).admin.describe_raft()
        assert [(view.full, len(view.voters)) for view in views.values()] == [(True, 5)] * 5
