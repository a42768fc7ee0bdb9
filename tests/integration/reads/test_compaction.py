"""A compacted topic with a real broker and client: retained records, rejected requests and reads across gaps."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import patch

import pytest

import flyq
from flyq import TopicPartition
from flyq.app.broker import Broker
from flyq.app.config import BrokerConfig, StorageSection
from flyq.broker.services.queues import record_cache
from flyq.broker.services.reads import disk_reads
from flyq.client.api import Client
from flyq.client.consumer.backwards import _BackwardReader
from flyq.host import cached_reads
from flyq.host.os_filesystem import OsFileSystem
from flyq.model import errors as e
from flyq.model.messages.core import ONE_BATCH
from flyq.storage.tools import offline, verify
from tests.support.brokers.compacted_topic import CONFIGS, TP, compacted, config, read_all
from tests.support.timeouts import HANG_SECONDS


@pytest.fixture
async def broker(tmp_path: Path) -> AsyncIterator[Broker]:
    async with Broker(config(tmp_path)) as running:
        yield running


@pytest.fixture
async def client(broker: Broker) -> AsyncIterator[Client]:
    async with flyq.connect(broker.address, retry_backoff_ms=5, close_timeout_ms=1000) as connected:
        await connected.admin.create_topics({"t": {"num_partitions": 1, "configs": CONFIGS}})
        yield connected


async def fill(client: Client, rounds: int, *, start: int = 0) -> None:
    async with client.producer(batch_size=1024, linger_ms=0) as producer:
        for number in range(start, start + rounds):
            await producer.send_and_wait("t", b"%d" % number + bytes(150), key=b"k%d" % (number % 5))


@pytest.mark.slow
async def test_readers_get_the_newest_of_each_key(broker: Broker, client: Client, tmp_path: Path) -> None:
    await fill(client, 300)
    await compacted(broker)
    records = await read_all(client)
    assert len(records) < 200
    newest = {record.key: record.value for record in records}
    assert newest == {b"k%d" % (n % 5): b"%d" % n + bytes(150) for n in range(295, 300)}
    assert [record.offset for record in records] == sorted(record.offset for record in records)
    async with client.consumer("t") as consumer:
        consumer.seek(TP, 1)  # within a hole
        assert (await consumer.getone()).offset == records[0].offset
        backwards = [record.offset async for record in consumer.backwards(len(records))]
        assert backwards == [record.offset for record in reversed(records)]
        with patch.object(_BackwardReader, "next_fetch_bytes", return_value=ONE_BATCH):  # as for many partitions
            assert [record.offset async for record in consumer.backwards(1000, TP)] == backwards
    directory = str(tmp_path / "t-0")
    assert [p for p in verify.verify(OsFileSystem(), directory, deep=True) if p.kind != "tail"] == []
    stat = offline.stat(OsFileSystem(), directory)
    assert sum(segment.holes for segment in stat.segments) > 0
    assert all(segment.min_timestamp > 10**12 for segment in stat.segments if segment.records)


@pytest.mark.slow
async def test_a_consumer_that_reads_while_it_is_compacted(broker: Broker, client: Client) -> None:
    seen: dict[bytes | None, int] = {}

    async def follow() -> None:
        async with client.consumer("t", auto_offset_reset="earliest") as consumer:
            async for record in consumer:
                assert record.offset > seen.get(record.key, -1)
                seen[record.key] = record.offset
                if record.offset == 599:
                    return

    reader = asyncio.create_task(follow())
    await fill(client, 600)
    await compacted(broker)
    async with asyncio.timeout(20):
        await reader
    assert seen == {b"k%d" % (n % 5): n for n in range(595, 600)}


@pytest.mark.slow
async def test_deleted_keys_are_removed(broker: Broker, client: Client) -> None:
    async with client.producer() as producer:
        await producer.send_and_wait("t", b"here", key=b"gone")
        await producer.send_and_wait("t", None, key=b"gone")
    await fill(client, 100)
    await compacted(broker)
    assert [record.value for record in await read_all(client) if record.key == b"gone"] == [None]
    await compacted(broker)  # its time is over
    assert b"gone" not in {record.key for record in await read_all(client)}


async def read_as_new_share_group(client):
    """Return the records up to the end of the log."""
    last_offset, found, done = (await read_all(client))[-1].offset, [], asyncio.Event()

    async def handle(record):
        found.append(record)
        if record.offset == last_offset:
            done.set()

    async with asyncio.timeout(HANG_SECONDS), client.worker("t", group_id=f"up-to-{last_offset}") as worker:
        running = asyncio.create_task(worker.run(handle, dead_letter_topic=None))
        await done.wait()
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
    return found


@pytest.mark.slow
@pytest.mark.parametrize("read", [read_all, read_as_new_share_group])
async def test_a_new_reader_gets_no_kept_read_from_before_compaction(broker, client, monkeypatch, read):
    monkeypatch.setattr(cached_reads, "read", None)
    monkeypatch.setattr(disk_reads, "SLOW_SECONDS", 0)
    monkeypatch.setattr(disk_reads, "KEEP_SECONDS", 3600)
    monkeypatch.setattr(record_cache, "KEEP_SECONDS", 3600)

    async def values():
        return [record.value for record in await read(client) if record.key == b"gone"]

    async with client.producer() as producer:
        await producer.send_and_wait("t", b"here", key=b"gone")
        await fill(client, 50)
        assert await values() == [b"here"]
        await producer.send_and_wait("t", None, key=b"gone")
    await fill(client, 50)
    await compacted(broker, passes=2)  # the first removes the value, and the second its tombstone
    assert await values() == []


async def test_a_record_without_a_key_is_refused(client: Client) -> None:
    async with client.producer() as producer:
        with pytest.raises(e.KeyRequired, match="key"):
            await producer.send_and_wait("t", b"value")
        with pytest.raises(e.KeyRequired):
            await (await producer.send("t", b"value"))
        await producer.send_and_wait("t", b"value", key=b"")  # an empty key is one
    assert [record.key for record in await read_all(client)] == [b""]


async def test_keyless_records_from_before_the_policy_are_kept(broker: Broker, client: Client) -> None:
    await client.admin.create_topics({"u": {"num_partitions": 1, "configs": {"segment.bytes": "4096"}}})
    async with client.producer(batch_size=1024) as producer:
        for number in range(60):
            await producer.send("u", b"%d" % number + bytes(150), key=b"k" if number % 2 else None)
        await producer.flush()  # rolling the segments can outlast the close timeout
    changes = {key: value for key, value in CONFIGS.items() if key != "segment.bytes"}
    await client.admin.alter_configs("u", changes)
    await compacted(broker)
    async with asyncio.timeout(20), client.consumer("u", auto_offset_reset="earliest") as consumer:
        found = []
        while await consumer.position(TopicPartition("u", 0)) < 60:
            for records in (await consumer.getmany(timeout_ms=1000)).values():
                found += records
    assert [record.offset for record in found if record.key is None] == list(range(0, 60, 2))
    assert len(found) < 60


@pytest.mark.slow
async def test_compaction_progress_is_reported(tmp_path: Path) -> None:
    """One pass at a time, as fast as allowed; a waiting caller is notified when it ends."""
    slow = config(tmp_path)
    storage = StorageSection(housekeeping_interval_ms=3_600_000, compaction_bytes_per_second=8 * 1024 * 1024)
    slow = BrokerConfig(broker=slow.broker, listen=slow.listen, storage=storage)
    async with Broker(slow) as broker, flyq.connect(broker.address, retry_backoff_ms=5) as client:
        settings = {**CONFIGS, "segment.bytes": "1MiB"}
        for name in ("t", "u"):
            await client.admin.create_topics({name: {"num_partitions": 1, "configs": settings}})
            async with client.producer() as producer:
                await producer.send_many(name, [(b"k%d" % (n % 9), bytes(4000)) for n in range(2500)])
        accepted = await client.admin.run_compaction()
        assert [(one.topic, one.attempt, one.error) for one in accepted] == [("t", 1, None), ("u", 1, None)]
        seen: set[tuple[str, str]] = set()
        async with asyncio.timeout(60):
            while {("t", "running"), ("u", "queued"), ("u", "running")} - {(topic, state) for topic, state in seen}:
                for one in await client.admin.describe_compaction():
                    seen.add((one.info.topic, one.info.state))
                    if one.info.running is not None:
                        assert one.info.running.read_bytes >= 0
                        assert one.info.passes == 0
        outcomes = await client.admin.run_compaction(["t", "u"], wait=True)
        assert all(one.error is None for one in outcomes)
        rows = await client.admin.describe_compaction()
        assert [(one.info.passes, one.info.cleanable_bytes) for one in rows] == [(1, 0), (1, 0)]
        assert all(one.info.last is not None and one.info.last.took_ms > 300 for one in rows)
        assert all(one.bytes_per_second == 8 * 1024 * 1024 for one in rows)


async def test_a_timed_out_wait_reports_that_compaction_continues(tmp_path: Path) -> None:
    slow = config(tmp_path)
    storage = StorageSection(housekeeping_interval_ms=3_600_000, compaction_bytes_per_second=1024 * 1024)
    slow = BrokerConfig(broker=slow.broker, listen=slow.listen, storage=storage)
    async with Broker(slow) as broker, flyq.connect(broker.address, retry_backoff_ms=5) as client:
        await client.admin.create_topics({"t": {"num_partitions": 1, "configs": {**CONFIGS, "segment.bytes": "1MiB"}}})
        async with client.producer() as producer:
            await producer.send_many("t", [(b"k%d" % n, bytes(40_000)) for n in range(300)])
        [outcome] = await client.admin.run_compaction(["t"], wait=True, wait_seconds=0.3)
        assert isinstance(outcome.error, e.RequestTimedOut)
        [row] = await client.admin.describe_compaction(["t"])
        assert row.info.state == "running"
