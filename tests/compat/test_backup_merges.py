"""The working tree merges the small files of a release's backups. The previous release continues the result."""

from pathlib import Path

import pytest

import flyq
from flyq.backup.directory import BackupDirectory
from tests.compat.deployment import deploy, replace
from tests.compat.versions import CURRENT, KAFKA_RELEASES, OAUTH_RELEASES, Version
from tests.support.backup.backups import broker, contents, produce

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("release", KAFKA_RELEASES, indirect=True)
async def test_backups_stay_whole_when_versions_alternate(release: Version, previous: Version, tmp_path: Path) -> None:
    directory, expected = BackupDirectory(str(tmp_path / "backups")), {}

    async def run(version: Version, address: str, command: str, *options: str) -> None:
        await version.run("flyq", "admin", "backup", command, directory.path, *options, "-b", address)

    async def back_up(create) -> int:
        """Add a record, await `create`, and return the number of files in the new backup."""
        await produce(source, [len(expected)], b"small")
        await create
        manifest = directory.read_manifest()
        expected[manifest.backup_id] = await contents(source)
        return len(list(manifest.files()))

    async def assert_the_last_three_restore() -> None:
        backups = await source.admin.list_backups(directory.path)
        assert [backup.backup_id for backup in reversed(backups)] == list(expected)[-3:]
        for backup in backups:
            await target.admin.delete_topics(["orders"])
            await target.admin.restore_backup(directory.path, backup_id=backup.backup_id)
            assert await contents(target) == expected[backup.backup_id]

    async with (
        deploy(release, tmp_path / "source", "standalone") as cluster,
        flyq.connect(cluster.bootstrap) as source,
        broker(tmp_path / "target") as target,
    ):
        await source.admin.create_topics(["orders"])
        assert [await back_up(run(release, cluster.bootstrap, "create")) for _ in range(2)] == [1, 2]
        await replace(cluster, CURRENT, cluster.nodes[1])
        if release.name not in OAUTH_RELEASES:  # its runs do not count towards a merge
            await back_up(source.admin.create_backup(directory.path))
        assert await back_up(source.admin.create_backup(directory.path, keep=3, take_over=True)) == 1
        await run(previous, target.address, "restore", "--yes")
        assert await contents(target) == await contents(source)
        await assert_the_last_three_restore()
        assert await back_up(run(previous, cluster.bootstrap, "create", "--keep", "3")) == 2
        await assert_the_last_three_restore()
