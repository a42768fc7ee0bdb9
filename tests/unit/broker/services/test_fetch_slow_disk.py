"""A slow disk delays only the partitions whose records are on it, and those still make progress."""

from __future__ import annotations

import asyncio

import pytest

from flyq.broker.services.fetch import waiting_fetch
from flyq.broker.services.fetch.handler import FetchHandler
from flyq.broker.services.fetch.read_pass import MAX_SLOW_READS
from flyq.broker.services.reads import disk_reads
from flyq.broker.services.reads.visible_reads import Reader
from flyq.model.errors import BrokerBusy, CorruptLog, NotReady, OffsetOutOfRange
from flyq.model.messages import core as m
from flyq.model.request import Peer, Reply, ServiceRequest
from flyq.records.builder import encode_batch
from flyq.replica.readable import StoredRead
from tests.support.brokers.fake_partition import FakePartition
from tests.support.timeouts import HANG_SECONDS

LONG_MS = 60_000
BATCHES = [bytes(encode_batch([1], None, [b"value"], base_offset=offset)) for offset in range(3)]
SIZE = sum(map(len, BATCHES))


class ColdPartition(FakePartition):
    """Every read waits for `finish`, because nothing stays in the page cache."""

    def __init__(self, number, topic_id=1):
        super().__init__(topic_id, number)
        self.append(*BATCHES)
        self._reads = []

    def read(self, *arguments):
        self._reads.append((future := asyncio.Future(), super().read(*arguments)))
        return future

    @property
    def running(self):
        return [(future, found) for future, found in self._reads if not future.done()]

    async def finish(self, error=None):
        for future, found in self.running:
            future.set_exception(error) if error else future.set_result(found)
        await asyncio.sleep(0)


@pytest.fixture
async def handler(world, monkeypatch):
    monkeypatch.setattr(disk_reads, "SLOW_SECONDS", 0)
    monkeypatch.setattr(disk_reads, "KEEP_SECONDS", 3600)
    return FetchHandler(world.logs, lambda *_: None)


@pytest.fixture
def cold(world):
    return world.add(ColdPartition(0))


def start(handler, count=1, wait_ms=1, **fields):
    request = m.FetchRequest([m.FetchPartition(1, number, 0) for number in range(count)], wait_ms, **fields)
    return handler.fetch(ServiceRequest(Peer(), request))


async def results(reply):
    """Return each partition's size, or its negated error code."""
    reply = reply if isinstance(reply, Reply) else await asyncio.wait_for(reply, HANG_SECONDS)
    return [result.size or -result.error for result in reply.message.partitions]


@pytest.mark.parametrize("wait_ms", [0, LONG_MS])
@pytest.mark.parametrize("epoch", [m.NO_SESSION, m.NEW_SESSION])
async def test_ready_partitions_are_returned_behind_any_number_of_slow_ones(world, handler, wait_ms, epoch):
    slow = [world.add(ColdPartition(number)) for number in range(20)]
    world.add(FakePartition(1, 20)).append(b"ready")
    assert await results(start(handler, 21, wait_ms, session_epoch=epoch)) == [0] * 20 + [5]
    assert sum(len(partition.running) for partition in slow) == MAX_SLOW_READS


async def test_repeated_fetches_share_one_read_and_get_its_records(handler, cold):
    for _ in range(3):
        assert await results(start(handler)) == [0]
    assert len(cold.running) == 1
    await cold.finish()
    assert await results(start(handler, wait_ms=LONG_MS, min_bytes=10_000)) == [SIZE]
    assert start(handler, max_bytes=SIZE - 1).payload == [b"".join(BATCHES[:2])]
    assert start(handler, max_bytes=2).payload == BATCHES[:1]


async def test_every_slow_partition_gets_its_turn(world, handler):
    slow, served = [world.add(ColdPartition(number)) for number in range(7)], set()
    for _ in slow:
        served |= {number for number, size in enumerate(await results(start(handler, 7))) if size}
        for partition in slow:
            await partition.finish()
    assert served == set(range(7))


async def test_a_sleeping_fetch_wakes_for_its_read_or_for_another_partition(world, handler, cold):
    hot = world.add(FakePartition(1, 1))
    await results(start(handler))
    one, both = start(handler, 1, LONG_MS), start(handler, 2, LONG_MS)
    hot.append(b"new")
    assert await results(both) == [0, 3]
    await cold.finish()
    assert await results(one) == [SIZE]


async def test_a_fetch_that_does_not_poll_never_takes_a_slow_disk_for_an_empty_log(handler, cold):
    once = start(handler, wait_ms=0)
    once.time_out()
    assert await results(start(handler)) == [0] and not once.done()
    await cold.finish()
    assert await results(once) == [SIZE]


async def test_no_disk_read_starts_after_the_deadline(world, handler, cold, monkeypatch):
    monkeypatch.setattr(disk_reads, "SLOW_SECONDS", 3600)
    second = world.add(ColdPartition(1))
    fetch = start(handler, 2, LONG_MS)
    fetch.time_out()
    await cold.finish()
    assert await results(fetch) == [SIZE, 0] and not second.running


async def test_the_error_of_a_slow_read_reaches_one_later_fetch(handler, cold):
    await results(start(handler))
    await cold.finish(CorruptLog("bad"))
    assert [await results(start(handler)) for _ in range(2)] == [[-CorruptLog.code], [0]]


async def test_a_kept_read_returns_no_deleted_or_truncated_records(handler, cold):
    waiting = start(handler, wait_ms=LONG_MS)
    await results(start(handler))
    cold.leader_epoch += 1
    await cold.finish()
    assert await results(waiting) == [-NotReady.code]
    assert await results(start(handler)) == [0]
    await cold.finish()
    cold.log_start_offset = 1
    assert await results(start(handler)) == [-OffsetOutOfRange.code]


async def test_running_and_kept_reads_are_limited(world, handler, monkeypatch):
    monkeypatch.setattr(disk_reads, "KEEP_BYTES", SIZE)
    slow = [world.add(ColdPartition(number)) for number in range(2)]
    await results(start(handler, 2))
    for partition in slow:
        await partition.finish()
    monkeypatch.setattr(disk_reads, "MAX_READS", 1)
    assert await results(start(handler, 2)) == [-BrokerBusy.code, SIZE]


@pytest.mark.parametrize("cause", ["deadline", "other partition"])
async def test_a_fetch_that_does_not_poll_still_waits_for_the_disk_after_a_wakeup(world, handler, cold, cause):
    other = world.add(FakePartition(1, 1))
    await results(start(handler))
    once = start(handler, 2, wait_ms=0)
    once.time_out() if cause == "deadline" else other.watchers.changed()
    await results(start(handler))
    await cold.finish()
    assert await results(once) == [SIZE, 0]


async def test_hung_reads_do_not_keep_a_session_from_reading_another_topic(world, handler):
    partitions = [world.add(ColdPartition(number)) for number in range(4)] + [world.add(ColdPartition(0, topic_id=2))]
    request = m.FetchRequest([m.FetchPartition(*each.id, 0) for each in partitions], 1, session_epoch=m.NEW_SESSION)
    session_id = (await handler.fetch(ServiceRequest(Peer(), request))).message.session_id
    await results(start(handler, 0, session_id=session_id, session_epoch=1))
    assert [len(each.running) for each in partitions] == [1, 1, 0, 0, 1]
    await partitions[-1].finish()
    assert await results(start(handler, 0, session_id=session_id, session_epoch=2)) == [SIZE]


async def test_records_before_a_corrupt_batch_are_returned_before_its_error(world, handler):
    partition = world.add(FakePartition())
    partition.append(b"good")
    fetch = start(handler, wait_ms=LONG_MS, min_bytes=100)
    partition.cold = asyncio.Future()
    partition.cold.set_exception(CorruptLog("bad", {"offset": 1, "next": 2}))
    partition.watchers.changed()
    assert await results(fetch) == [4]


async def test_the_reads_for_a_response_below_min_bytes_have_a_deadline(world, handler, monkeypatch):
    monkeypatch.setattr(disk_reads, "SLOW_SECONDS", 3600)
    monkeypatch.setattr(waiting_fetch, "_READ_DEADLINE_MS", 1)
    first, second = world.add(FakePartition(1, 0)), world.add(FakePartition(1, 1))
    first.append(b"a")
    second.append(b"b")
    fetch = start(handler, 2, min_bytes=100)
    reads = first.cold, second.cold = asyncio.Future(), asyncio.Future()
    world.add(FakePartition(2, 0))
    for _ in range(3):  # these fetches expire after both deadlines
        await handler.fetch(ServiceRequest(Peer(), m.FetchRequest([m.FetchPartition(2, 0, 0)], 1)))
    reads[0].set_result(StoredRead(b"a", 1, None))
    reads[1].set_result(StoredRead(b"b", 1, None))
    assert await results(fetch) == [1, 0]


async def test_a_forwarded_read_waits_neither_for_records_nor_for_a_slow_disk(world, handler):
    world.add(FakePartition())
    assert isinstance(start(handler, wait_ms=1, min_bytes=0), Reply)
    world.add(ColdPartition(1))
    assert await results(start(handler, 2, wait_ms=1, min_bytes=0)) == [0, 0]


async def test_a_shortened_read_continues_after_its_last_batch(cold):
    read = disk_reads.DiskRead(cold.read(0, SIZE, m.NO_EPOCH, m.NO_EPOCH), cold, Reader(), 0, SIZE)
    await cold.finish()
    assert [read.result(max_bytes).next_offset for max_bytes in (0, SIZE - 1, SIZE)] == [1, 2, 3]


async def test_a_shortened_read_keeps_the_outcomes_of_its_transactions(cold):
    cold.is_aborted = lambda header: True
    read = disk_reads.DiskRead(cold.read(0, SIZE, m.NO_EPOCH, m.NO_EPOCH), cold, Reader(), 0, SIZE)
    await cold.finish()
    assert read.result(0).is_aborted is cold.is_aborted
