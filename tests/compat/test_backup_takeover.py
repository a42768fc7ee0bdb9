"""The working tree finds the owner of a backup location that 0.4.0 wrote, which marked no backup as unconfirmed."""

from pathlib import Path

import pytest

import flyq
from tests.compat.deployment import deploy, replace
from tests.compat.versions import CURRENT, Version, on_releases
from tests.support.backup.backups import contents, produce

pytestmark = pytest.mark.slow


@on_releases("0.4.0")
async def test_a_rehearsal_across_versions(release: Version, tmp_path: Path) -> None:
    path = tmp_path / "backups"

    async def back_up_with_release(cluster) -> None:
        await release.run("flyq", "admin", "backup", "create", path, "-b", cluster.bootstrap)

    async with (
        deploy(release, tmp_path / "live", "standalone") as live_broker,
        deploy(release, tmp_path / "rehearsal", "standalone") as rehearsal_broker,
        flyq.connect(live_broker.bootstrap) as live,
        flyq.connect(rehearsal_broker.bootstrap) as rehearsal,
    ):
        await live.admin.create_topics(["orders"])
        await produce(live, "ab")
        await back_up_with_release(live_broker)
        await release.run("flyq", "admin", "backup", "restore", path, "--yes", "-b", rehearsal_broker.bootstrap)
        await produce(rehearsal, "x")
        await back_up_with_release(rehearsal_broker)
        for cluster in (live_broker, rehearsal_broker):
            await replace(cluster, CURRENT, cluster.nodes[1])
        await rehearsal.admin.create_backup(path, keep=1)
        assert [backup.unconfirmed for backup in await live.admin.list_backups(path)] == [True, True, False]

        await produce(live, "c")
        await live.admin.create_backup(path)
        await live.admin.restore_backup(path, ["orders"], rename={"orders": "restored"})
        assert [record.key for record in (await contents(live, "restored"))[2]] == [b"a", b"b", b"c"]
