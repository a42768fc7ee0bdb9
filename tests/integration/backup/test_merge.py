"""Frequent backups merge their small files, in a directory and in obstore's in-memory store."""

from __future__ import annotations

import contextlib
import errno
import itertools
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from obstore.store import MemoryStore

from flyq import errors
from flyq.backup import object_storage, storage
from flyq.backup.catalog import list_backups
from flyq.backup.creating import merge_plan
from flyq.backup.creating.merge import FileMerge
from flyq.backup.creating.partition_copy import PartitionCopy
from flyq.backup.directory import BackupDirectory
from flyq.backup.object_storage import ObjectStorage
from flyq.backup.restoring.execution import RestoreRun
from flyq.host import private_directory
from tests.support.backup.backups import COMPACTED, ORDERS, back_up, broker, compact, contents, produce, restore

pytestmark = pytest.mark.slow

URL = "s3://bucket/flyq"
STORE_OPERATIONS = [
    *((ObjectStorage, name) for name in ("listing", "entries", "size", "read", "read_versioned", "_put")),
    (object_storage.obstore, "delete"),
    *((storage.LocalStorage, name) for name in ("listing", "entries", "read", "open_new", "sync", "remove")),
    (storage, "append_all"),
    (private_directory, "append_all"),
    (storage._LocalFile, "finish"),
]
"""A local rename has a `sync` immediately before and after it."""


@pytest.fixture
async def client(tmp_path):
    async with broker(tmp_path / "source") as client:
        await client.admin.create_topics(["orders"])
        yield client


@pytest.fixture(autouse=True)
def bucket(monkeypatch):
    store = MemoryStore()
    monkeypatch.setattr(object_storage, "connect", lambda _: store)


@pytest.fixture(params=["directory", "objects"])
def location(request, tmp_path) -> str:
    return str(tmp_path / "backup") if request.param == "directory" else URL


def latest_files(location: str) -> list[str]:
    return [file.name for file in BackupDirectory(location).read_manifest().files()]


def snapshot(location: str) -> dict[str, bytes]:
    store = BackupDirectory(location).storage
    return {name: bytes(store.read(name, size)) for name, size in store.listing().items()}


def reset(location: str, files: dict[str, bytes]) -> None:
    store = BackupDirectory(location).storage
    store.remove_all(store.listing())
    for name, data in files.items():
        store.replace(name, data) if location == URL else Path(location, name).write_bytes(data)


def verified_batches(location: str) -> dict[str, bytes]:
    """Return the batches of each backup by its ID, newest first."""
    directory, batches = BackupDirectory(location), {}
    for backup in list_backups(directory, lambda error: pytest.fail(error.message)):
        files = list(directory.read_backup(backup.backup_id).files())
        assert not directory.problems(files, lambda _: None)
        batches[backup.backup_id] = b"".join(chunk.data for file in files for chunk in directory.chunks(file))
    return batches


def assert_no_unused_files(location: str) -> None:
    directory = BackupDirectory(location)
    used = {file.name for key in verified_batches(location) for file in directory.read_backup(key).files()}
    assert {name for name in directory.storage.listing() if name.endswith(".batches")} == used


async def assert_restores(client, location: str, expected, backup_id: str | None = None) -> None:
    options = {"backup_id": backup_id, "rename": {"orders": "copy"}, "configs": {"retention.ms": -1}}
    await client.admin.restore_backup(location, ["orders"], **options)
    assert await contents(client, "copy") == expected
    await client.admin.delete_topics(["copy"])


async def prepare_merge(client, location: str) -> None:
    """Make two backups with a file each, and a record with which the next run merges them."""
    for key in "ab":
        await produce(client, key, bytes(250))
        await back_up(client, location)
    assert len(latest_files(location)) == 2
    await produce(client, "c", bytes(100))


@contextlib.contextmanager
def before_each_operation(event: Callable[[], None]) -> Iterator[None]:
    """Run one operation of the store at a time, and call `event` before each. Its own operations are not counted."""
    lock, in_event = threading.RLock(), False

    def wrap(operation):
        def call(*arguments):
            nonlocal in_event
            with lock:
                if not in_event:
                    in_event = True
                    try:
                        event()
                    finally:
                        in_event = False
                return operation(*arguments)

        return call

    with pytest.MonkeyPatch.context() as patch:
        for owner, name in STORE_OPERATIONS:
            patch.setattr(owner, name, wrap(getattr(owner, name)))
        yield


async def test_frequent_backups_keep_few_files_and_each_restores_its_own_records(client, location):
    expected = {}
    for number in range(20):
        await produce(client, [number], b"small")
        expected[(await client.admin.create_backup(location, keep=4)).backup_id] = await contents(client)
        assert len(latest_files(location)) <= 4
    assert_no_unused_files(location)
    for backup_id in list(expected)[-4:]:
        await assert_restores(client, location, expected[backup_id], backup_id)


async def test_a_kill_at_any_operation_leaves_every_kept_backup_whole(client, location):
    await prepare_merge(client, location)
    before, states = verified_batches(location), []

    def record_state() -> None:
        if (state := snapshot(location)) not in states:
            states.append(state)

    with before_each_operation(record_state):
        await client.admin.create_backup(location, keep=2)
    after = verified_batches(location)
    assert len(latest_files(location)) == 1 and len(states) >= 6
    for state in states:
        reset(location, state)
        assert verified_batches(location) in (before, after)
        latest = await client.admin.create_backup(location, keep=1)
        assert verified_batches(location) == {latest.backup_id: next(iter(after.values()))}
        assert_no_unused_files(location)


async def test_an_error_at_any_operation_leaves_every_kept_backup_whole(client, location):
    await prepare_merge(client, location)
    start, before = snapshot(location), verified_batches(location)
    await client.admin.create_backup(location)
    complete, previous = list(verified_batches(location).values())[:2]
    for failing in itertools.count():
        reset(location, start)
        steps = itertools.count()

        def fail(steps=steps, failing=failing) -> None:
            if next(steps) == failing:
                raise errors.StorageFailed("injected") if location == URL else OSError(errno.EIO, "injected")

        with before_each_operation(fail), contextlib.suppress(errors.StorageFailed):
            await client.admin.create_backup(location, keep=2)
        found = verified_batches(location)
        assert found == before or list(found.values()) == [complete, previous]
        if next(steps) <= failing:
            break
    assert failing > 20


@pytest.mark.parametrize("position", [-1, 0], ids=["record", "offset"])
async def test_a_damaged_file_is_replaced_instead_of_merged(client, location, position):
    await prepare_merge(client, location)
    name = latest_files(location)[0]
    data = bytearray(snapshot(location)[name])
    data[position] ^= 1
    BackupDirectory(location).storage.replace(name, bytes(data))
    [warning] = (await client.admin.create_backup(location)).warnings
    assert f"{name} is damaged" in warning and warning.endswith("the partition was copied again")
    await assert_restores(client, location, await contents(client))


async def test_a_truncation_before_the_new_copy_keeps_the_previous_backup(client, monkeypatch):
    async def truncated(copy, previous):
        copy.truncated = previous.end_offset > 0

    await prepare_merge(client, URL)
    name = latest_files(URL)[0]
    BackupDirectory(URL).storage.replace(name, bytes(len(snapshot(URL)[name])))
    monkeypatch.setattr(PartitionCopy, "check_truncation", truncated)
    warnings = (await client.admin.create_backup(URL)).warnings
    assert "partition orders-0 was truncated; the previous backup is kept" in "\n".join(warnings)


async def test_a_full_disk_prevents_only_the_merge(client, tmp_path, monkeypatch):
    def append_all(file, data, append_all=storage.append_all):
        append_all(file, data[:500])
        if len(data) > 500:
            raise OSError(errno.ENOSPC, "No space left on device")

    def replace(self, name, data, replace=storage.LocalStorage.replace):
        assert len(list(Path(location).glob("*.batches"))) == 3  # the incomplete file has freed its space
        replace(self, name, data)

    location = str(tmp_path / "backup")
    await prepare_merge(client, location)
    monkeypatch.setattr(storage, "append_all", append_all)
    monkeypatch.setattr(storage.LocalStorage, "replace", replace)
    _, warnings = await back_up(client, location)
    assert warnings.startswith("small files were not merged") and "No space left" in warnings
    await assert_restores(client, location, await contents(client))


async def test_a_run_whose_files_another_run_has_removed_copies_nothing_again(client, monkeypatch):
    async def overtake(merge, partitions):
        monkeypatch.setattr(FileMerge, "run", run)
        await client.admin.create_backup(URL, keep=1)
        monkeypatch.setattr("flyq.backup.creating.create.PartitionCopy", lambda *_: pytest.fail("copied again"))
        await run(merge, partitions)

    await prepare_merge(client, URL)
    run = FileMerge.run
    monkeypatch.setattr(FileMerge, "run", overtake)
    with pytest.raises(errors.DataFolderLocked, match="finished first"):
        await client.admin.create_backup(URL)
    assert_no_unused_files(URL)
    await assert_restores(client, URL, await contents(client))


async def test_a_restore_continues_while_a_backup_merges_its_files(client, tmp_path, monkeypatch):
    async def after_a_backup(*arguments, restore_partition=RestoreRun._restore_partition):
        await client.admin.create_backup(URL, keep=2)
        await restore_partition(*arguments)

    await prepare_merge(client, URL)
    monkeypatch.setattr(RestoreRun, "_restore_partition", after_a_backup)
    async with broker(tmp_path / "target") as target:
        await restore(target, URL)
        assert len(latest_files(URL)) == 1
        assert (await contents(target))[2] == (await contents(client))[2][:2]


async def test_transactions_that_span_merged_files_keep_their_outcome_in_each_backup(client, location):
    expected, committed = {}, []
    async with client.producer(transactional_id="t", linger_ms=0) as producer:
        for number in range(3):
            with contextlib.suppress(InterruptedError):
                async with producer.transaction():
                    for key in b"first", b"second":
                        await producer.send_and_wait("orders", b"%d" % number, key=key)
                        expected[(await client.admin.create_backup(location)).backup_id] = list(committed)
                    if number == 1:
                        raise InterruptedError
                committed += [b"%d" % number] * 2
    expected[(await client.admin.create_backup(location)).backup_id] = committed
    assert len(latest_files(location)) <= 2
    for number, (backup_id, values) in enumerate(expected.items()):
        await client.admin.restore_backup(location, ["orders"], backup_id=backup_id, rename={"orders": f"r{number}"})
        assert [record.value for record in (await contents(client, f"r{number}"))[2]] == values


async def test_a_compacted_partition_continues_after_a_merge(client, location, monkeypatch):
    monkeypatch.setattr(merge_plan, "_LISTING_COST", 1 << 20)
    await client.admin.alter_configs("orders", COMPACTED)
    await produce(client, "ab")
    await back_up(client, location)
    copied = (await contents(client))[2]
    await produce(client, "a" * 6)
    await compact(client, 0, 2, 3, 4)
    await back_up(client, location)
    await produce(client, "c")
    assert (await back_up(client, location))[0] < 4000 and len(latest_files(location)) == 1
    start, end, records = await contents(client)
    await assert_restores(client, location, (start, end, [copied[0], *records]))


async def test_deleted_records_are_erased_from_a_merged_file(client, location):
    for value in b"<first>", b"<second>", b"<third>":
        await produce(client, "k", value)
        await back_up(client, location)
    assert len(latest_files(location)) == 1
    await client.admin.delete_records({ORDERS: 1})
    await back_up(client, location)
    await assert_restores(client, location, await contents(client))
    await back_up(client, location, keep=1)
    assert not any(b"<first>" in data for data in snapshot(location).values())
    await assert_restores(client, location, await contents(client))
