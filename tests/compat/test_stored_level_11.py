"""A release's deleted users, settings of feature level 11 and backups with merged files open in the working tree."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import flyq
from flyq.backup.directory import BackupDirectory
from flyq.client.bulk.remote import Remote
from flyq.model.feature_levels import BASE_LEVEL
from tests.compat.checks import feature_level
from tests.compat.deployment import deploy, start
from tests.compat.versions import CURRENT, OAUTH_RELEASES, REGISTRY_RELEASES, Version, on_releases
from tests.support.backup.backups import broker, contents, produce

pytestmark = [pytest.mark.slow, on_releases(*OAUTH_RELEASES)]

SETTINGS = {"cleanup.policy": "", "partitioner": "kafka-fnv1a"}


async def state(client: flyq.Client) -> dict[str, Any]:
    metadata, topics = await Remote(client).metadata(), await client.admin.describe_topics(["orders"])
    return {
        "users": [user.name for user in metadata.users],
        "deletions": metadata.revocations,
        "settings": {key: topics["orders"].configs[key].value for key in SETTINGS},
        "records": await contents(client),
    }


async def test_the_data_and_its_backups_open(release: Version, tmp_path: Path) -> None:
    backups, saved = BackupDirectory(str(tmp_path / "backups")), {}
    async with deploy(release, tmp_path / "broker", "standalone", at_lowest_level=True) as cluster:
        client, node = await cluster.client(), cluster.nodes[1]
        await client.admin.create_topics({"orders": {"num_partitions": 1, "configs": SETTINGS}})
        for name in ("deleted", "recreated"):
            await client.admin.create_user(name)
            await client.admin.delete_user(name)
        await client.admin.create_user("recreated")
        for key in range(4):
            await produce(client, [key], b"small")
            await release.run("flyq", "admin", "backup", "create", backups.path, "--keep", 9, "-b", node.address)
            saved[backups.read_manifest().backup_id] = expected = await state(client)
        level = BASE_LEVEL if release.name in REGISTRY_RELEASES else 11
        assert (await feature_level(cluster), expected["settings"]) == (level, SETTINGS)
        assert (expected["users"], set(expected["deletions"])) == (["recreated"], {"deleted", "recreated"})
        assert (tmp_path / "backups/manifest").read_bytes().startswith(b"flyq-backup 4 ")
        assert len(list(backups.read_manifest().files())) < len(saved), "the release merged no files"

        await node.kill()
        await start(CURRENT, node)
        client = await cluster.client()
        assert await state(client) == expected
        await produce(client, ["current"], b"small")
        continued = await client.admin.create_backup(backups.path)
        saved[continued.backup_id] = await state(client)

    for backup_id, expected in saved.items():
        async with broker(tmp_path / backup_id) as target:
            await target.admin.restore_backup(backups.path, backup_id=backup_id)
            assert await state(target) == expected
