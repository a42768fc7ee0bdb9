"""What readers of a tiered topic see when its store is slow, down, misconfigured or damaged (U1, U8, U10)."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import threading

import pytest

import flyq
from flyq.broker.monitoring.groups import lag
from flyq.kafka.errors import Code
from flyq.kafka.tables import list_offsets as kafka
from flyq.model.errors import CorruptLog, NotAvailable, OffsetOutOfRange
from flyq.model.messages import core as m
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from flyq.records.reader import read_records
from flyq.remote import cache
from flyq.storage.log.log import Log
from tests.support.backup.backups import back_up
from tests.support.brokers.evictions import (
    evict,
    lag_rows,
    partitions_of,
    raise_local_start,
    samples,
    tiered_broker,
    upload,
)
from tests.support.kafka.listener import kafka_broker, raw_client
from tests.support.kafka.requests import fetch_request
from tests.support.transactions.raw_transactions import transaction_writer
from tests.support.waiting import until

pytestmark = pytest.mark.slow

LONG_MS = 60_000
"""A fetch that waited this long would fail the test."""


class Rig:
    """The topic `cold` has offsets 0 to 5 in three objects, and offset 6 on disk. `warm` is an ordinary topic."""

    def __init__(self, broker, client, cold, warm, store):
        self.broker, self.client, self.cold, self.warm, self.store = broker, client, cold, warm, store
        [self.partition] = partitions_of(broker, "cold")
        self.reader = self.partition._context.remote

    def objects(self):
        return sorted((self.store / self.partition.remote_log.prefix).glob("0*"))

    def stall(self, monkeypatch):
        resumed, get = asyncio.Event(), self.reader.store.get

        async def stalled(*arguments):
            await resumed.wait()
            return await get(*arguments)

        monkeypatch.setattr(self.reader.store, "get", stalled)
        return resumed

    async def fetch(self, *positions, wait_ms=0, **options):
        parts = [m.FetchPartition(writer.topic_id, 0, offset) for writer, offset in positions]
        response, payload = await self.cold.call(apis.FETCH, m.FetchRequest(parts, wait_ms, **options))
        return response.partitions, [record.value for record in read_records(payload)]

    async def look_up(self, writer, at):
        request = m.ListOffsetsRequest([m.OffsetQuery(writer.topic_id, 0, at)])
        return (await writer.call(apis.LIST_OFFSETS, request))[0].partitions[0]


@pytest.fixture
async def rig(tmp_path):
    async with (
        tiered_broker(tmp_path) as broker,
        flyq.connect(broker.address) as client,
        transaction_writer(broker.address, "cold") as cold,
        transaction_writer(broker.address, "warm") as warm,
    ):
        for number in range(6):
            await cold.write(None, b"%d" % number)
        await evict(broker, "cold", (2, 4))
        await cold.write(None, b"6")
        await warm.write(None, b"warm")
        yield Rig(broker, client, cold, warm, tmp_path / "store")


@pytest.mark.parametrize("wait_ms", [0, LONG_MS])
async def test_a_stalled_store_delays_no_other_partition(rig, monkeypatch, wait_ms):
    monkeypatch.setattr("flyq.broker.services.reads.disk_reads.SLOW_SECONDS", 600)
    resumed = rig.stall(monkeypatch)
    [cold, _], values = await rig.fetch((rig.cold, 0), (rig.warm, 0), wait_ms=wait_ms)
    assert values == [b"warm"] and (cold.error, cold.log_start_offset, cold.high_watermark) == (0, 0, 7)
    assert (await rig.fetch((rig.cold, 6)))[1] == [b"6"]
    waiting = asyncio.create_task(rig.fetch((rig.cold, 0), wait_ms=wait_ms, min_bytes=1 << 20))
    await rig.cold.write(None, b"7")
    assert not waiting.done()
    resumed.set()
    assert (await waiting)[1] == [b"0", b"1"]


async def test_a_stalled_store_delays_no_other_queue_and_hides_no_lag(rig, monkeypatch):
    monkeypatch.setattr("flyq.broker.services.queues.record_cache.MAX_LOADS", 2)
    monkeypatch.setattr(lag, "REMOTE_READ_SECONDS", 0.01)
    resumed, jobs = rig.stall(monkeypatch), []

    async def handle(record):
        jobs.append(record.value)

    async with contextlib.AsyncExitStack() as stack:
        for group, topics in (("a", ["cold"]), ("b", ["cold"]), ("c", ["cold", "warm"])):
            worker = await stack.enter_async_context(rig.client.worker(topics, group_id=group))
            stack.callback(asyncio.create_task(worker.run(handle, dead_letter_topic=None)).cancel)
        await until(lambda: jobs == [b"warm"])
        records, seconds = (await lag_rows(rig.broker.address))["c", "cold"]
        assert records == 7 and seconds > 50
        resumed.set()
        await until(lambda: len(jobs) == 22)


async def test_a_lost_mount_fails_reads_retriably_after_their_wait(rig, monkeypatch, tmp_path):
    monkeypatch.setattr(cache, "RETRY_SECONDS", 0.05)
    rig.store.rename(tmp_path / "unmounted")
    rig.store.mkdir()
    began = asyncio.get_running_loop().time()
    async with raw_client(rig.broker.kafka_address) as raw:
        response = await raw.call(fetch_request("cold", 300, fetch_offset=0, partition_max_bytes=1000), 12)
    assert asyncio.get_running_loop().time() - began > 0.29
    assert response.responses[0].partitions[0].error_code == Code.KAFKA_STORAGE_ERROR
    for options in ({}, {"backwards": True}):
        [result], _ = await rig.fetch((rig.cold, 3), **options)
        assert result.error == NotAvailable.code and "storage.remote_url" in result.message
    assert (await rig.look_up(rig.cold, 0)).error == NotAvailable.code
    assert (await rig.look_up(rig.cold, m.AT_EARLIEST)).offset == 0
    assert (await rig.look_up(rig.cold, rig.cold.first_timestamp + 6)).offset == 6
    async with rig.client.consumer("cold", auto_offset_reset="earliest") as consumer:
        assert await consumer.getmany(timeout_ms=100) == {}
        (tmp_path / "unmounted").replace(rig.store)
        assert [(await consumer.getone()).offset for _ in range(7)] == list(range(7))


async def test_a_broker_without_the_store_does_not_serve_a_shorter_log(tmp_path):
    async with tiered_broker(tmp_path) as broker, transaction_writer(broker.address, "cold") as cold:
        await cold.write(None, b"0")
        await evict(broker, "cold")
    async with kafka_broker(tmp_path) as broker:
        async with contextlib.aclosing(await ClientConnection.open("127.0.0.1", broker.port)) as cold._connection:
            response, _ = await cold.call(apis.FETCH, m.FetchRequest([m.FetchPartition(cold.topic_id, 0, 0)], 0))
        assert response.partitions[0].error == NotAvailable.code
        assert "storage.remote_url" in response.partitions[0].message
        assert partitions_of(broker, "cold")[0].log_start_offset == 0


async def test_a_missing_object_is_an_error_with_its_offsets(rig, monkeypatch, tmp_path):
    monkeypatch.setattr(cache, "RETRY_SECONDS", 0.05)
    monkeypatch.setattr(type(rig.partition.replica.state), "is_sole_replica", lambda *_: False)
    shutil.move(lost := rig.objects()[1], tmp_path / "lost")
    [result], _ = await rig.fetch((rig.cold, 3), wait_ms=LONG_MS)
    assert (result.error, result.details["offset"], result.details["next"]) == (CorruptLog.code, 2, 4)
    async with raw_client(rig.broker.kafka_address) as raw:
        response = await raw.call(fetch_request("cold", LONG_MS, fetch_offset=2, partition_max_bytes=1000), 12)
    assert response.responses[0].partitions[0].error_code == Code.CORRUPT_MESSAGE
    assert (await rig.look_up(rig.cold, rig.cold.first_timestamp + 2)).error == CorruptLog.code
    with pytest.raises(CorruptLog, match="offsets 2 to 3"):
        await back_up(rig.client, tmp_path / "backup")
    assert (await rig.fetch((rig.cold, 4)))[1] == [b"4", b"5"] and not rig.partition.damage
    shutil.move(tmp_path / "lost", lost)

    async def is_readable():
        return (await rig.fetch((rig.cold, 2)))[1] == [b"2", b"3"]

    await until(is_readable)


async def test_an_object_that_is_deleted_during_its_download_is_out_of_range(rig, monkeypatch):
    resumed = rig.stall(monkeypatch)
    waiting = asyncio.create_task(rig.fetch((rig.cold, 0)))
    await until(lambda: rig.reader._indexes.size)
    oldest = rig.objects()[0]
    await rig.client.admin.delete_records({flyq.TopicPartition("cold", 0): 3})
    oldest.unlink(missing_ok=True)
    resumed.set()
    [result], _ = await waiting
    assert (result.error, result.details["start"]) == (OffsetOutOfRange.code, 3)
    await until(lambda: not rig.reader._indexes.size)
    assert not rig.reader.damage(rig.partition._shared.image)


@pytest.mark.interpreted
@pytest.mark.parametrize("method", ["read", "read_backwards", "offset_for_timestamp"])
async def test_a_read_that_an_eviction_overtakes_is_repeated(rig, monkeypatch, method):
    await upload(rig.broker, rig.partition, 7, 1000)
    started, resumed, original = threading.Event(), threading.Event(), getattr(Log, method)

    def overtaken(log, *arguments, cached_only=False):
        if cached_only:
            return None
        if not started.is_set():
            started.set()
            resumed.wait(60)
        return original(log, *arguments)

    monkeypatch.setattr(Log, method, overtaken)
    if method == "offset_for_timestamp":
        reading = asyncio.create_task(rig.look_up(rig.cold, rig.cold.first_timestamp + 6))
    else:
        reading = asyncio.create_task(rig.fetch((rig.cold, 6 if method == "read" else 7), backwards=method != "read"))
    await until(started.is_set)
    await raise_local_start(rig.partition, 7)
    resumed.set()
    found = await reading
    assert found.offset == 6 if method == "offset_for_timestamp" else found[1] == [b"6"]


async def test_both_starts_are_reported(rig):
    async with raw_client(rig.broker.kafka_address) as raw:
        for topic, expected in (("cold", [0, 6, 5]), ("warm", [0, 0, -1])):
            found = []
            for timestamp in (-2, -4, -5):
                wanted = kafka.ListOffsetsTopic(topic, [kafka.ListOffsetsPartition(0, timestamp=timestamp)])
                found.append((await raw.call(kafka.ListOffsetsRequest(-1, 0, [wanted]))).topics[0].partitions[0].offset)
            assert found == expected
    cold, warm = (it.log for it in await rig.client.admin.describe_logs(["cold", "warm"]))
    assert (cold.log_start_offset, cold.first_offset_on_disk, cold.remote_end_offset) == (0, 6, 6)
    assert cold.remote_size == rig.partition.remote_log.size > 0
    assert (warm.first_offset_on_disk, warm.remote_size) == (0, -1)


async def test_a_backup_has_the_history_and_stays_incremental(rig, monkeypatch, tmp_path):
    monkeypatch.setattr("flyq.backup.creating.partition_copy.FILE_BYTES", 1)
    for _ in range(10):
        await rig.cold.write(None, bytes(100_000))
    await evict(rig.broker, "cold")
    await until(lambda: rig.partition.replica.store.busy is None)  # a busy log does not roll
    rig.partition.replica.roll()
    rig.partition._driver.execute_outputs()
    await until(lambda: rig.partition.log.size_bytes < 100_000)
    assert (await back_up(rig.client, tmp_path / "backup"))[0] > 1_000_000
    rig.stall(monkeypatch)
    assert (await back_up(rig.client, tmp_path / "backup"))[0] == 0


async def test_only_topics_of_dead_letters_are_downloaded_to_count_them(rig):
    async with rig.client.producer() as producer:
        await rig.client.admin.create_topics({"letters": {"num_partitions": 1}})
        await producer.send_and_wait("letters", b"evicted", headers=[("flyq-topic", b"source")])
        await evict(rig.broker, "letters")
        await producer.send_and_wait("letters", b"local", headers=[("flyq-topic", b"source")])

    async def waiting():
        return await samples(rig.broker.address, "flyq_dead_letters_waiting")

    assert [(it.labels["topic"], it.value) for it in await until(waiting)] == [("letters", 2)]
    assert {prefix for prefix, _ in rig.reader._indexes._all} == {
        partitions_of(rig.broker, "letters")[0].remote_log.prefix
    }


@pytest.mark.parametrize("in_session", [False, True])
@pytest.mark.parametrize("is_stalled", [False, True])
async def test_a_fetch_waits_briefly_for_a_partition_that_its_slow_reader_has_missed(
    rig, monkeypatch, is_stalled, in_session
):
    monkeypatch.setattr(cache, "HOLD_SECONDS", 0)
    monkeypatch.setattr(cache, "IDLE_SECONDS", 0)
    monkeypatch.setattr(cache, "WAIT_SECONDS", 0.2 if is_stalled else 60)
    options = {"session_epoch": m.NEW_SESSION} if in_session else {}
    assert (await rig.fetch((rig.cold, 0), (rig.warm, 0), wait_ms=LONG_MS, **options))[1] == [b"warm"]
    await until(lambda: not rig.reader._indexes._all, "the end of the unused download")
    monkeypatch.setattr(cache, "IDLE_SECONDS", 60)
    if is_stalled:
        rig.stall(monkeypatch)
    _, values = await rig.fetch((rig.cold, 0), (rig.warm, 0), wait_ms=LONG_MS, **options)
    assert values == ([b"warm"] if is_stalled else [b"0", b"1", b"warm"])
    if is_stalled:
        monkeypatch.setattr(cache, "WAIT_SECONDS", 600)
        assert (await rig.fetch((rig.cold, 0), (rig.warm, 0), wait_ms=LONG_MS, **options))[1] == [b"warm"]


async def test_a_fetch_that_has_remote_records_waits_for_no_others(rig, monkeypatch):
    """A partition that full responses have left out for a while looks like one that a slow reader has missed."""
    await evict(rig.broker, "warm", ())
    assert (await rig.fetch((rig.warm, 0), wait_ms=LONG_MS))[1] == [b"warm"]
    monkeypatch.setattr(cache.Download, "is_awaited", property(lambda download: download.pending))
    rig.stall(monkeypatch)
    async with asyncio.timeout(10):
        assert (await rig.fetch((rig.cold, 0), (rig.warm, 0), wait_ms=LONG_MS))[1] == [b"warm"]


@pytest.mark.parametrize("wait_ms", [0, 20])
async def test_a_fetch_with_records_waits_for_a_download_no_longer_than_its_client_allows(rig, monkeypatch, wait_ms):
    monkeypatch.setattr(cache, "HOLD_SECONDS", 0)
    monkeypatch.setattr(cache, "IDLE_SECONDS", 0)
    monkeypatch.setattr(cache, "WAIT_SECONDS", 600)
    await rig.fetch((rig.cold, 0), (rig.warm, 0), wait_ms=LONG_MS)
    await until(lambda: not rig.reader._indexes._all, "the end of the unused download")
    rig.stall(monkeypatch)
    async with asyncio.timeout(10):
        assert (await rig.fetch((rig.cold, 0), (rig.warm, 0), wait_ms=wait_ms))[1] == [b"warm"]
