"""Clusters that start from copies of the live cluster's data directories, and share its backup location."""

import contextlib
import shutil
import time

import pytest

from flyq import errors
from flyq.app.broker import Broker
from flyq.app.config import BrokerConfig, BrokerSection, ListenSection
from flyq.client.api import connect
from flyq.client.backup.create import BackupRun
from flyq.client.backup.directory import BackupDirectory
from flyq.client.backup.manifest import encode_manifest
from flyq.client.backup.remote import Remote
from flyq.host.os_filesystem import OsFileSystem
from tests.support.backups import contents, produce

pytestmark = pytest.mark.slow


class BlockDevice(OsFileSystem):
    """A disk whose copies keep their device and inode numbers, on a host in the given boot."""

    def __init__(self, boot, created_ms):
        super().__init__()
        self.boot, self.created_ms = boot, created_ms

    def file_identity(self, path):
        return 1, 2, self.created_ms

    def boot_identity(self, path):
        return f"{self.boot}:mount-{time.monotonic_ns()}"  # as under systemd


class Site:
    def __init__(self, root):
        self.root, self.path, self.kind = root, root / "backups", "blocks"

    @contextlib.asynccontextmanager
    async def start(self, name, boot=0):
        config = BrokerConfig(broker=BrokerSection(data_dir=str(self.root / name)), listen=ListenSection(port=0))
        created_ms = 1 + (self.kind == "volume root" and name == "copy")
        broker = Broker(config, fs=None if self.kind == "files" else BlockDevice(f"{name} {boot}", created_ms))
        broker.volume_id = name if self.kind == "claims" else ""
        async with broker, connect(broker.address) as client:
            client.broker = broker
            yield client

    async def prepare(self, kind="blocks"):
        """Make three backups, and copy the directory of the running broker. Return their IDs."""
        self.kind = kind
        async with self.start("live") as live:
            await live.admin.create_topics(["orders"])
            await produce(live, "a")
            for _ in range(3):
                await live.admin.create_backup(self.path, keep=3, raise_feature_level=True)
            shutil.copytree(self.root / "live", self.root / "copy", ignore=shutil.ignore_patterns("ballast", "*.tmp"))
            return await self.confirmed(live)

    async def confirmed(self, client):
        return [backup.backup_id for backup in await client.admin.list_backups(self.path) if not backup.unconfirmed]

    async def restore(self, client):
        """Return the keys and the warnings of a default restore."""
        warnings = await client.admin.restore_backup(self.path, ["orders"], rename={"orders": "restored"})
        keys = b"".join(record.key for record in (await contents(client, "restored"))[2])
        await client.admin.delete_topics(["restored"])
        return keys.decode(), " ".join(warnings)

    async def back_up_on(self, day, client):
        directory = BackupDirectory(str(self.path))
        with directory.opened(write=True):
            await BackupRun(Remote(client), directory, lambda _: None).run(int((time.time() + day * 86400) * 1000))


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


@pytest.mark.parametrize("kind", ["files", "volume root", "claims", "blocks"])
async def test_a_copy_that_writes_first_and_often_removes_nothing(site, kind):
    real = await site.prepare(kind)
    for boot in range(2):
        async with site.start("copy", boot) as copy:
            await produce(copy, "x")
            for keep in 1, 2, None:
                assert (await copy.admin.create_backup(site.path, keep=keep)).unconfirmed == (kind != "blocks")
            with pytest.raises(errors.UsageError, match="--take-over"):
                await copy.admin.create_backup(site.path, erase_deleted=True)
            assert (await site.confirmed(copy))[-3:] == real
            keys, warnings = await site.restore(copy)
            assert "restarted or copied" in warnings if kind == "blocks" else keys == "a"
    async with site.start("live", boot=int(kind == "claims")) as live, site.start("copy", 2) as copy:
        await produce(live, "bcd")
        latest = await live.admin.create_backup(site.path)
        assert await site.confirmed(live) == [latest.backup_id, *real]
        assert BackupDirectory(str(site.path)).read_manifest().retention.keep == 3
        with pytest.raises(errors.ForeignFolder, match="--take-over"):
            await copy.admin.create_backup(site.path)
        assert await site.restore(live) == ("abcd", "")
        await live.admin.verify_backup(site.path, backup_id=real[-1])


@pytest.mark.parametrize("first", ["live", "copy"])
@pytest.mark.parametrize("upgraded", [False, True])
async def test_clusters_with_equal_claims_are_unconfirmed_until_a_takeover(site, first, upgraded):
    real = await site.prepare()
    if upgraded:
        manifest = BackupDirectory(str(site.path)).read_manifest()
        manifest.lineages = []
        (site.path / "manifest").write_bytes(encode_manifest(manifest))
        for name in "live", "copy":
            (site.root / name / "lineage").unlink()
    async with site.start("live", boot=1) as live, site.start("copy") as copy:
        await produce(live, "b")  # with the same offset and leader epoch
        await produce(copy, "x")
        for client in ([live, copy] if first == "live" else [copy, live]) * 2:
            recorded = client.broker.core.image.last_backup_ms
            await client.admin.create_backup(site.path, keep=1)
        assert client.broker.core.image.last_backup_ms == recorded
        assert await site.confirmed(live) == real
        keys, warnings = await site.restore(live)
        assert keys == "a" and "unconfirmed" in warnings
        await live.admin.create_backup(site.path, take_over=True)
        assert (await copy.admin.create_backup(site.path, keep=1)).unconfirmed
        assert (await site.restore(live))[0] == "ab"


async def test_a_snapshot_from_before_the_last_backup_is_recognized(site):
    await site.prepare()
    async with site.start("live") as live, site.start("copy") as copy:
        await live.admin.create_backup(site.path)
        assert (await copy.admin.create_backup(site.path)).unconfirmed


@pytest.mark.parametrize("kind", ["files", "claims"])
async def test_a_restart_or_a_rescheduled_pod_changes_nothing(site, kind):
    real = await site.prepare(kind)
    async with site.start("live", boot=1) as live:
        backup = await live.admin.create_backup(site.path, erase_deleted=True)
        assert (list(backup.removed), backup.warnings) == (real, ())


async def test_backups_stay_incremental_and_expire_although_the_host_keeps_rebooting(site):
    real = await site.prepare()
    for day in range(4, 28, 4):
        async with site.start("live", boot=day) as live:
            await site.back_up_on(day, live)
            kept = await site.confirmed(live)
            assert (real[-1] in kept) == (day < 4 + 4 + 7)
    assert len(kept) == 6 and len(list(site.path.glob("*.batches"))) == 1


async def test_a_damaged_lineage_stops_no_backup_and_a_takeover_ends_the_protection(site):
    await site.prepare()
    (site.root / "live" / "lineage").write_bytes(b"x")
    async with site.start("live") as live:
        backup = await live.admin.create_backup(site.path, keep=1)
        assert not backup.unconfirmed and "3 expired backup(s) are kept" in backup.warnings[0]
        assert len((await live.admin.create_backup(site.path, keep=1, take_over=True)).removed) == 4
