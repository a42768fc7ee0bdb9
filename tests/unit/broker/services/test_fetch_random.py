"""Consumers get exactly the committed records, within their size limits, whatever the disk and the other readers do."""

from __future__ import annotations

import asyncio
import random

import pytest

from flyq.broker.services.fetch.handler import FetchHandler
from flyq.broker.services.reads import disk_reads, read_pacer
from flyq.model.errors import NotReady
from flyq.model.messages import core as m
from flyq.model.request import Peer, Reply, ServiceRequest
from flyq.records.builder import encode_batch
from flyq.records.header import ALL_FORMATS, MAGIC_KAFKA, TRANSACTIONAL, iter_headers
from tests.support.brokers.fake_partition import FakePartition
from tests.support.kafka.batches import changed
from tests.support.timeouts import HANG_SECONDS

pytestmark = pytest.mark.slow

RECORDS = 12


class Partition(FakePartition):
    def __init__(self, number, rng):
        super().__init__(1 + number % 2, number)
        self._rng, self._cold_share = rng, rng.choice([0, 0.5, 1])
        self.aborted = set(rng.sample(range(RECORDS), rng.choice([0, 8])))
        self.has_transactions = bool(self.aborted)
        if self.aborted:
            self.is_aborted = lambda header: header.base_offset in self.aborted

    def read(self, *arguments):
        found = super().read(*arguments)
        if found.data and self._rng.random() < self._cold_share:
            return asyncio.ensure_future(asyncio.sleep(self._rng.choice([0, 0, 0.003]), found))
        return found

    async def fill(self):
        for offset in range(RECORDS):
            value = bytes(self._rng.choice([1, 50, 600]))
            batch = encode_batch([1], None, [value], base_offset=offset)
            self.append(changed(batch, attributes=TRANSACTIONAL if self.aborted else 0))
            await asyncio.sleep(self._rng.choice([0, 0.002]))
            if self._rng.random() < 0.2:
                self.leader_epoch += 1
                self.watchers.changed()


async def consume(handler, partitions, rng):
    offsets, received = [0] * len(partitions), [[] for _ in partitions]
    own_limit, limit = rng.choice([100, 500, 10_000]), rng.choice([100, 900, 100_000])
    formats, session_id, epoch = rng.choice([ALL_FORMATS, (MAGIC_KAFKA,)]), 0, rng.choice([m.NO_SESSION, m.NEW_SESSION])
    moved, peer = partitions, Peer()
    while min(offsets) < RECORDS:
        wanted = [m.FetchPartition(*each.id, offsets[each.id.partition], own_limit) for each in moved]
        # With the long wait, a missed wakeup hangs the test.
        wait_ms, min_bytes = rng.choice([(0, 1), (2, 1), (2, 700), (60_000, 1)])
        request = m.FetchRequest(
            wanted, wait_ms, min_bytes, limit, formats=formats, session_id=session_id, session_epoch=epoch
        )
        reply = handler.fetch(ServiceRequest(peer, request))
        if epoch != m.NO_SESSION:
            epoch, moved = epoch + 1, []
        await asyncio.sleep(0)
        if not isinstance(reply, Reply):
            if epoch != 1 and rng.random() < 0.1 and reply.cancel():
                continue
            reply = await reply
        session_id, payload, total = reply.message.session_id, iter(reply.payload), 0
        for result in reply.message.partitions:
            assert result.error in (0, NotReady.code)
            if not result.size:
                continue
            data, number = next(payload), result.partition
            headers = [header for _, header in iter_headers(data)]
            assert len(data) == result.size
            if total or sum(header.record_count for header in headers) > 1:
                assert result.size <= min(own_limit, limit - total)
            total += result.size
            for header in headers:
                assert header.base_offset == offsets[number] and header.magic in formats
                offsets[number] = header.next_offset
                received[number] += [header.base_offset] * header.record_count
            if session_id:
                moved.append(partitions[number])
    assert received == [sorted(set(range(RECORDS)) - each.aborted) for each in partitions]


@pytest.mark.parametrize("seed", range(20))
async def test_consumers_get_every_committed_record_once(world, monkeypatch, seed):
    rng = random.Random(seed)
    monkeypatch.setattr(disk_reads, "SLOW_SECONDS", 0.001)
    monkeypatch.setattr(read_pacer, "BATCHES_PER_ITERATION", rng.choice([2, 512]))
    handler = FetchHandler(world.logs, lambda *_: None)
    partitions = [world.add(Partition(number, rng)) for number in range(rng.randint(1, 6))]
    consumers = [consume(handler, partitions, rng) for _ in range(3)]
    try:
        await asyncio.wait_for(asyncio.gather(*consumers, *[each.fill() for each in partitions]), HANG_SECONDS)
    finally:
        handler.converter.join()
    assert not handler.sleeping
