"""A standalone broker reports hung reads and flushes, and hung reads stop nothing else."""

from __future__ import annotations

import asyncio
import threading

import pytest

import flyq
from flyq.model.ids import TopicPartition
from flyq.records.decoding import budget
from flyq.replica.liveness import disk_state
from flyq.replica.maintenance import housekeeping
from flyq.replica.read_pool import THREADS
from flyq.storage.log.log import Log
from flyq.storage.segment.segment import Segment
from tests.support.waiting import until


@pytest.fixture
def released(rig, monkeypatch):
    for name in ("SLOW_READ_SECONDS", "SLOW_READS_FOR_SECONDS", "HUNG_WRITE_SECONDS"):
        monkeypatch.setattr(disk_state, name, 0.1)
    for module in ("groups.lag", "partition_collectors"):
        monkeypatch.setattr(f"flyq.broker.monitoring.{module}.READ_SECONDS", 0.1)
    event = threading.Event()
    yield event
    event.set()


@pytest.mark.interpreted
@pytest.mark.slow
async def test_hung_reads_stop_neither_writes_nor_metadata_nor_metrics(rig, monkeypatch, released):
    topics, read, hung = [f"old-{number}" for number in range(4)], Log.read, []

    def hang(log, *args, cached_only=False):
        if log.identity.topic not in topics:
            return read(log, *args, cached_only=cached_only)
        if cached_only:
            return None
        hung.append(log)
        released.wait()
        return read(log, *args)

    for topic in topics:
        await rig.create(topic)
        await rig.produce(topic, b"a")
    monkeypatch.setattr(Log, "read", hang)
    reads = [p.read(0, 100, -1, -1) for p in rig.broker.core._partitions.partitions for _ in range(THREADS)]
    await until(lambda: len(hung) == THREADS)

    await rig.create("compacted", cleanup_policy="compact")
    await rig.create("live", segment_bytes="4096")
    assert [(await rig.produce("live", bytes(3000))).base_offset for _ in range(3)] == [0, 1, 2]
    async with flyq.connect(f"127.0.0.1:{rig.port}") as client:
        await client.admin.reset_group_offsets("late", {TopicPartition(topics[0], 0): 0})
    await until(lambda: rig.broker.core.facts().slow_reads)
    assert [(await rig.http(path))[0] for path in ("/livez", "/readyz", "/healthz")] == [200, 200, 503]
    assert 'flyq_health_problems{code="slow-reads"} 1' in (await rig.http("/metrics"))[1]

    released.set()
    assert {result.next_offset for result in await asyncio.gather(*reads)} == {1}


@pytest.mark.interpreted
async def test_a_hung_flush_fails_the_health_check(rig, monkeypatch, released):
    await rig.create("t")
    sync = Log.sync
    monkeypatch.setattr(Log, "sync", lambda log: released.wait() and sync(log))
    write = asyncio.create_task(rig.produce("t", b"a"))
    await until(lambda: rig.broker.core.facts().disk_stalled)
    assert "disk-stalled" in str(await rig.http("/healthz"))
    released.set()
    assert not (await write).error


async def test_a_timestamp_search_holds_no_decoding_memory_while_it_reads(rig, monkeypatch):
    await rig.create("t")
    await rig.produce("t", bytes(100_000))
    scan, held = Segment.scan, []
    monkeypatch.setattr(Segment, "scan", lambda *args: held.append(budget._thread.held) or scan(*args))
    (partition,) = rig.broker.core._partitions.partitions
    assert (await partition.offset_for_timestamp(0))[0] == 0
    assert held == [None]


@pytest.mark.interpreted
async def test_hung_maintenance_of_one_log_does_not_stop_retention_of_another(rig, monkeypatch, released):
    monkeypatch.setattr(housekeeping, "OVERDUE_SECONDS", 0.05)
    await rig.create("hung")
    await rig.create("live", segment_bytes="4096", retention_bytes="4096")
    manager, calls = rig.broker.core._partitions, []
    hung, live = manager.partitions
    monkeypatch.setattr(Log, "stale_segments", lambda log: log is hung.log and not released.is_set())
    monkeypatch.setattr(Log, "reindex_step", lambda log: calls.append(log) or released.wait())
    manager.context.maintenance_requested.set()
    await until(lambda: calls)
    for _ in range(4):
        await rig.produce("live", bytes(3000))
    await until(lambda: manager.context.maintenance_requested.set() or live.log_start_offset)
    await manager.housekeeping()
    assert calls == [hung.log]

    released.set()
    monkeypatch.setattr(Log, "expire_producers", lambda log: calls.append(log))
    await until(lambda: manager.context.maintenance_requested.set() or hung.log in calls[1:])
