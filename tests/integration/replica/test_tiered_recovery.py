"""A tiered partition whose leader's log disagrees with its remote log (U2, U12)."""

from __future__ import annotations

import asyncio
import contextlib
import shutil

import pytest

import flyq
from flyq.model.errors import InvalidRequest, InvalidTransactionState, OutOfOrderSequence
from flyq.model.messages import core as m
from flyq.model.messages import transaction as t
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from flyq.records.builder import encode_batch
from flyq.records.header import parse_header
from flyq.remote.planner import would_reuse_offsets
from flyq.replica.core import lost_markers
from flyq.replica.tiering import driver as tiering
from tests.support.backup.backups import back_up, contents, restore
from tests.support.brokers.evictions import enable_tiering, evict, partitions_of, tiered_broker, upload
from tests.support.kafka.batches import changed
from tests.support.kafka.requests import NOW
from tests.support.transactions.raw_transactions import TransactionWriter
from tests.support.waiting import until

pytestmark = pytest.mark.slow

ORDERS = flyq.TopicPartition("orders", 0)


class Site:
    """One broker, whose log can be replaced with an earlier copy while it is stopped."""

    def __init__(self, directory):
        self.directory, self._log = directory, directory / "data/orders-0"

    @contextlib.asynccontextmanager
    async def running(self, *, log: str = "", keep_as: str = ""):
        if log:
            shutil.rmtree(self._log)
            shutil.copytree(self.directory / log, self._log)
            (self.directory / "data/checkpoint").unlink()
        async with (
            tiered_broker(self.directory) as self.broker,
            flyq.connect(self.broker.address) as self.client,
            contextlib.aclosing(await ClientConnection.open("127.0.0.1", self.broker.port)) as connection,
        ):
            if not await self.client.admin.list_topics():
                await self.client.admin.create_topics({"orders": {"num_partitions": 1}})
            [self.partition] = partitions_of(self.broker, "orders")
            self.writer = TransactionWriter(connection, "orders", self.partition.id.topic_id)
            await until(self._serves, "the leader")
            self.writer.end = self.partition.log_end_offset
            yield
        if keep_as:
            shutil.copytree(self._log, self.directory / keep_as)

    def _serves(self):
        remote = self.partition.remote_log
        return self.partition.replica.leader.serving and not (
            remote and would_reuse_offsets(self.partition.log, remote)
        )

    async def send(self, value: bytes, sequence: int, epoch: int = 0) -> int:
        """Write as an idempotent producer, and return the offset."""
        batch = encode_batch([NOW], [None], [value])
        batch = bytearray(changed(batch, producer_id=7, producer_epoch=epoch, base_sequence=sequence))
        outcome = self.partition.produce(memoryview(batch), [(0, parse_header(batch))], -1, -1)
        return (await outcome if isinstance(outcome, asyncio.Future) else outcome).base_offset

    async def values(self):
        return [record.value for record in (await contents(self.client))[2]]


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.setattr(tiering, "POLL_SECONDS", 0.02)
    return Site(tmp_path)


@pytest.mark.parametrize("later", ["uploaded", "deleted"])
async def test_a_retry_is_not_acknowledged_for_a_batch_that_a_later_leader_replaced(site, later):
    async with site.running(keep_as="shared"):
        await enable_tiering(site.broker, "orders")
        await site.send(b"shared", 0)
    async with site.running(keep_as="stale"):
        await site.send(b"replaced", 1)
        await site.send(b"tail", 2)
    async with site.running(log="shared"):
        await site.writer.write(None, b"later")
        if later == "uploaded":
            await upload(site.broker, site.partition, 2, 1000)
        else:
            await site.client.admin.delete_records({ORDERS: 2})
    for log in ("stale", ""):
        async with site.running(log=log):
            for sequence in (1, 2, 3):
                with pytest.raises(OutOfOrderSequence):
                    await site.send(b"retry", sequence)
    async with site.running():
        assert [await site.send(b"new", sequence, epoch=1) for sequence in (0, 1, 1)] == [3, 4, 4]
        assert await site.values() == [*([b"shared", b"later"] if later == "uploaded" else []), b"new", b"new"]


async def test_a_retry_does_not_duplicate_a_batch_that_only_the_store_has(site):
    async with site.running(keep_as="early"):
        await enable_tiering(site.broker, "orders")
        await site.send(b"first", 0)
    async with site.running():
        await site.send(b"second", 1)
        await upload(site.broker, site.partition, 2, 1000)
    async with site.running(log="early"):
        with pytest.raises(OutOfOrderSequence):
            await site.send(b"second", 1)


async def test_skipping_offsets_keeps_the_only_copy_of_a_record_until_it_is_deleted(site):
    async with site.running(keep_as="early"):
        await enable_tiering(site.broker, "orders")
        await site.send(b"first", 0)
        await upload(site.broker, site.partition, 1, 1000)
    async with site.running():
        await site.send(b"second", 1)
        await upload(site.broker, site.partition, 2, 1000)
    min(site.directory.glob("store/*/*/*/0*")).unlink()
    site._serves = lambda: site.partition.high_watermark == 2
    async with site.running(log="early"):
        tiered = site.broker.core._running.tiered
        await until(lambda: tiered.problems() and tiered.tiering._current(site.partition).leader._skipped_to)
        assert site.partition.local_start_offset == 0 and not Site._serves(site)
        await site.client.admin.delete_records({ORDERS: 1})
        await until(lambda: Site._serves(site), "the leader")
        assert await site.values() == [b"second"]


async def test_a_backup_has_the_outcomes_of_uploaded_transactions_whose_markers_were_lost(site, tmp_path, monkeypatch):
    async with site.running(keep_as="early"):
        await enable_tiering(site.broker, "orders")
        await site.writer.write(None, b"plain")
    async with site.running():
        await site.writer.write("one", b"committed")
        await site.writer.write("two", b"aborted")
        await site.writer.finish("one", commit=True)
        await site.writer.finish("two", commit=False)
        for end in (2, 3):
            await upload(site.broker, site.partition, end, 1000)
    monkeypatch.setattr(lost_markers, "check_markers", lambda *_: None)  # as in a recovery epoch
    async with site.running(log="early"):
        assert await site.values() == [b"plain", b"committed"]
        await back_up(site.client, tmp_path / "backup")
        await site.client.admin.delete_topics(["orders"])
        await restore(site.client, tmp_path / "backup")
        assert await site.values() == [b"plain", b"committed"]


async def test_a_backup_has_the_outcomes_of_transactions_that_a_reset_replica_never_saw(site, tmp_path, monkeypatch):
    async with site.running():
        await enable_tiering(site.broker, "orders")
        await site.writer.write("one", b"committed")
        await site.writer.write("two", b"aborted")
        await site.writer.finish("one", commit=True)
        await site.writer.finish("two", commit=False)
        await upload(site.broker, site.partition, 2, 1000)
        epoch = site.partition.leader_epoch
    async with site.running(keep_as="reset"):
        assert site.partition.log_end_offset == 4, "a log that has its markers gets no more"
        site.partition.log.reset_to(2, previous_epoch=epoch, leader_epoch=epoch)
    monkeypatch.setattr(lost_markers, "check_markers", lambda *_: None)  # as in a recovery epoch
    async with site.running(log="reset"):
        assert await site.values() == [b"committed"]
        await back_up(site.client, tmp_path / "backup")
        await site.client.admin.delete_topics(["orders"])
        await restore(site.client, tmp_path / "backup")
        assert await site.values() == [b"committed"]


async def test_an_evicted_batch_of_an_ended_transaction_does_not_count_in_the_next(site):
    async with site.running():
        writer = site.writer
        await writer.write("one", b"aborted")
        producer_id, epoch, _ = writer._producers["one"]
        request = t.EndTransactionRequest(b"orders-one", producer_id, epoch, commit=False, version_2=False)
        await writer.call(apis.END_TRANSACTION, request)
        await until(lambda: site.partition.last_stable_offset == 2, "the marker")
        await evict(site.broker, "orders")
        writer._producers["one"], writer.end = (producer_id, epoch, 0), 0
        with pytest.raises(InvalidTransactionState, match="has ended"):
            await writer.write("one", b"same sequence")


async def test_a_deletion_that_the_opening_missed_is_repeated(site):
    async with site.running(keep_as="before"):
        for value in (b"deleted", b"kept"):
            await site.writer.write(None, value)
    async with site.running(keep_as="after"):
        await site.client.admin.delete_records({ORDERS: 1})
    async with site.running(log="before"):
        await enable_tiering(site.broker, "orders")
    async with site.running(log="after"):
        await until(lambda: site.partition.remote_log.end == 1, "the leader's decision")
        assert not site.partition.remote_log.missing_ranges() and await site.values() == [b"kept"]


async def test_the_offsets_of_a_tier_are_refused_until_a_topic_is_tiered(site):
    async with site.running():
        query = m.OffsetQuery(site.writer.topic_id, 0, m.AT_EARLIEST_LOCAL)
        with pytest.raises(InvalidRequest):
            await site.writer.call(apis.LIST_OFFSETS, m.ListOffsetsRequest([query]))
