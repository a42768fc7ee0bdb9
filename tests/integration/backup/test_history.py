"""Backup history through `Admin`, in a directory and in obstore's in-memory store."""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
import time
from datetime import timedelta
from unittest.mock import Mock

import pytest
from aiohttp import web
from obstore.store import MemoryStore

from flyq import backup, errors
from flyq.backup import object_storage
from flyq.backup.creating import checkpoint, partition_copy
from flyq.backup.directory import BackupDirectory
from flyq.backup.manifest import encode_manifest
from flyq.records.message import StoredRecord
from tests.support.backup.backups import COMPACTED, ORDERS, admin_command, back_up, broker, compact, contents, produce
from tests.support.backup.object_stores import cloud_environment, http_server
from tests.support.commands import on_terminal
from tests.support.kafka.batches import kafka_batch, produce_batch


@pytest.fixture(autouse=True)
async def requests(tmp_path):
    """The requests that reach the cloud endpoint, which refuses them all."""
    seen = []

    async def refuse(request):
        seen.append(request.raw_path)
        return web.Response(status=403)

    async with http_server(refuse) as port:
        with cloud_environment(port, tmp_path):
            yield seen


@pytest.fixture
async def client(tmp_path):
    async with broker(tmp_path / "source") as client:
        await client.admin.create_topics(["orders"])
        await produce(client, "ab")
        yield client


@pytest.fixture
def url(monkeypatch):
    store = MemoryStore()
    monkeypatch.setattr(object_storage, "connect", lambda _: store)
    return "s3://bucket/flyq"


@pytest.fixture(params=["directory", "objects"])
def location(request, tmp_path):
    return tmp_path / "backup" if request.param == "directory" else request.getfixturevalue("url")


def data_files(location) -> set[str]:
    return {name for name in BackupDirectory(str(location)).storage.listing() if name.endswith(".batches")}


@pytest.mark.slow
async def test_a_mistaken_delete_records_can_be_undone(client, location):
    admin, expected = client.admin, await contents(client)
    first = await admin.create_backup(location)
    await admin.delete_records({ORDERS: 2})
    later = [await admin.create_backup(location) for _ in range(4)]
    assert await admin.list_backups(location) == [*reversed(later), first]
    assert await admin.verify_backup(location, backup_id=first.backup_id) == first
    await admin.delete_topics(["orders"])
    await admin.restore_backup(location, ["orders"], backup_id=first.backup_id, configs={"retention.ms": "30d"})
    assert await contents(client) == expected


async def test_backups_share_files_until_the_last_user_expires(client, location):
    admin = client.admin
    await admin.create_backup(location)
    shared = data_files(location)
    await produce(client, "cd")
    second = await admin.create_backup(location, keep_for_ms=timedelta(days=1))
    assert len(data_files(location) - shared) == 1
    await admin.delete_records({ORDERS: 2})
    third = await admin.create_backup(location, keep=2)
    assert await admin.list_backups(location) == [third, second]
    await admin.verify_backup(location, backup_id=second.backup_id)
    await admin.create_backup(location, keep=2)
    assert len(data_files(location)) == 1 and not data_files(location) & shared
    with pytest.raises(errors.UsageError, match="has no backup"):
        await admin.verify_backup(location, backup_id=second.backup_id)


async def test_the_last_backup_of_a_deleted_topic_is_held_and_found(client, location):
    admin = client.admin
    first = await admin.create_backup(location)
    await admin.delete_topics(["orders"])
    assert "topic orders was deleted" in (await admin.create_backup(location)).warnings[0]
    assert [backup.held for backup in await admin.list_backups(location)] == [False, True]
    with pytest.raises(errors.UnknownTopic, match=f"--backup {first.backup_id}"):
        await admin.restore_backup(location, ["orders"])


async def test_a_loss_that_is_not_kept_is_reported(client, location):
    await client.admin.create_backup(location)
    await client.admin.delete_topics(["orders"])
    [warning] = (await client.admin.create_backup(location, keep=1)).warnings
    assert "is not kept" in warning and not data_files(location)


async def test_a_directory_of_the_release_keeps_its_earlier_manifest(client, tmp_path):
    path = tmp_path / "backup"
    await back_up(client, path)
    manifest = BackupDirectory(str(path)).read_manifest()
    manifest.history = None
    (path / "manifest").write_bytes(encode_manifest(manifest))
    manifest.backup_id = "1" * 16
    (path / f"manifest-{manifest.backup_id}").write_bytes(encode_manifest(manifest))
    await client.admin.create_backup(path, full=True)
    assert [backup.held for backup in await client.admin.list_backups(path)] == [False, False, True]
    await client.admin.verify_backup(shutil.copytree(path, tmp_path / "copy"), backup_id=manifest.backup_id)


async def test_a_run_that_is_overtaken_while_copying_fails(client, url, monkeypatch):
    await client.admin.create_backup(url)
    await produce(client, "cdef")
    monkeypatch.setattr("flyq.backup.creating.partition_copy.CHUNK_BYTES", 1)
    with pytest.raises(errors.DataFolderLocked, match="finished first"):
        await back_up(client, url, lambda: client.admin.create_backup(url, keep=1, full=True))
    assert len(data_files(url)) == 1
    await client.admin.verify_backup(url)


async def fail():
    raise errors.StorageFull


async def assert_restores(client, location) -> None:
    expected = await contents(client)
    await client.admin.restore_backup(location, ["orders"], rename={"orders": "copy"}, configs={"retention.ms": -1})
    assert await contents(client, "copy") == expected


def stored_bytes(location) -> bytes:
    storage = BackupDirectory(str(location)).storage
    return b"".join(storage.read(name, 1 << 20) for name in data_files(location))


@pytest.mark.slow
@pytest.mark.parametrize("stored", [True, False], ids=["stored", "written by 0.3"])
async def test_a_run_without_options_keeps_the_history_of_the_schedule(client, location, stored):
    directory, day = BackupDirectory(str(location)), 86_400_000
    ids = [(await client.admin.create_backup(location, keep_for_ms=30 * day)).backup_id for _ in range(5)]
    manifest = directory.read_manifest()
    for entry, age in zip(manifest.history, (10, 15, 20, 31), strict=True):
        entry.replaced_ms -= age * day
    manifest.retention = manifest.retention if stored else None
    directory.storage.replace("manifest", encode_manifest(manifest))
    first, second = await client.admin.create_backup(location), await client.admin.create_backup(location)
    assert (first.removed, second.removed) == ((ids[0],) if stored else (), ())
    assert any("no backup is removed" in warning for warning in second.warnings) != stored


@pytest.mark.slow
async def test_runs_and_dry_runs_name_what_they_remove(client, tmp_path):
    path = tmp_path / "backup"
    first, second = [await client.admin.create_backup(path) for _ in range(2)]
    for options, verb in (["--dry-run"], "would remove"), ([], "removed"):
        assert await client.admin.list_backups(path) == [second, first]
        output = await admin_command(client, "backup", "create", path, "--keep", 2, *options)
        assert f"retention: --keep 2; {verb} 1 backup(s)\n  {first.backup_id}" in output
        assert "changes from --keep 3 --keep-for 7d to --keep 2" in output
    assert (await client.admin.create_backup(path)).removed == (second.backup_id,)


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--keep 1", "--erase-deleted"])
async def test_an_option_that_overrides_the_stored_retention_is_named(client, tmp_path, option):
    await client.admin.create_backup(tmp_path / "backup")
    command = "backup", "create", str(tmp_path / "backup"), *option.split(), "--dry-run"
    piped = await admin_command(client, *command)
    assert f"{option} decides what this run removes" in piped
    assert "retention: --keep 3 --keep-for 7d; would remove 1 backup(s)" in piped
    shown = await asyncio.to_thread(on_terminal, "admin", *command, "-b", client.address)
    assert f"retention: {option} for this run, then --keep 3 --keep-for 7d; would remove 1" in shown.decode()


async def test_no_backup_is_removed_during_a_restore(client, url, monkeypatch):
    await client.admin.create_backup(url)
    await client.admin.delete_topics(["orders"])
    monkeypatch.setattr("flyq.backup.restoring.execution.RestoreRun._restore_partition", lambda *_: fail())
    with pytest.raises(errors.StorageFull):
        await client.admin.restore_backup(url)
    assert not (await client.admin.create_backup(url, keep=1)).removed
    with pytest.raises(errors.UsageError, match="is being restored"):
        await client.admin.create_backup(url, erase_deleted=True)


@pytest.mark.slow
@pytest.mark.parametrize(("batch", "options"), [("kafka", {"keep": 1}), ("transaction", {"erase_deleted": True})])
async def test_deleted_records_are_erased_even_inside_a_batch(client, location, batch, options):
    values = [b"<first>", b"<second>", b"<third>"]
    if batch == "kafka":
        topic_id = (await client.admin.describe_topics(["orders"]))["orders"].topic_id
        records = [StoredRecord(n, time.time_ns() // 10**6, b"k", value, ()) for n, value in enumerate(values)]
        await produce_batch(await client._require_open_cluster().any_connection(), topic_id, kafka_batch(records))
    else:
        async with client.producer(transactional_id="t", linger_ms=1000) as producer, producer.transaction():
            for value in values:
                await producer.send("orders", value, key=b"k", headers=[("h", b"1")])
    await client.admin.create_backup(location)
    for count in 1, 2:
        await client.admin.delete_records({ORDERS: 2 + count})
        await client.admin.create_backup(location, **options)
        assert [value for value in values if value in stored_bytes(location)] == values[count:]
    before = data_files(location)
    await produce(client, "z")
    await client.admin.create_backup(location, keep=1)
    assert before < data_files(location)
    await assert_restores(client, location)


async def test_erasing_covers_compaction_and_keeps_the_retention(client, url, monkeypatch):
    await client.admin.alter_configs("orders", COMPACTED)
    await produce(client, "c", b"<private>")
    first = await client.admin.create_backup(url, keep=9)
    await produce(client, "cde")
    await compact(client, 2)
    assert b"<private>" in stored_bytes(url)
    assert (await client.admin.create_backup(url, erase_deleted=True)).removed == (first.backup_id,)
    assert b"<private>" not in stored_bytes(url) and BackupDirectory(url).read_manifest().retention.keep == 9
    monkeypatch.setattr("obstore.delete", Mock(side_effect=PermissionError))
    with pytest.raises(errors.StorageFailed, match="not removed"):
        await client.admin.create_backup(url, erase_deleted=True)


@pytest.fixture
def interrupt(client, url, monkeypatch):
    """Return a function that starts a backup, and awaits an event once a checkpoint names its first file."""
    monkeypatch.setattr(partition_copy, "CHUNK_BYTES", 1)
    monkeypatch.setattr(partition_copy, "FILE_BYTES", 1)
    monkeypatch.setattr(checkpoint, "_INTERVAL_BYTES", 1)

    async def run(event) -> None:
        async def after_the_checkpoint():
            async with asyncio.timeout(60):
                while not checkpoints(url):  # noqa: ASYNC110
                    await asyncio.sleep(0.01)
            await event()

        await produce(client, "cdef")
        await back_up(client, url, after_the_checkpoint)

    return run


def checkpoints(url) -> list[str]:
    return [name for name in BackupDirectory(url).storage.listing() if name.startswith("checkpoint-")]


@pytest.mark.slow
@pytest.mark.parametrize("change", [None, "full", "file lost", "checkpoint damaged", "topic recreated"])
async def test_a_failed_run_is_continued_if_its_files_are_still_valid(client, url, interrupt, change):
    await client.admin.create_backup(url)
    before, storage = data_files(url), BackupDirectory(url).storage
    with pytest.raises(errors.StorageFull):
        await interrupt(fail)
    [uploaded], [name] = data_files(url) - before, checkpoints(url)
    if change == "file lost":
        storage.remove_all([uploaded])
    elif change == "checkpoint damaged":
        storage.replace(name, bytes(storage.read(name, 1 << 20)).replace(b'"crc32c":', b'"crc32c":1'))
    elif change == "topic recreated":
        await client.admin.delete_topics(["orders"])
        await client.admin.create_topics(["orders"])
        await produce(client, "uvwxyz")
    await client.admin.create_backup(url, full=change == "full")
    assert (uploaded in data_files(url), checkpoints(url)) == (change is None, [])
    await assert_restores(client, url)


async def test_a_run_that_loses_leaves_the_files_that_the_winner_took_from_it(client, url, interrupt):
    with pytest.raises(errors.DataFolderLocked):
        await interrupt(lambda: client.admin.create_backup(url))
    assert (len(data_files(url)), checkpoints(url)) == (6, [])
    await assert_restores(client, url)


@pytest.mark.slow
async def test_a_continued_run_does_not_resurrect_a_deleted_key(client, url, interrupt):
    await client.admin.alter_configs("orders", COMPACTED)
    with pytest.raises(errors.StorageFull):
        await interrupt(fail)
    await produce(client, "a", None)
    await produce(client, "yz")
    await compact(client, 0, 6)
    await client.admin.create_backup(url)
    await assert_restores(client, url)


async def test_a_damaged_object_is_named(client, url):
    await client.admin.create_backup(url)
    [name], storage = data_files(url), BackupDirectory(url).storage
    storage.replace(name, bytes(storage.read(name, 1 << 20))[:-1] + b"?")
    with pytest.raises(errors.CorruptState, match=f"{url}/{name} is damaged"):
        await client.admin.restore_backup(url)
    storage.remove_all([name])
    assert "copied again" in (await client.admin.create_backup(url)).warnings[0]
    await client.admin.verify_backup(url)


async def test_a_prefix_with_other_objects_is_refused(client, url):
    storage = BackupDirectory(url).storage
    storage.replace("photos/1.jpg", b"x")
    with pytest.raises(errors.ForeignFolder):
        await client.admin.create_backup(url)
    assert list(storage.listing()) == ["photos"]


@pytest.mark.parametrize("scheme", ["s3", "gs", "az"])
async def test_each_provider_is_asked_and_its_refusal_reported(client, requests, scheme):
    with pytest.raises(errors.StorageFailed, match=f"^{scheme}://bucket/flyq: .*403"):
        await client.admin.create_backup(f"{scheme}://bucket/flyq")
    [request] = requests
    assert "bucket" in request and "prefix=flyq" in request


@pytest.mark.slow
async def test_an_endpoint_without_a_scheme_is_reported(client):
    os.environ["AWS_ENDPOINT_URL"] = os.environ["AWS_ENDPOINT_URL"].removeprefix("http://")  # `requests` restores it
    with pytest.raises(errors.StorageFailed, match="endpoint starts with"):
        await client.admin.list_backups("s3://bucket/flyq")


async def test_missing_obstore_names_the_package(client, monkeypatch):
    monkeypatch.delattr(backup, "object_storage")
    monkeypatch.delitem(sys.modules, object_storage.__name__)
    monkeypatch.setitem(sys.modules, "obstore", None)
    with pytest.raises(errors.UsageError, match="pip install obstore"):
        await client.admin.create_backup("s3://bucket/flyq")


async def test_keeping_one_backup_once_does_not_end_the_history(client, url):
    first = await client.admin.create_backup(url)
    assert (await client.admin.create_backup(url, keep=1)).removed == (first.backup_id,)
    assert not (await client.admin.create_backup(url)).removed
