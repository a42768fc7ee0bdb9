"""A queue that 0.4.0 could not park continues after an upgrade, and its backup drops no job (Q17)."""

from __future__ import annotations

from contextlib import closing

import pytest

from flyq import TopicPartition
from tests.compat.deployment import deploy, replace
from tests.compat.versions import CURRENT, on_releases
from tests.support.backup.backups import broker
from tests.support.clusters.cluster import TIMEOUT
from tests.support.groups.share_members import ShareMember

pytestmark = [pytest.mark.slow, on_releases("0.4.0")]


async def test_an_upgrade_frees_a_stalled_queue_and_its_backup_loses_nothing(release, tmp_path) -> None:
    async with deploy(release, tmp_path / "source", "standalone") as source:
        client, [node] = await source.client(), source.nodes.values()
        await client.admin.create_topics(["t"])
        await client.producer().send_many("t", [b"job"] * 4_002)
        with closing(await source.open(node, TIMEOUT)) as connection:
            member = await ShareMember(connection).join()
            await member.acknowledge(await member.take(1))
            await member.postpone(4_000, 3_600_000)
            assert await member.fetch(1, 0) == []
        await release.run("flyq", "admin", "backup", "create", tmp_path / "backup", "-b", node.address)
        await replace(source, CURRENT, node)
        with closing(await source.open(node, TIMEOUT)) as connection:
            member = await ShareMember(connection).join()
            await member.acknowledge(await member.take(1))

    async with broker(tmp_path / "target") as target:
        await target.admin.restore_backup(tmp_path / "backup")
        jobs = (await target.admin.group_lag("g"))[TopicPartition("t", 0)].jobs
        assert (jobs.retrying, jobs.waiting) == (4_000, 1)
