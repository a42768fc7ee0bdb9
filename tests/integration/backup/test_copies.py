"""Clusters that start from copies of the live cluster's data directories, and share its backup location."""

import contextlib
import time
from pathlib import Path

import pytest

from flyq import errors
from flyq.app.broker import Broker
from flyq.app.config import BrokerConfig, BrokerSection, ListenSection
from flyq.backup.creating.create import BackupRun
from flyq.backup.directory import BackupDirectory
from flyq.backup.manifest import encode_manifest
from flyq.backup.retention import Retention
from flyq.client.api import connect
from flyq.client.bulk.remote import Remote
from flyq.host.os_filesystem import OsFileSystem
from tests.support.backup.backups import contents, produce
from tests.support.storage.running_copy import copy_running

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
    async def start(self, name, boot=0, *, host=None, cluster_id="production"):
        section = BrokerSection(data_dir=str(self.root / name), cluster_id=cluster_id)
        created_ms = 1 + (self.kind == "volume root" and name == "copy")
        disk = None if self.kind == "files" else BlockDevice(f"{host or name} {boot}", created_ms)
        broker = Broker(BrokerConfig(broker=section, listen=ListenSection(port=0)), fs=disk)
        broker.volume_id = name if self.kind == "claims" else ""
        async with broker, connect(broker.address) as client:
            client.broker = broker
            yield client

    async def prepare(self, kind="blocks"):
        """Make three backups, and copy the directory of the running broker. Return their IDs."""
        self.kind = kind
        async with self.start("live") as live:
            await live.admin.create_topics(["orders", "audit"])
            await produce(live, "a")
            for _ in range(3):
                await live.admin.create_backup(self.path, keep=3)
            copy_running(self.root / "live", self.root / "copy", "ballast")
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
        """Run `create --keep 1`. Return the manifest and the warnings."""
        directory = BackupDirectory(str(self.path))
        with directory.opened(write=True):
            job = BackupRun(Remote(client), directory, lambda _: None, retention=Retention(1))
            return await job.run(int((time.time() + day * 86400) * 1000)), " ".join(job.warnings)

    async def back_up(self, name):
        async with self.start(name) as client:
            await client.admin.create_backup(self.path, keep=9)

    def downgrade(self):
        """Leave the location and the directories as FlyQ 0.4 would."""
        manifest = BackupDirectory(str(self.path)).read_manifest()
        manifest.lineages = []
        (self.path / "manifest").write_bytes(encode_manifest(manifest))
        for name in "live", "copy":
            (self.root / name / "lineage").unlink()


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
        site.downgrade()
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


@pytest.mark.parametrize("kind", ["files", "claims"])
async def test_a_restart_or_a_rescheduled_pod_changes_nothing(site, kind):
    real = await site.prepare(kind)
    async with site.start("live", boot=1) as live:
        backup = await live.admin.create_backup(site.path, erase_deleted=True)
        assert (list(backup.removed), backup.warnings) == (real, ())


async def test_backups_stay_incremental_although_the_host_keeps_rebooting(site):
    await site.prepare()
    for boot in 1, 2:
        async with site.start("live", boot) as live:
            await live.admin.create_backup(site.path)
    assert len(list(site.path.glob("*.batches"))) == 1


async def test_a_damaged_lineage_stops_no_backup_and_a_takeover_ends_the_protection(site):
    await site.prepare()
    (site.root / "live" / "lineage").write_bytes(b"x")
    async with site.start("live") as live:
        backup = await live.admin.create_backup(site.path, keep=1)
        assert not backup.unconfirmed and "3 expired backup(s) are kept" in backup.warnings[0]
        assert len((await live.admin.create_backup(site.path, keep=1, take_over=True)).removed) == 4


# -- the manual's table of cases ------------------------------------------------------------------------------

MANUAL = (Path(__file__).parents[3] / "docs/reference/backup.md").read_text()
TABLE = MANUAL[MANUAL.index("| Case |") :].partition("\n\n")[0].splitlines()[2:]
ROWS = [line.strip("| ").split(" | ") for line in TABLE]
DISKS = {"Rescheduled pod": "claims", "Volume copy": "claims", "File copy": "files"}


async def arrange(case, site, monkeypatch):
    """Bring about a case, and return the cluster that runs `create`. `live` is the owner, and `copy` has its disk."""
    match case:
        case "Restart":
            return site.start("live")
        case "Rescheduled pod" | "Reboot":
            return site.start("live", boot=1)
        case "Clone":
            return site.start("copy", host="live")
        case "Old brokers":
            site.downgrade()
            monkeypatch.setattr(Remote, "lineages", no_lineages)
            return site.start("copy")
        case "Block copy" | "File copy" | "Volume copy":
            return site.start("copy")
        case "Upgrade":
            site.downgrade()
            return site.start("live")
        case "New brokers":
            (site.root / "live" / "lineage").write_bytes(b"x")  # the directory gets a new id
            return site.start("live")
        case "Return" | "Dispute":
            await site.back_up("copy")
            return site.start("live", boot=int(case == "Dispute"))
        case "Old snapshot":
            await site.back_up("live")
            return site.start("copy")
        case "Unused location" | "Rebuilt":
            return site.start("new")
        case "Rebuilt, long log":
            async with site.start("new") as new:
                for number in range(20):
                    await new.admin.alter_cluster_configs({"retention.ms": 10**9 + number})
            return site.start("new")
        case "Full restore" | "Partial restore" | "Outdated restore" | "Overtaken":
            async with site.start("new", cluster_id="other") as new:
                await new.admin.restore_backup(site.path, ["orders"] if case == "Partial restore" else None)
                if case == "Overtaken":
                    await new.admin.create_backup(site.path)
            if case in ("Outdated restore", "Overtaken"):
                await site.back_up("live")
            return site.start("new", cluster_id="other")
        case "Unrelated":
            return site.start("new", cluster_id="other")
    raise AssertionError(f"the manual's case {case!r} has no scenario")


async def no_lineages(_):
    return []


async def outcome(site, client, owners):
    """Back up now and a year later, and describe the result in the words of the table."""
    confirmed, recorded_ms = await site.confirmed(client), client.broker.core.image.last_backup_ms
    results, warnings = set(), ""
    for day in 0, 365:
        try:
            manifest, warnings = await site.back_up_on(day, client)
            results.add("Unconfirmed" if manifest.guest else "Confirmed")
        except errors.ForeignFolder as error:
            assert "--take-over" in error.message
            results.add("Refused")
    after = {backup.backup_id: backup for backup in await client.admin.list_backups(site.path)}
    if after.keys().isdisjoint(owners):
        earlier = "Expire"
    else:
        for backup_id in owners:
            assert not (await client.admin.verify_backup(site.path, backup_id=backup_id)).unconfirmed
        earlier = "Protected" if "expired backup(s) are kept" in warnings else "Stay"
    if any(after[backup_id].unconfirmed for backup_id in after.keys() & confirmed):
        earlier += "; the copy's become unconfirmed"
    return [*results, earlier, "No" if client.broker.core.image.last_backup_ms == recorded_ms else "Yes"]


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row[0])
async def test_a_case_of_the_manual(site, monkeypatch, row):
    case, _, *expected = row
    if case == "Unused location":
        async with site.start("live") as live:
            owners = [(await live.admin.create_backup(site.path)).backup_id]
    else:
        owners = await site.prepare(DISKS.get(case, "blocks"))
    async with await arrange(case, site, monkeypatch) as client:
        assert await outcome(site, client, owners) == expected
        taken = await client.admin.create_backup(site.path, keep=1, take_over=True)
        assert not taken.unconfirmed and await client.admin.list_backups(site.path) == [taken]
