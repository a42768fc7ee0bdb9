"""A backup holds whole transactions only (T12)."""

from __future__ import annotations

import asyncio

import pytest

from flyq import errors
from flyq.backup.creating import create, partition_copy
from flyq.backup.directory import BackupDirectory
from flyq.client.bulk.remote import Remote
from flyq.model.messages import backup as b
from flyq.model.messages.core import NewTopic
from flyq.protocol import apis
from flyq.records.builder import encode_batch, hole_batch
from flyq.records.header import TRANSACTIONAL, iter_headers
from flyq.records.markers import marker_batch
from flyq.replica.core.backup_cuts import BackupCuts
from flyq.storage.log.log import Log
from tests.support.backup.backups import COMPACTED, ORDERS, back_up, broker, compact, contents, files, produce, restore
from tests.support.kafka.batches import changed
from tests.support.transactions.raw_transactions import COMMITTED, END, transaction_writer

pytestmark = pytest.mark.slow


@pytest.fixture
async def source(tmp_path):
    async with broker(tmp_path / "source") as client:
        yield client


@pytest.fixture
async def target(tmp_path):
    async with broker(tmp_path / "target") as client:
        yield client


@pytest.fixture
def path(tmp_path, monkeypatch):
    """A backup directory that gets one batch per request and file."""
    monkeypatch.setattr(partition_copy, "CHUNK_BYTES", 1)
    monkeypatch.setattr(partition_copy, "FILE_BYTES", 1)
    return tmp_path / "backup"


@pytest.fixture
async def writer(source):
    async with transaction_writer(source.address, "orders") as writer:
        yield writer


async def restored(target, path) -> list[tuple[int, bytes]]:
    """Replace the target's topic with that of the backup, and return its offsets and values."""
    if await target.admin.list_topics():
        await target.admin.delete_topics(["orders"])
    await restore(target, path)
    assert not any(partition.log.has_transactions for partition in target.broker.core._partitions.partitions)
    return [(record.offset, record.value) for record in (await contents(target))[2]]


def version(path) -> bytes:
    return (path / "manifest").read_bytes().split()[1]


@pytest.mark.parametrize("chunk_bytes", [1, 1 << 20])
async def test_only_committed_records_are_restored(source, writer, target, path, monkeypatch, chunk_bytes):
    monkeypatch.setattr(partition_copy, "CHUNK_BYTES", chunk_bytes)
    await writer.write_sample()
    await back_up(source, path)
    assert version(path) == b"2"
    assert await restored(target, path) == COMMITTED
    assert await contents(target) == await contents(source)
    await produce(target, "n", b"new")
    assert (await contents(target))[2][-1].offset == END


@pytest.mark.parametrize("commit", [True, False])
async def test_open_transaction_is_decided_in_a_later_run(source, writer, target, path, commit):
    await writer.write("one", b"first")
    await writer.write(None, b"plain")
    await back_up(source, path)
    assert await restored(target, path) == [(1, b"plain")]
    before = {name for name in files(path) if name.endswith(".batches")}
    await writer.write("one", b"second")
    await writer.finish("one", commit=commit)
    await back_up(source, path)
    assert before < files(path).keys()
    assert await back_up(source, path) == (0, "")
    expected = [(0, b"first"), (1, b"plain"), (2, b"second")] if commit else [(1, b"plain")]
    assert await restored(target, path) == expected


async def test_commit_after_the_cut_is_left_out_although_its_marker_is_copied(source, writer, target, path):
    class CommitsAfterTheCut(Remote):
        async def metadata(self):
            metadata = await super().metadata()
            await writer.finish("one", commit=True)
            return metadata

    await writer.write("one", b"late")
    directory = BackupDirectory(str(path))
    with directory.opened(write=True):
        manifest = await create.BackupRun(CommitsAfterTheCut(source), directory, lambda _: None).run(0)
    assert manifest.partitions["orders"][0].end_offset == 2
    assert await restored(target, path) == []
    assert await back_up(source, path) == (0, "")
    assert await restored(target, path) == [(0, b"late")]


@pytest.mark.parametrize("max_cuts", [1, 2])
async def test_compaction_after_the_cut_moves_the_cut(source, writer, target, path, monkeypatch, max_cuts):
    async def replace_the_key():
        await writer.write("one", b"new" * 1000)
        await writer.finish("one", commit=True)
        await produce(source, "xyz")
        await source.admin.reset_group_offsets("later", {ORDERS: 1})
        await compact(source, 3)

    monkeypatch.setattr(create, "_MAX_CUTS", max_cuts)
    await source.admin.alter_configs("orders", COMPACTED | {"delete.retention.ms": "1d"})
    await back_up(source, path)
    before = files(path)
    for _ in range(4):
        await writer.write(None, b"old" * 1000)
    if max_cuts == 1:
        with pytest.raises(errors.NotAvailable, match=r"orders-0 was compacted .* increase its min.compaction.lag.ms"):
            await back_up(source, path, replace_the_key)
        assert files(path) == before
        return
    await back_up(source, path, replace_the_key)
    assert (4, b"new" * 1000) in await restored(target, path)
    assert (await target.admin.group_offsets("later"))[ORDERS].offset == 1


@pytest.mark.interpreted
async def test_election_after_the_cut_moves_the_cut(source, writer, target, path, monkeypatch):
    """The new leader received compacted batches as a follower, and neither its log nor the topic's configs show it."""

    async def compact_and_elect():
        await writer.write("one", b"new" * 1000)
        await writer.finish("one", commit=True)
        await produce(source, "xyz")
        await source.admin.reset_group_offsets("later", {ORDERS: 1})
        await compact(source, 3)
        await source.admin.alter_configs("orders", {"cleanup.policy": "delete"})
        monkeypatch.setattr(Log, "compacted_to", property(lambda _: 0))
        (partition,) = source.broker.core._partitions.partitions
        leader = partition.replica.leader
        leader.backup_cuts = BackupCuts(leader.backup_cuts._shared, partition.replica.store, leader.markers)

    await source.admin.alter_configs("orders", COMPACTED | {"delete.retention.ms": "1d"})
    for _ in range(4):
        await writer.write(None, b"old" * 1000)
    await back_up(source, path, compact_and_elect)
    assert (4, b"new" * 1000) in await restored(target, path)
    assert (await target.admin.group_offsets("later"))[ORDERS].offset == 1


@pytest.mark.parametrize("commit", [True, False])
async def test_marker_expires_between_two_runs(source, writer, target, path, commit):
    await source.admin.alter_configs("orders", COMPACTED)
    await writer.write(None, b"old")
    await writer.write("one", b"new")
    await back_up(source, path)
    await writer.finish("one", commit=commit)
    await produce(source, "xyz")
    await source.admin.alter_configs("orders", {"min.compaction.lag.ms": 0})
    [partition] = source.broker.core._partitions.partitions
    async with asyncio.timeout(60):
        while not partition.log.tombstone_horizon:
            await source.admin.run_compaction(["orders"], wait=True)
    await back_up(source, path)
    assert (await restored(target, path))[:-3] == [(1, b"new") if commit else (0, b"old")]


@pytest.mark.parametrize("start", [2, 4, 7, END])
async def test_log_starts_inside_a_transaction(source, writer, target, path, start):
    await writer.write_sample()
    await back_up(source, path)
    await source.admin.delete_records({ORDERS: start})
    await back_up(source, path)
    assert version(path) == (b"1" if start == END else b"2")
    assert await restored(target, path) == [record for record in COMMITTED if record[0] >= start]


async def test_interrupted_restore_continues_inside_a_transaction(source, writer, target, path):
    async def interrupt():
        raise errors.StorageFull

    await writer.write("one", b"aborted")
    await writer.write("one", b"also aborted")
    await writer.finish("one", commit=False)
    await writer.write("one", b"committed")
    await writer.finish("one", commit=True)
    await back_up(source, path)
    with pytest.raises(errors.StorageFull):
        await restore(target, path, interrupt)
    assert [partition.log_end_offset for partition in target.broker.core._partitions.partitions] == [1]
    await restore(target, path)
    assert await contents(target) == await contents(source)


async def test_export_without_a_cut_is_refused_once_transactions_are_in_use(source, writer, path):
    request = b.ExportRecordsRequest(writer.topic_id, 0)
    await writer.write(None, b"plain")
    _, data = await writer.call(apis.EXPORT_RECORDS, request)
    assert [header.record_count for _, header in iter_headers(data)] == [1]
    await back_up(source, path)
    assert version(path) == b"1"
    await writer.write("one", b"open")
    with pytest.raises(errors.UnsupportedVersion, match=r"uses transactions, so the request needs a `cut`"):
        await writer.call(apis.EXPORT_RECORDS, request)
    with pytest.raises(errors.NotReady, match="has not applied the backup's metadata"):
        await writer.call(apis.EXPORT_RECORDS, b.ExportRecordsRequest(writer.topic_id, 0, cut=2**40))


@pytest.mark.parametrize("marker", [False, True])
async def test_restore_refuses_flagged_batches(target, marker):
    remote = Remote(target)
    created, _ = await remote.call(apis.RESTORE_TOPIC, b.RestoreTopicRequest(NewTopic("orders", 1, 1), "0" * 16))
    batch = (
        marker_batch(7, 0, commit=True, index=1, now_ms=1)
        if marker
        else changed(encode_batch([1], [b"k"], [b"v"]), attributes=TRANSACTIONAL, producer_id=7)
    )
    request = b.RestoreRecordsRequest(created.topic_id, 0)
    with pytest.raises(errors.InvalidBatch, match="offset 1 is transactional"):
        await remote.call_leader(
            "orders", apis.RESTORE_RECORDS, request, [hole_batch(0, 0, 0), changed(batch, base_offset=1)]
        )


async def test_all_pages_of_the_metadata_show_one_index(source, writer, monkeypatch):
    monkeypatch.setattr("flyq.broker.services.admin.export.MAX_OFFSETS_PARTITION_BYTES", 1)
    names = [f"group-{number}" for number in range(8)]
    await writer.write(None, b"a", b"b")

    class ChangesBetweenPages(Remote):
        async def _request(self, connection, api, request):
            for name in names if request.page else ():
                await source.admin.reset_group_offsets(name, {ORDERS: 2})
            return await super()._request(connection, api, request)

    for name in names:
        await source.admin.reset_group_offsets(name, {ORDERS: 1})
    metadata = await ChangesBetweenPages(source).metadata()
    assert (await source.admin.group_offsets(names[0]))[ORDERS].offset == 2
    assert [entry.offset for group in metadata.groups for entry in group.offsets] == [1] * 8
    with pytest.raises(errors.NotReady, match="start again at page 0"):
        await writer.call(apis.EXPORT_METADATA, b.ExportMetadataRequest(1, index=1))
