"""A standby's refusals, failures and races. `test_standby_histories.py` compares it with a fresh restore."""

from __future__ import annotations

import asyncio

import pytest
from aiohttp import ClientSession
from obstore.store import MemoryStore

from flyq import errors
from flyq.backup import object_storage
from flyq.backup.creating import checkpoint
from flyq.backup.creating.history import History
from flyq.backup.directory import BackupDirectory
from flyq.backup.manifest import encode_manifest
from flyq.backup.restoring import survey as planning
from flyq.backup.restoring.execution import RestoreRun
from flyq.client.bulk.remote import Remote
from flyq.model.messages import backup as b
from flyq.protocol import apis
from tests.support.backup.backups import COMPACTED, ORDERS, admin_command, broker, compact, contents, files, produce
from tests.support.commands import start
from tests.support.transactions.raw_transactions import transaction_writer

pytestmark = pytest.mark.slow


@pytest.fixture
def path(tmp_path):
    return tmp_path / "backup"


@pytest.fixture
def url(monkeypatch):
    store = MemoryStore()
    monkeypatch.setattr(object_storage, "connect", lambda _: store)
    return "s3://backups/flyq"


@pytest.fixture
async def primary(tmp_path):
    async with broker(tmp_path / "primary") as client:
        await client.admin.create_topics(["orders"])
        await produce(client, "ab")
        yield client


@pytest.fixture
async def standby(tmp_path):
    async with broker(tmp_path / "standby") as client:
        yield client


@pytest.fixture
def follow(primary, standby, path):
    async def run(location=path):
        backup = await primary.admin.create_backup(location)
        assert not any("again" in text for text in await standby.admin.restore_backup(location, standby=True))
        return backup

    return run


async def topics(client):
    return {topic.name: topic for topic in (await Remote(client).metadata()).topics}


async def bounds(client, name="orders"):
    return await planning.closed_log_bounds(Remote(client), name, (await topics(client))[name].topic_id, 0)


def before_once(monkeypatch, owner, name, event):
    original = getattr(owner, name)

    async def method(*arguments):
        monkeypatch.setattr(owner, name, original)
        await event()
        return await original(*arguments)

    monkeypatch.setattr(owner, name, method)


async def test_a_failover_reads_only_new_files(primary, standby, path, follow, monkeypatch):
    await standby.admin.create_topics(["orders"])
    await primary.admin.create_user("shop")
    await follow()
    before = files(path)
    await standby.admin.restore_backup(path, standby=True)
    assert files(path) == before and not (await Remote(standby).metadata()).users
    assert "is a standby copy" in await admin_command(standby, "cluster", "health")
    with pytest.raises(errors.UsageError, match="is a standby"):
        await standby.admin.create_backup(path, take_over=True)
    [old] = path.glob("*.batches")
    await produce(primary, "c")
    await primary.admin.create_backup(path)
    old.unlink()
    before_once(monkeypatch, RestoreRun, "_restore_records", lambda: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        await standby.admin.restore_backup(path)
    for _ in range(2):
        await standby.admin.restore_backup(path)
        old.write_bytes(before[old.name])
    with pytest.raises(errors.TopicExists, match="stop the schedule"):
        await standby.admin.restore_backup(path, standby=True)
    assert await contents(standby) == await contents(primary)
    assert (await standby.admin.create_backup(path)).unconfirmed


async def test_a_change_of_settings_alone_is_followed(primary, standby, follow):
    await follow()
    await primary.admin.alter_configs("orders", {"retention.ms": 123_456_789})
    await follow()
    assert (await topics(standby))["orders"].configs == {"retention.ms": "123456789"}
    await primary.admin.alter_topics({"orders": {"remove": ["retention.ms"]}})
    await follow()
    assert (await topics(standby))["orders"].configs == {}
    await primary.admin.alter_cluster_configs({"retention.bytes": 10**9})
    await follow()
    assert (await topics(standby))["orders"].configs == {"retention.bytes": "1000000000"}


async def test_what_cannot_be_followed(primary, standby, path):
    await primary.admin.create_backup(path)
    with pytest.raises(errors.UsageError, match="its own standby"):
        await primary.admin.restore_backup(path, standby=True)
    await standby.admin.restore_backup(path, standby=True)
    manifest = BackupDirectory(str(path)).read_manifest()
    manifest.series, manifest.sequence = {}, 0
    (path / "manifest").write_bytes(encode_manifest(manifest))
    with pytest.raises(errors.UnsupportedVersion, match="backup create"):
        await standby.admin.restore_backup(path, standby=True)
    assert "copied again" in (await standby.admin.restore_backup(path))[0]
    assert await contents(standby) == await contents(primary)


@pytest.mark.parametrize("name", ["orders", "other"])
async def test_another_clusters_backup_deletes_nothing(standby, path, follow, tmp_path, name):
    await follow()
    before = await topics(standby)
    async with broker(tmp_path / "other") as other:
        await other.admin.create_topics([name])
        await other.admin.create_backup(path, take_over=True)
    for is_standby in True, False:
        with pytest.raises(errors.UsageError, match="follows another cluster"):
            await standby.admin.restore_backup(path, standby=is_standby)
    assert await topics(standby) == before
    await standby.admin.delete_topics(["orders"])
    await standby.admin.restore_backup(path, standby=True)
    assert (await topics(standby))[name].standby


async def test_a_run_leaves_other_topics_alone(primary, standby, path, follow):
    await primary.admin.create_topics(["other"])
    await standby.admin.create_topics(["local"])
    await follow()
    before = await topics(standby)
    [warning] = await standby.admin.restore_backup(path, topics=["orders"], standby=True)
    assert "such as local" in warning and await topics(standby) == before


@pytest.mark.parametrize("backed_up", [False, True])
async def test_a_tombstone_that_expires_between_runs_revives_no_key(primary, standby, path, follow, backed_up):
    await primary.admin.alter_configs("orders", COMPACTED)
    await follow()
    await produce(primary, "a", None)
    if backed_up:
        await primary.admin.create_backup(path)
    await produce(primary, "yz")
    await compact(primary, 0, 2)
    for _ in range(2):  # the second backup extends the first
        await primary.admin.create_backup(path, keep=1)
    await standby.admin.restore_backup(path)
    values = {record.key: record.value for record in (await contents(standby))[2]}
    assert {key for key, value in values.items() if value} == {b"b", b"y", b"z"}


@pytest.mark.parametrize("full", [False, True])
async def test_damage_holds_up_only_its_topic(primary, standby, path, full):
    async def recorded_seconds():
        async with ClientSession() as session, session.get(f"http://{standby.address}/metrics") as response:
            return float((await response.text()).split("\nflyq_last_backup_timestamp_seconds ")[1].split()[0])

    await primary.admin.create_backup(path)
    manifest = BackupDirectory(str(path)).read_manifest()
    manifest.created_ms = 5000
    (path / "manifest").write_bytes(encode_manifest(manifest))
    await standby.admin.restore_backup(path, standby=True)
    await primary.admin.create_topics(["other"])
    for name in "orders", "other":
        await produce(primary, "c", topic=name)
    await primary.admin.create_backup(path, full=full)
    file = path / BackupDirectory(str(path)).read_manifest().partitions["orders"][0].files[-1].name
    file.write_bytes(file.read_bytes()[:-1] + b"?")
    arguments = "admin", "backup", "restore", str(path), "--standby", "--yes", "-b", standby.address
    with start(*arguments) as command:
        _, printed = await asyncio.to_thread(command.communicate)
    assert command.returncode == 3 and file.name in printed.decode()
    for is_standby in True, False:
        with pytest.raises(errors.CorruptState, match=file.name):
            await standby.admin.restore_backup(path, standby=is_standby)
    assert (await bounds(standby), await bounds(standby, "other")) == ((0, 2), (0, 1))
    assert all(topic.standby for topic in (await topics(standby)).values())
    assert await recorded_seconds() == 5


async def test_an_earlier_backup_lacks_a_later_commit(primary, standby, path, follow):
    async with transaction_writer(primary.address, "pay") as writer:
        await writer.write("one", b"committed later")
        await writer.write("two", b"open")
        earlier = await follow()
        assert await bounds(standby, "pay") == (0, 0)
        await writer.finish("one", commit=True)
        await follow()
        assert await bounds(standby, "pay") == (0, 1)  # below the earlier backup's end
    await standby.admin.restore_backup(path, backup_id=earlier.backup_id)
    assert await contents(standby, "pay") == (0, 2, [])


async def test_a_commit_after_the_cut_waits_for_the_next_backup(primary, standby, path, follow, monkeypatch):
    async with transaction_writer(primary.address, "pay") as writer:
        await writer.write("one", b"late")
        before_once(monkeypatch, Remote, "lineages", lambda: writer.finish("one", commit=True))
        await follow()
    assert await bounds(standby, "pay") == (0, 0)
    await follow()
    await standby.admin.restore_backup(path)
    assert [record.value for record in (await contents(standby, "pay"))[2]] == [b"late"]


async def test_a_standby_run_cannot_change_a_topic_once_a_failover_has_begun(
    primary, standby, path, follow, monkeypatch
):
    async def late_requests():
        for update in None, b.StandbyUpdate(topic.restored_from, {}, 2):
            with pytest.raises(errors.TopicExists, match="not a standby topic"):
                await Remote(standby).call(apis.ALTER_STANDBY, b.AlterStandbyRequest(topic.topic_id, update))
        request = b.RestoreRecordsRequest(topic.topic_id, 0, 1, standby=True)
        with pytest.raises(errors.TopicExists, match="not a standby topic"):
            await Remote(standby).call_leader("orders", apis.RESTORE_RECORDS, request)

    await follow()
    topic = (await topics(standby))["orders"]
    before_once(monkeypatch, RestoreRun, "_restore_records", late_requests)
    await standby.admin.restore_backup(path)
    await late_requests()
    assert await contents(standby) == await contents(primary)


async def test_a_failover_notices_that_a_standby_run_overtook_it(primary, standby, url, follow, monkeypatch):
    await follow(url)
    await primary.admin.delete_records({ORDERS: 1})
    before_once(monkeypatch, RestoreRun, "run", lambda: follow(url))
    with pytest.raises(errors.TopicExists, match="a later backup"):
        await standby.admin.restore_backup(url)
    await standby.admin.restore_backup(url)
    assert await contents(standby) == await contents(primary)


@pytest.mark.parametrize("moment", [(Remote, "metadata"), (RestoreRun, "run")], ids=["verifying", "copying"])
async def test_files_that_expire_during_a_run(primary, standby, url, monkeypatch, moment):
    await primary.admin.create_backup(url)
    await produce(primary, "c")
    before_once(monkeypatch, *moment, lambda: primary.admin.create_backup(url, full=True, keep=1))
    await standby.admin.restore_backup(url, standby=True)
    assert await bounds(standby) == (0, 3)


@pytest.mark.parametrize("starts_again", [False, True])
async def test_a_checkpoint_remembers_that_its_copy_started_again(primary, url, monkeypatch, starts_again):
    monkeypatch.setattr(checkpoint, "_INTERVAL_BYTES", 1)
    await primary.admin.create_backup(url)
    directory = BackupDirectory(url)
    first = directory.read_manifest()
    directory.storage.remove_all(file.name for file in first.files() if starts_again)
    await produce(primary, "c")
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(History, "commit", lambda *_, **__: 1 / 0)
        await primary.admin.create_backup(url)
    uploaded = directory.storage.listing()
    await primary.admin.create_backup(url)
    assert all(file.name in uploaded for file in directory.read_manifest().files())
    assert (directory.read_manifest().series != first.series) == starts_again
