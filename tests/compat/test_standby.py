"""A released standby continues after an upgrade, fails over safely, and can still be rolled back (M19, M20)."""

from pathlib import Path

import pytest

from flyq.client.backup.remote import Remote
from flyq.model.feature_levels import STANDBY_LEVEL
from tests.compat.deployment import deploy, replace
from tests.compat.versions import CURRENT, STANDBY_RELEASES, Version, on_releases
from tests.support.backup.backups import ORDERS, contents, produce
from tests.support.backup.failover import end_of_epoch, new_producer_id

pytestmark = pytest.mark.slow


@on_releases(*STANDBY_RELEASES)
@pytest.mark.parametrize("command", ["current", "released"])
async def test_a_standby_continues_and_fails_over(release: Version, tmp_path: Path, command: str) -> None:
    backups, upgraded = tmp_path / "backups", CURRENT if command == "current" else release

    async def run(version: Version, cluster, action: str, *options: str) -> None:
        await version.run("flyq", "admin", "backup", action, backups, "--yes", *options, "-b", cluster.bootstrap)

    async with (
        deploy(release, tmp_path / "primary", "standalone") as primary,
        deploy(release, tmp_path / "standby", "standalone") as standby,
    ):
        source, target = await primary.client(), await standby.client()
        await source.admin.create_topics(["orders"])
        await produce(source, "ab")
        await run(release, primary, "create")
        await run(release, standby, "restore", "--standby")
        [before], [copied] = (await Remote(target).metadata()).topics, backups.glob("*.batches")

        await replace(standby, CURRENT, standby.nodes[1])
        await produce(source, "c")
        await run(release, primary, "create")
        copied.write_bytes(bytes(copied.stat().st_size))  # copying it again would fail
        await run(upgraded, standby, "restore", "--standby")
        expected = await contents(source)
        await produce(source, "lost")
        await run(upgraded, standby, "restore")
        assert (await Remote(target).metadata()).topics[0].topic_id == before.topic_id
        assert await contents(target) == expected

        assert await new_producer_id(target) > await new_producer_id(source) + 2**32
        await produce(target, "newer")
        assert await end_of_epoch(target, (await primary.partitions())[ORDERS].leader_epoch) == 3
        assert (await target.admin.describe_cluster()).feature_level == STANDBY_LEVEL
        await replace(standby, release, standby.nodes[1])
        await produce(target, "!")
        assert b"".join(record.key for record in (await contents(target))[2]) == b"abcnewer!"
