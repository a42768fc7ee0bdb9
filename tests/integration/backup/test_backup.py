"""Backup and restore between standalone brokers."""

from __future__ import annotations

import asyncio
import errno
import shutil
import sys
import threading
import time
from pathlib import Path

import pytest

from flyq import errors
from flyq.backup import storage
from flyq.backup.creating import partition_copy
from flyq.backup.directory import BackupDirectory
from flyq.backup.manifest import encode_manifest
from flyq.client.api import connect
from flyq.client.bulk.concurrency import CONCURRENCY
from flyq.client.bulk.remote import Remote
from flyq.host import private_directory
from flyq.model.messages.backup import RestoreRecordsRequest, RestoreRecordsResponse
from flyq.model.security import Acl, Operation, ResourceKind
from flyq.protocol import apis
from flyq.records.builder import hole_batch
from flyq.replica import step_runner
from tests.support.backup.backups import COMPACTED, ORDERS, back_up, broker, compact, contents, files, produce, restore
from tests.support.commands import environment
from tests.support.kafka.batches import fetch_batches, kafka_batch, produce_batch, sample

GOLDEN = Path(__file__).parents[2] / "formats" / "backup_v1"


@pytest.fixture
async def source(tmp_path):
    async with broker(tmp_path / "source") as client:
        await client.admin.create_topics(["orders"])
        yield client


@pytest.fixture
async def target(tmp_path):
    async with broker(tmp_path / "target") as client:
        yield client


@pytest.fixture
def path(tmp_path, monkeypatch):
    """A backup directory that gets one batch per request and two per file."""
    monkeypatch.setattr(partition_copy, "CHUNK_BYTES", 1)
    monkeypatch.setattr(partition_copy, "FILE_BYTES", 4000)
    return tmp_path / "backup"


async def latest_values(client) -> dict[bytes, bytes]:
    values = {record.key: record.value for record in (await contents(client))[2]}
    return {key: value for key, value in values.items() if value is not None}


async def populate(client) -> None:
    """The cluster of the golden backup."""
    admin = client.admin
    await admin.alter_cluster_configs({"retention.ms": -1})
    await admin.alter_configs("orders", {"index.secondary": "key"})
    topic_id = (await admin.describe_topics(["orders"]))["orders"].topic_id
    await produce(client, "ab", b"deleted")
    await produce_batch(await client._require_open_cluster().any_connection(), topic_id, kafka_batch(sample(4), "gzip"))
    await produce(client, "cd", b"native")
    await admin.delete_records({ORDERS: 3})
    await admin.reset_group_offsets("billing", {ORDERS: 6})
    await admin.alter_group("billing", {"assignor": "range"})
    await admin.create_partitions("orders", 2)  # gives the group a start offset
    await admin.create_user("ann", "golden password")
    await admin.create_token("ann", note="golden")
    await admin.alter_acls([Acl("User:ann", Operation.READ, ResourceKind.TOPIC, "orders")])
    await admin.alter_quota("User:ann", {"connections": 5})


@pytest.mark.slow
async def test_round_trip(source, target, path):
    await populate(source)
    await back_up(source, path)
    await restore(target, path)
    for partition in 0, 1:
        assert await contents(target, partition=partition) == await contents(source, partition=partition)
    old, new = await Remote(source).metadata(), await Remote(target).metadata()
    assert new.users[0].scram and new.users[0].scram_sha512
    for field in "configs", "users", "tokens", "acls", "quotas":
        assert getattr(new, field) == getattr(old, field)
    assert (new.topics[0].configs, new.groups[0].configs) == (old.topics[0].configs, old.groups[0].configs)
    assert sorted((e.partition, e.offset, e.initial) for e in new.groups[0].offsets) == [(0, 6, False), (1, 0, True)]
    assert [record.offset async for record in target.lookup("orders", "key", b"k2")] == [4]
    assert {file.stat().st_mode & 0o077 for file in (path, *path.iterdir())} == {0}


async def fill_partitions(client, count: int) -> None:
    await client.admin.create_partitions("orders", count)
    async with client.producer() as producer:
        for partition in range(count):
            await producer.send("orders", b"x", partition=partition)


async def test_small_partitions_are_flushed_together(source, path, monkeypatch):
    def finish(file, original=storage._LocalFile.finish):
        together.wait()
        original(file)
        flushed.append(file)

    together, flushed = threading.Barrier(3 * CONCURRENCY, timeout=30), []
    await fill_partitions(source, together.parties)
    monkeypatch.setattr(storage._LocalFile, "finish", finish)
    await back_up(source, path)
    assert len(flushed) == together.parties


async def test_a_large_partition_keeps_its_turn_until_it_is_flushed(source, path, monkeypatch):
    def new_file(directory, name, original=storage.LocalStorage.new_file):
        unflushed.add(file := original(directory, name))
        counts.append(len(unflushed))
        return file

    def finish(file, original=storage._LocalFile.finish):
        time.sleep(0.05)
        original(file)
        unflushed.remove(file)

    unflushed, counts = set(), []
    await fill_partitions(source, 3 * CONCURRENCY)
    monkeypatch.setattr(partition_copy, "SMALL_BYTES", 1)
    monkeypatch.setattr(storage.LocalStorage, "new_file", new_file)
    monkeypatch.setattr(storage._LocalFile, "finish", finish)
    await back_up(source, path)
    assert len(counts) == 3 * CONCURRENCY and max(counts) <= CONCURRENCY


async def test_a_failed_flush_of_a_small_partition_fails_the_backup(source, path, monkeypatch):
    def finish(file):
        raise OSError(errno.EIO, "flush failed")

    await fill_partitions(source, 3 * CONCURRENCY)
    monkeypatch.setattr(storage._LocalFile, "finish", finish)
    with pytest.raises((OSError, errors.StorageFailed), match="flush failed"):
        await back_up(source, path)
    assert not (path / "manifest").exists()


@pytest.mark.slow
async def test_a_topic_is_available_when_its_restore_returns(source, target, path, monkeypatch):
    def slow_disk(*arguments, perform=step_runner.perform):
        time.sleep(0.2)
        return perform(*arguments)

    await produce(source, [b"k"])
    await back_up(source, path)
    monkeypatch.setattr(step_runner, "perform", slow_disk)
    await restore(target, path)
    assert not any(partition.config.restoring for partition in target.broker.core._partitions.partitions)


async def test_golden_backup(target):
    await restore(target, GOLDEN)
    start, end, records = await contents(target)
    assert (start, end, [r.key for r in records]) == (3, 8, [b"k1", b"k2", b"k3", b"c", b"d"])
    assert [record.timestamp for record in records[:3]] == [1001, 1002, 1003]
    async with (
        connect(target.address, user="ann", password="golden password") as ann,
        ann.consumer("orders", group_id="billing") as consumer,
    ):
        assert (await anext(aiter(consumer))).key == b"c"


@pytest.mark.slow
async def test_new_producer_is_not_deduplicated_against_restored_batches(source, target, path):
    await produce(source, "ab")
    await back_up(source, path)
    await restore(target, path)
    await produce(target, "cd")  # the same producer id and sequences
    assert [record.key for record in (await contents(target))[2]] == [b"a", b"b", b"c", b"d"]


@pytest.mark.slow
@pytest.mark.parametrize("start", [5, 9, 12])
async def test_incremental_backup_follows_the_log_start(source, target, path, start):
    await produce(source, "abcdef")
    first, _ = await back_up(source, path)
    assert await back_up(source, path) == (0, "")
    await produce(source, "ghijkl")
    copied, _ = await back_up(source, path, lambda: source.admin.delete_records({ORDERS: start}), keep=1)
    assert copied <= first
    assert len(list(path.glob("*.batches"))) == (13 - start) // 2
    await restore(target, path)
    assert await contents(target) == await contents(source)


@pytest.mark.slow
async def test_large_log_start_and_group_offset_past_the_end(target, path):
    shutil.copytree(GOLDEN, path)
    manifest, start = BackupDirectory(str(path)).read_manifest(), 2**33 + 5
    manifest.partitions["orders"][1].start_offset = start
    for entry in manifest.metadata.groups[0].offsets:
        entry.offset = 2**40
    (path / "manifest").write_bytes(encode_manifest(manifest))
    await restore(target, path)
    assert sorted(entry.offset for entry in (await target.admin.group_offsets("billing")).values()) == [8, start]
    assert await contents(target, partition=1) == (start, start, [])
    async with target.producer() as producer:
        await producer.send_and_wait("orders", b"v", key=b"new", partition=1)
    assert [record.offset async for record in target.lookup("orders", "key", b"new")] == [start]


@pytest.mark.slow
@pytest.mark.parametrize("during", [False, True])
async def test_expired_tombstone_does_not_resurrect_a_key(source, target, path, during):
    async def delete_key():
        await produce(source, "a", None)
        await produce(source, "yz")
        await compact(source, 0, 4)

    await source.admin.alter_configs("orders", COMPACTED)
    await produce(source, "abcd")
    if not during:
        await back_up(source, path)
        await delete_key()
    await back_up(source, path, delete_key if during else None)
    assert await back_up(source, path) == (0, "")
    await restore(target, path)
    assert await contents(target) == await contents(source)


@pytest.mark.slow
async def test_key_that_is_replaced_during_the_backup_is_not_lost(source, target, path):
    async def replace_keys():
        await produce(source, "bcdefgh", b"new" * 1000)
        await compact(source, 1, 2, 3)

    await source.admin.alter_configs("orders", COMPACTED)
    await produce(source, "abcd")
    await back_up(source, path, replace_keys)
    await restore(target, path)
    values = await latest_values(target)
    assert [values[key][:3] for key in (b"a", b"b", b"c", b"d")] == [bytes(3), b"new", b"new", b"new"]


@pytest.mark.slow
async def test_backup_continues_inside_a_hole_and_shrinks_with_the_log(source, target, path):
    await source.admin.alter_configs("orders", COMPACTED)
    await produce(source, "aa")
    await back_up(source, path)
    await produce(source, "a" * 10)
    await compact(source, *range(10))
    await produce(source, "a" * 10)
    await compact(source, *range(20))  # merges the segments of the first pass
    await produce(source, "a" * 10)
    await back_up(source, path)
    await restore(target, path)
    assert (await contents(target))[2][2:] == (await contents(source))[2]
    await compact(source, *range(30))
    await back_up(source, path, keep=1)
    assert sum(map(len, files(path).values())) < 15_000


@pytest.mark.slow
@pytest.mark.parametrize("during", [False, True])
async def test_deleted_topic_stays_restorable(source, target, path, during):
    async def recreate():
        await source.admin.delete_topics(["orders"])
        await source.admin.create_topics(["orders"])
        await produce(source, range(9), b"new")

    await produce(source, "ab")
    await back_up(source, path)
    original = await contents(source)
    await produce(source, "cdef")
    if not during:
        await recreate()
    _, warnings = await back_up(source, path, recreate if during else None)
    [kept] = BackupDirectory(str(path)).earlier_manifests()
    assert f"topic orders was deleted; the previous backup is kept as {kept}" in warnings
    await back_up(source, path)
    await restore(target, path)
    assert await contents(target) == await contents(source)
    await source.admin.delete_topics(["orders"])
    await restore(source, path, name=kept, topics=["orders"])
    assert await contents(source) == original


@pytest.mark.slow
@pytest.mark.parametrize(("rewritten", "full"), [("", False), ("wxyz", False), ("wxyz", True)])
async def test_truncated_partition_is_copied_again(target, path, tmp_path, rewritten, full):
    data = tmp_path / "source"
    async with broker(data) as source:
        await source.admin.create_topics(["orders"])
        await produce(source, "abcd")
        await back_up(source, path)
    [segment] = data.glob("**/orders*/*.log")
    segment.write_bytes(segment.read_bytes()[:7000])
    async with broker(data) as source:
        [state], [node] = await source.admin.describe_partitions(), (await source.admin.describe_cluster()).brokers
        await source.admin.recover_partition(state, node, "test")
        await produce(source, rewritten)
        assert "orders-0 was truncated; the previous backup is kept" in (await back_up(source, path, full=full))[1]
        await restore(target, path)
        assert await contents(target) == await contents(source)


@pytest.mark.slow
async def test_failed_runs_leave_the_backup_unchanged(source, target, path, monkeypatch):
    def full_disk(file, data):
        file.append([data[:10]])
        raise OSError(errno.ENOSPC, "No space left on device")

    await produce(source, "ab")
    await back_up(source, path)
    before = files(path)
    await produce(source, "cdef")
    with pytest.raises(errors.ForeignFolder, match="holds a backup of cluster"):
        await back_up(target, path)
    with pytest.raises(errors.ForeignFolder, match="not empty"):
        await back_up(source, path.parent)
    for second in back_up, restore:
        with pytest.raises(errors.DataFolderLocked):
            await back_up(source, path, lambda second=second: second(source, path))
    for module in private_directory, storage:
        monkeypatch.setattr(module, "append_all", full_disk)
        with pytest.raises(errors.StorageFull, match=str(path)):
            await back_up(source, path)
        for temporary in path.glob("manifest*.tmp"):
            temporary.unlink()
        assert files(path) == before


@pytest.mark.slow
async def test_killed_run_leaves_the_backup_valid(source, target, path):
    await produce(source, "ab")
    await back_up(source, path)
    before, expected = files(path), await contents(source)
    await produce(source, "cd")
    script = (
        "import os, runpy; os.replace = lambda *_: os.kill(os.getpid(), 9); runpy.run_module('flyq', None, '__main__')"
    )
    arguments = "admin", "backup", "create", str(path), "-b", source.address
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", script, *arguments, env=environment())
    assert await process.wait() == -9
    leftovers = files(path).keys() - before.keys()
    assert len(leftovers) == 2
    await restore(target, path)
    assert await contents(target) == expected
    await back_up(source, path)
    assert not leftovers & files(path).keys()


@pytest.mark.slow
async def test_create_replaces_a_missing_file(source, path):
    await produce(source, "abc")
    size, _ = await back_up(source, path)
    lost = next(path.glob("*.batches"))
    lost.unlink()
    assert await back_up(source, path) == (size, f"{lost} is missing; the partition was copied again")


@pytest.mark.slow
async def test_interrupted_restore(source, path, tmp_path):
    async def interrupt():
        raise errors.StorageFull

    await produce(source, "abcdef")
    await source.admin.reset_group_offsets("billing", {ORDERS: 1})
    await back_up(source, path)
    async with broker(tmp_path / "target") as target:
        with pytest.raises(errors.StorageFull):
            await restore(target, path, interrupt)
    async with broker(tmp_path / "target") as target:
        topic = (await target.admin.describe_topics(["orders"]))["orders"]
        assert topic.configs["restore.incomplete"].value == "true"
        assert "restore is incomplete" in str(await target.admin.describe_partitions(unhealthy_only=True))
        connection = await target._require_open_cluster().any_connection()
        with pytest.raises(errors.PartitionOffline, match="restore of topic orders is incomplete"):
            await produce_batch(connection, topic.topic_id, kafka_batch(sample(1)))
        with pytest.raises(errors.PartitionOffline, match="restore of topic orders is incomplete"):
            await fetch_batches(connection, topic.topic_id, 3)
        with pytest.raises(errors.InvalidConfig):
            await target.admin.alter_configs("orders", remove=["restore.incomplete"])
        assert "restore is incomplete" in (await back_up(target, tmp_path / "other"))[1]
        request = RestoreRecordsRequest(topic.topic_id, 0)
        response, _ = await connection.start_call(apis.RESTORE_RECORDS, request, [hole_batch(0, 1, 0)])
        assert response == RestoreRecordsResponse(next_offset=2)  # a repeated request appends nothing
        await restore(target, path)
        assert await contents(target) == await contents(source)

        await produce(target, "g")
        await target.admin.reset_group_offsets("billing", {ORDERS: 7})
        assert not (await restore(target, path)).pending
        assert (await target.admin.group_offsets("billing"))[ORDERS].offset == (await contents(target))[1] == 7
        with pytest.raises(errors.InvalidRequest, match="not being restored"):
            await connection.start_call(apis.RESTORE_RECORDS, request, [hole_batch(7, 8, 0)])


@pytest.mark.slow
async def test_restore_leaves_existing_topics_alone(source, target, path):
    await source.admin.create_topics(["other"])
    await source.admin.alter_cluster_configs({"retention.ms": "1h"})
    await produce(source, "a", bytes(5 << 20))  # larger than a chunk
    await back_up(source, path)
    await target.admin.create_topics(["other"])
    with pytest.raises(errors.TopicExists, match="'other' already exists"):
        await restore(target, path)
    assert [topic.name for topic in await target.admin.list_topics()] == ["other"]
    await restore(target, path, topics=["orders"])
    topics = await target.admin.describe_topics()
    assert [topics[name].configs["retention.ms"].value for name in ("orders", "other")] == ["3600000", "604800000"]
    assert await contents(target) == await contents(source)


@pytest.mark.slow
async def test_groups_are_exported_in_pages(source, monkeypatch):
    monkeypatch.setattr("flyq.broker.services.admin.export.MAX_OFFSETS_PARTITION_BYTES", 1)
    names = [b"\xff%d" % number for number in range(8)]
    for name in names:
        await source.admin.reset_group_offsets(name, {ORDERS: 0})
    assert sorted(group.group for group in (await Remote(source).metadata()).groups) == names


@pytest.mark.slow
@pytest.mark.parametrize("failing", ["request", "write", "sync"])
async def test_a_failed_copy_closes_its_file(source, path, monkeypatch, failing):
    await produce(source, "ab", b"first")
    await produce(source, "cd", b"second")
    opened, open_new, call_leader = [], storage.LocalStorage.open_new, Remote.call_leader

    def fail(*_):
        raise OSError(errno.EIO, "injected")

    def open_and_record(self, name):
        opened.append(open_new(self, name))
        return opened[-1]

    monkeypatch.setattr(storage.LocalStorage, "open_new", open_and_record)
    if failing == "request":
        monkeypatch.setattr(Remote, "call_leader", lambda *args: (fail if opened else call_leader)(*args))
    elif failing == "write":
        monkeypatch.setattr(storage, "append_all", fail)
    else:
        sync = storage.OsFile.sync
        monkeypatch.setattr(storage.OsFile, "sync", lambda file: (fail if file in opened else sync)(file))
    with pytest.raises(errors.StorageFailed, match="injected"):
        await back_up(source, path)
    assert [file._fd for file in opened] == [-1]
