"""A released standby continues after an upgrade, fails over safely, and can still be rolled back (M19, M20)."""

import asyncio
from pathlib import Path

import pytest

from flyq import Client
from flyq.client.bulk.remote import Remote
from flyq.metadata.image.group_configs import SESSION_MS
from tests.compat.deployment import deploy, replace
from tests.compat.versions import CURRENT, PREVIOUS, STANDBY_RELEASES, Version, on_releases
from tests.support.backup.backups import ORDERS, broker, contents, produce
from tests.support.backup.failover import end_of_epoch, new_producer_id
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.mark.extended_except("0.8.0", PREVIOUS)
@on_releases(*STANDBY_RELEASES)
@pytest.mark.parametrize("command", ["current", "previous"])
async def test_a_standby_continues_and_fails_over(
    release: Version, previous: Version, tmp_path: Path, command: str
) -> None:
    backups, upgraded = tmp_path / "backups", CURRENT if command == "current" else previous

    async def run(version: Version, cluster, action: str, *options: str) -> None:
        await version.run("flyq", "admin", "backup", action, backups, "--yes", *options, "-b", cluster.bootstrap)

    async with (
        deploy(release, tmp_path / "primary", "standalone", at_lowest_level=True) as primary,
        deploy(release, tmp_path / "standby", "standalone", at_lowest_level=True) as standby,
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
        await replace(standby, CURRENT, standby.nodes[1])
        await produce(target, "!")
        assert b"".join(record.key for record in (await contents(target))[2]) == b"abcnewer!"


async def has_members(client: Client, group: str) -> bool:
    [info] = (await client.admin.describe_groups([group])).values()
    return bool(info.members)


@pytest.mark.heavy
@on_releases(*STANDBY_RELEASES)
async def test_a_member_that_waited_before_the_upgrade_skips_nothing(release: Version, tmp_path: Path) -> None:
    backups = tmp_path / "backups"
    async with (
        broker(tmp_path / "primary") as source,
        deploy(release, tmp_path / "standby", "standalone") as standby,
    ):
        target = await standby.client()
        await source.admin.create_topics(["orders"])
        await produce(source, "abc")
        await source.admin.reset_group_offsets("billing", {ORDERS: 1})
        await source.admin.create_backup(backups)
        await target.admin.restore_backup(backups, standby=True)
        await target.admin.alter_group("billing", set={SESSION_MS: 60_000})  # so that the member outlasts the upgrade
        async with target.consumer("orders", group_id="billing") as consumer:
            first = asyncio.ensure_future(consumer.getone())
            await until(lambda: has_members(target, "billing"))
            if release.name == "0.8.0":  # later releases withhold the offsets, which an assignment waits for
                await until(lambda: consumer.assignment)
            await replace(standby, CURRENT, standby.nodes[1])
            await target.admin.restore_backup(backups)
            await produce(target, "d")
            assert (await first).offset == 1
