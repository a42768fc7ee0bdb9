"""The warnings of a restore or import, which also appear in its preview."""

import pytest

from flyq.client.bulk import remote
from tests.support.backup.backups import admin_command, broker, contents, produce
from tests.support.brokers.evictions import tiered_broker
from tests.support.kafka.migration import migration

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def small_disk(monkeypatch):
    """Leave room for two records of `produce`, also on a broker that has not measured its disk yet."""
    monkeypatch.setattr(remote, "usable_bytes", lambda broker: 7000)


async def test_the_warnings_of_a_standby(tmp_path):
    path = tmp_path / "backup"
    async with broker(tmp_path / "primary") as primary, broker(tmp_path / "standby") as standby:
        await primary.admin.create_topics(["orders"])
        await primary.admin.create_user("shop")
        await produce(primary, "abc")
        await primary.admin.create_backup(path)
        [warning] = await standby.admin.restore_backup(path, standby=True)
        assert "may not fit on the disks" in warning
        await produce(primary, "d")
        await primary.admin.create_backup(path)
        assert await standby.admin.restore_backup(path, standby=True) == []
        await primary.admin.create_backup(path, full=True)
        [warning] = await standby.admin.restore_backup(path, standby=True)
        assert "copied again" in warning

        for name in "shop", "former":
            await standby.admin.create_user(name)
        await standby.admin.create_token("shop")
        before = await remote.Remote(standby).metadata()
        preview = await admin_command(standby, "backup", "restore", path, "--dry-run")
        assert "warning: this restore ends the standby" in preview and "disk" not in preview
        assert f"the backup lacks: user former, token {before.tokens[0].token_id} of user shop\n" in preview
        assert await remote.Remote(standby).metadata() == before
        assert "standby" not in str(await standby.admin.restore_backup(path, ["orders"], rename={"orders": "copy"}))
        await standby.admin.restore_backup(path)
        assert await contents(standby) == await contents(primary)


async def test_an_import_counts_only_what_it_lacks(tmp_path, monkeypatch):
    async with migration(tmp_path, monkeypatch) as m:
        for keys, warns in ("abc", True), ("d", False):
            await produce(m.old, keys)
            assert any("may not fit" in warning for warning in (await m.run()).report.warnings) == warns


async def test_a_tiered_import_need_not_fit_on_the_disks(tmp_path, monkeypatch):
    monkeypatch.setattr("tests.support.kafka.migration.kafka_broker", tiered_broker)
    async with migration(tmp_path, monkeypatch) as m:
        job = await m.run(configs={"remote.storage.enable": "true"})
        assert not any("may not fit" in warning for warning in job.report.warnings)
