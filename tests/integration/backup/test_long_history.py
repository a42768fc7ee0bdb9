"""The requests of each command do not grow with the kept backups, and damage is still found."""

import asyncio

import pytest

from flyq import errors
from flyq.backup.creating import partition_copy
from flyq.backup.directory import BackupDirectory
from flyq.client.bulk.remote import Remote
from tests.support.backup.backups import admin_command, broker, contents, produce
from tests.support.backup.memory_s3 import MemoryS3
from tests.support.backup.object_stores import BUCKET, cloud_environment, http_server

pytestmark = pytest.mark.slow

URL = f"s3://{BUCKET}/flyq"
DAMAGE = {"missing": None, "empty": lambda _: b"", "short": lambda data: data[:-1], "long": lambda data: data + b" "}


@pytest.fixture(autouse=True)
async def store(tmp_path):
    store = MemoryS3()
    async with http_server(store.handle) as port:
        with cloud_environment(port, tmp_path):
            yield store


@pytest.fixture
async def primary(tmp_path):
    async with broker(tmp_path / "primary") as client:
        await client.admin.create_topics(["orders"])
        yield client


@pytest.fixture
async def standby(tmp_path):
    async with broker(tmp_path / "standby") as client:
        yield client


async def add_backups(client, count):
    """Return the new backups, each of which adds a file that is too large to merge."""
    backups = []
    for _ in range(count):
        await produce(client, "a", bytes(50_000))
        backups.append(await client.admin.create_backup(URL))
    return backups


async def data_keys():
    return [f"flyq/{file.name}" for file in (await asyncio.to_thread(BackupDirectory(URL).read_manifest)).files()]


async def test_a_backup_lists_the_data_once_and_a_restore_never(primary, standby, store, monkeypatch):
    monkeypatch.setattr(partition_copy, "CHUNK_BYTES", 1)
    monkeypatch.setattr(partition_copy, "FILE_BYTES", 1)
    await add_backups(primary, 1)
    for number in range(9000):
        store.put(f"flyq/{number}.other", b"")
    for is_standby in True, False:
        await produce(primary, range(40))
        store.requests.clear()
        await primary.admin.create_backup(URL)
        assert 10 <= store.requests["LIST"] <= 13
        store.requests.clear()
        await standby.admin.restore_backup(URL, standby=is_standby)
        assert set(store.requests) == {"GET"}
    assert await contents(standby) == await contents(primary)


@pytest.mark.parametrize("damage", DAMAGE)
async def test_a_file_that_is_damaged_during_a_backup_is_found(primary, store, monkeypatch, damage):
    async def damage_first(*arguments, original=Remote.call_leader):
        monkeypatch.setattr(Remote, "call_leader", original)
        data = store.objects.pop(key).read()
        if DAMAGE[damage]:
            store.put(key, DAMAGE[damage](data))
        return await original(*arguments)

    monkeypatch.setattr("flyq.backup.directory._MIN_RANGE_NAMES", 1)
    earlier, key = await add_backups(primary, 3), (await data_keys())[1]
    monkeypatch.setattr(Remote, "call_leader", damage_first)
    [warning] = (await primary.admin.create_backup(URL)).warnings
    assert key in warning and "copied again" in warning
    await primary.admin.verify_backup(URL)
    with pytest.raises(errors.CorruptState, match=rf"{key} is (missing|damaged: it has \d+ b).*{earlier[0].backup_id}"):
        await primary.admin.verify_backup(URL, backup_id=earlier[2].backup_id)


async def test_the_list_reads_only_changed_manifests(primary, store):
    backups = await add_backups(primary, 5)
    await primary.admin.create_topics(["other"])
    backups += await add_backups(primary, 5)
    del store.objects[f"flyq/manifest-{backups.pop(1).backup_id}"]
    store.requests.clear()
    assert await primary.admin.list_backups(URL) == backups[::-1]
    assert store.requests == {"LIST": 1, "GET": 4}  # the latest, the deleted one, and one for each set of topics
    key = f"flyq/manifest-{backups[1].backup_id}"
    store.put(key, store.objects[key].read()[:-1] + b"?")
    with pytest.raises(errors.CorruptState, match=f"{key} is damaged"):
        await primary.admin.list_backups(URL)


async def test_a_failover_names_the_newest_complete_backup(primary, standby, store):
    backups = await add_backups(primary, 1)
    await standby.admin.restore_backup(URL, standby=True)
    backups += await add_backups(primary, 7)
    keys = await data_keys()
    await primary.admin.create_backup(URL, full=True)
    for key in *await data_keys(), keys[4], f"flyq/manifest-{backups[3].backup_id}":
        del store.objects[key]
    advice = f"--backup {backups[2].backup_id}"
    assert advice in await admin_command(standby, "backup", "restore", URL, "--yes", succeeds=False)
    with pytest.raises(errors.CorruptState, match=advice):
        await standby.admin.restore_backup(URL, standby=True)
    del store.objects[keys[0]]
    with pytest.raises(errors.CorruptState, match=r"is missing$"):
        await standby.admin.restore_backup(URL)
    await standby.admin.restore_backup(URL, backup_id=backups[2].backup_id)
    assert (await contents(standby))[2] == (await contents(primary))[2][:3]
