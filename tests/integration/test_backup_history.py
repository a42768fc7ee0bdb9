"""Backup history through `Admin`, in a directory and in obstore's in-memory store."""

from __future__ import annotations

import os
import shutil
import sys
from datetime import timedelta

import pytest
from aiohttp import web
from obstore.store import MemoryStore

from flyq import errors
from flyq.client import backup
from flyq.client.backup import object_storage
from flyq.client.backup.directory import BackupDirectory
from flyq.client.backup.manifest import encode_manifest
from tests.support.backups import ORDERS, back_up, broker, contents, produce
from tests.support.object_stores import cloud_environment, http_server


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
    [warning] = (await client.admin.create_backup(location, keep=1, raise_feature_level=True)).warnings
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
    monkeypatch.setattr("flyq.client.backup.partition_copy.CHUNK_BYTES", 1)
    with pytest.raises(errors.DataFolderLocked, match="finished first"):
        await back_up(client, url, lambda: client.admin.create_backup(url, keep=1, full=True))
    assert len(data_files(url)) == 1
    await client.admin.verify_backup(url)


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


async def test_an_endpoint_without_a_scheme_is_reported(client):
    os.environ["AWS_ENDPOINT_URL"] = os.environ["AWS_ENDPOINT_URL"].removeprefix("http://")  # `requests` restores it
    with pytest.raises(errors.StorageFailed, match="endpoint starts with"):
        await client.admin.list_backups("s3://bucket/flyq")


async def test_missing_obstore_names_the_extra(client, monkeypatch):
    monkeypatch.delattr(backup, "object_storage")
    monkeypatch.delitem(sys.modules, object_storage.__name__)
    monkeypatch.setitem(sys.modules, "obstore", None)
    with pytest.raises(errors.UsageError, match=r"flyq\[cloud\]"):
        await client.admin.create_backup("s3://bucket/flyq")
