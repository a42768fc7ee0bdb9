"""One random history goes to a tiered and an ordinary topic, and every reader gets the same from both (U7, U8)."""

from __future__ import annotations

import asyncio
import contextlib
from itertools import product
from random import Random

import aiohttp
import pytest

import flyq
from flyq.kafka.apis import API_VERSIONS
from flyq.kafka.tables import list_offsets as kafka
from flyq.model.messages import backup as b
from flyq.model.messages import core as m
from flyq.net.client import ClientConnection
from flyq.protocol import apis
from flyq.records.header import iter_headers
from flyq.records.markers import is_marker, is_transactional_data
from flyq.records.reader import read_records
from tests.support.backup.backups import back_up, restore
from tests.support.brokers.evictions import (
    enable_tiering,
    lag_rows,
    partitions_of,
    raise_local_start,
    tiered_broker,
    upload,
)
from tests.support.kafka.listener import raw_client
from tests.support.kafka.requests import NOW, fetch_request
from tests.support.seed import SEED
from tests.support.transactions.raw_transactions import TransactionWriter
from tests.support.waiting import until

TOPICS = "ordinary", "tiered"
TRANSACTIONS = "one", "two"
FIRST_MS = NOW - 3_600_000
LEVELS = "read_committed", "read_uncommitted"


class World:
    def __init__(self, directory, rng):
        self.directory, self.rng, self.stack = directory, rng, contextlib.AsyncExitStack()
        self.writers, self.open = {}, set()

    async def start(self):
        enter = self.stack.enter_async_context
        self.broker = await enter(tiered_broker(self.directory))
        self.client = await enter(flyq.connect(self.broker.address))
        self.kafka = await enter(raw_client(self.broker.kafka_address))
        await self.kafka.call(API_VERSIONS.request())  # the broker closes a connection that sends nothing for 10 s
        connection = await enter(contextlib.aclosing(await ClientConnection.open("127.0.0.1", self.broker.port)))
        if not self.writers:
            await self.client.admin.create_topics({name: {"num_partitions": 1} for name in TOPICS})
            await enable_tiering(self.broker, "tiered")
            for name, topic in (await self.client.admin.describe_topics(TOPICS)).items():
                self.writers[name] = TransactionWriter(connection, name, topic.topic_id)
        for name, writer in self.writers.items():
            writer._connection = connection
            await until(lambda name=name: partitions_of(self.broker, name)[0].replica.leader.serving)
        [self.partition] = partitions_of(self.broker, "tiered")

    async def write(self):
        rng = self.rng
        transaction, magic, shift = rng.choice([None, *TRANSACTIONS]), rng.choice([2, 3]), rng.choice([0, 0, -9, 9])
        values = [b"v%d" % rng.randrange(10**6) for _ in range(rng.choice([1, 1, 2, 4]))]
        self.open |= {transaction} - {None}
        for writer in self.writers.values():
            writer.first_timestamp = FIRST_MS + shift
            await writer.write(transaction, *values, magic=magic)

    async def finish(self):
        if self.open:
            self.open.remove(transaction := self.rng.choice(sorted(self.open)))
            commit = self.rng.random() < 0.5
            for writer in self.writers.values():
                await writer.finish(transaction, commit=commit)

    async def upload(self):
        end = self.rng.randint(self.partition.remote_log.end, self.partition.log_end_offset + 3)
        await upload(self.broker, self.partition, end, self.rng.choice([1, 250, 1 << 20]))

    async def evict(self):
        if ends := [row.end for row in self.partition.remote_log.objects(self.partition.local_start_offset)]:
            await raise_local_start(self.partition, self.rng.choice(ends))

    async def delete(self):
        start = self.partition.log_start_offset
        offset = min(start + self.rng.randint(0, 6), self.partition.last_stable_offset)
        await self.client.admin.delete_records({flyq.TopicPartition(name, 0): offset for name in TOPICS})

    async def restart(self):
        await self.stack.aclose()
        await self.start()

    async def compare(self, read):
        ordinary, tiered = [await read(self, self.writers[name]) for name in TOPICS]
        assert tiered == ordinary, read.__name__


def contents(data):
    """A marker has the broker's time and a producer id, and hidden batches are merged within one read."""
    return [(r.offset, r.timestamp, r.value) for r in read_records(data)]


def outcome(result):
    return result.error, result.details, result.log_start_offset, result.high_watermark


async def fetch(writer, part, **options):
    response, payload = await writer.call(apis.FETCH, m.FetchRequest([part], 0, **options))
    return response.partitions[0], payload


async def forwards(world, writer):
    """One batch from each offset, and the whole log in reads of several sizes."""
    found = []
    for uncommitted, formats in ((False, (2, 3)), (True, (2, 3)), (False, (3,))):
        for offset in range(writer.end + 2):
            part = m.FetchPartition(writer.topic_id, 0, offset, 1 << 20 if offset % 7 == 0 else 1)
            records, at = [], offset
            while not records or (offset % 7 == 0):
                part.offset = at
                result, data = await fetch(writer, part, read_uncommitted=uncommitted, formats=formats)
                if not data:
                    break
                records += contents(data)
                at = [header.next_offset for _, header in iter_headers(data)][-1]
            found.append((offset, outcome(result), records if offset % 7 == 0 else records[:1]))
    return found


async def backwards(world, writer):
    found = []
    for uncommitted, before in product((False, True), range(writer.end + 2)):
        part = m.FetchPartition(writer.topic_id, 0, before, 1)
        result, data = await fetch(writer, part, read_uncommitted=uncommitted, backwards=True)
        if before == result.log_start_offset:  # a local log may return a batch that begins with deleted records
            data = b""
        found.append((before, outcome(result), contents(data), [it.base_offset for _, it in iter_headers(data)]))
    return found


async def kafka_fetches(world, writer):
    found = []
    for level in (0, 1):
        offset = world.partition.log_start_offset
        while True:
            request = fetch_request(writer.topic, fetch_offset=offset, partition_max_bytes=400)
            request.isolation_level = level
            result = (await world.kafka.call(request, 12)).responses[0].partitions[0]
            if not result.records:
                break
            for position, header in iter_headers(result.records):
                offset = header.next_offset
                found += [] if is_marker(header) else contents(result.records[position : position + header.size])
        found.append((offset, result.error_code, result.log_start_offset, result.last_stable_offset))
    return found


async def offsets(world, writer):
    times = [m.AT_EARLIEST, m.AT_LATEST, m.AT_MAX_TIMESTAMP, *range(FIRST_MS - 10, FIRST_MS + writer.end + 11)]
    queries = [m.OffsetQuery(writer.topic_id, 0, at) for at in times]
    found = []
    for uncommitted in (False, True):
        response, _ = await writer.call(apis.LIST_OFFSETS, m.ListOffsetsRequest(queries, uncommitted))
        found += [(it.error, it.offset, it.timestamp, it.record_epoch) for it in response.partitions]
    return found


async def epochs(world, writer):
    """A log forgets the epochs below its start, so their ends are compared only down to that."""
    known, start = range(world.partition.leader_epoch + 2), world.partition.log_start_offset
    request = kafka.OffsetForLeaderEpochRequest(
        topics=[kafka.EpochTopic(writer.topic, [kafka.EpochPartition(0, -1, epoch) for epoch in known])]
    )
    ends = (await world.kafka.call(request)).topics[0].partitions
    found = [(it.error_code, it.leader_epoch, it.end_offset) for it in ends if it.end_offset > start]
    for offset, epoch in product(range(writer.end + 1), known):
        found.append(outcome((await fetch(writer, m.FetchPartition(writer.topic_id, 0, offset, 1, -1, epoch)))[0]))
    return found


async def consumers(world, writer):
    found, tp = [], flyq.TopicPartition(writer.topic, 0)
    for level in LEVELS:
        async with world.client.consumer(writer.topic, isolation_level=level) as consumer:
            newest_first = [(it.offset, it.value) async for it in consumer.backwards(1000)]
            await consumer.seek_to_beginning()
            records = [await consumer.getone() for _ in newest_first]
            assert [(it.offset, it.value) for it in records] == newest_first[::-1]
            found += newest_first, (await consumer.beginning_offsets([tp]))[tp]
    return found


async def browser(world, writer):
    found = []
    async with aiohttp.ClientSession(raise_for_status=True) as session:
        for route in ("records?limit=5", "records?limit=5&backwards=1"):
            url, cursor = f"http://{world.broker.address}/v1/topics/{writer.topic}/{route}", ""
            while True:
                async with session.get(url + (cursor and f"&cursor={cursor}")) as response:
                    page = await response.json()
                found += [(it["offset"], it["value"]) for it in page["records"]]
                if not page.get("more", page["cursor"]):
                    break
                cursor = page["cursor"]
    return found


async def queue(world, writer):
    async with world.client.consumer(writer.topic) as consumer:
        count, jobs = len([it async for it in consumer.backwards(1000)]), []

    async def handle(record):
        jobs.append((record.offset, record.value))

    async with world.client.worker(writer.topic, group_id=f"queue-{writer.topic}") as worker:
        running = asyncio.create_task(worker.run(handle, dead_letter_topic=None))
        await until(lambda: len(jobs) >= count)
        running.cancel()
        await asyncio.wait([running])
    return sorted(jobs)


async def lags(world, writer):
    tp, groups = flyq.TopicPartition(writer.topic, 0), {f"{writer.topic}-{n}": n for n in range(0, writer.end, 9)}
    for group, offset in groups.items():
        await world.client.admin.reset_group_offsets(group, {tp: offset})
    rows = await lag_rows(world.broker.address)
    return {offset: rows[group, writer.topic][0] for group, offset in groups.items()}


async def exports(world, writer):
    found, offset = [], 0
    while offset < writer.end:
        request = b.ExportRecordsRequest(writer.topic_id, 0, offset, cut=world.partition._shared.image.index)
        log, data = await writer.call(apis.EXPORT_RECORDS, request)
        headers = [header for _, header in iter_headers(data)]
        found += [(log.log_start_offset, log.transactional, it.base_offset, it.leader_epoch, it.size) for it in headers]
        offset = headers[-1].next_offset if headers else writer.end
    return found


async def restored(world, writer):
    name = f"restored-{writer.topic}"
    await restore(world.client, world.directory / "backup", topics=[writer.topic], rename={writer.topic: name})
    async with world.client.consumer(name) as consumer:
        return [(it.offset, it.timestamp, it.value) async for it in consumer.backwards(1000)]


async def check_restore_from_store(world):
    """The store gives what the ordinary topic has below the uploads' end, except for transactions that end later."""
    partition, store = world.partition, world.directory / "store"
    remote, directory = partition.remote_log, store / partition.remote_log.prefix
    await until(lambda: all(int(path.name[21:41]) > remote.start for path in directory.glob("0*")), "the removals")
    await until(lambda: [path for path in directory.glob("topic-?") if path.stat().st_size], "the description")
    [ordinary], unfinished, offset = partitions_of(world.broker, "ordinary"), {}, remote.start
    while offset < remote.end:
        for _, header in iter_headers(ordinary.log.read(offset, 1 << 20, remote.end).data):
            offset = header.next_offset
            if is_marker(header):
                unfinished.pop(header.producer_id, None)
            elif is_transactional_data(header):
                unfinished.setdefault(header.producer_id, []).extend(range(header.base_offset, offset))
    hidden = {offset for offsets in unfinished.values() for offset in offsets}
    await world.client.admin.restore_backup(store, ["tiered"], rename={"tiered": "from-store"})
    found = {}
    for name, level in (("ordinary", "read_committed"), ("from-store", "read_uncommitted")):
        async with world.client.consumer(name, isolation_level=level) as consumer:
            found[name] = [(it.offset, it.timestamp, it.value) async for it in consumer.backwards(1000)]
    expected = [record for record in found["ordinary"] if record[0] < remote.end and record[0] not in hidden]
    assert [record for record in found["from-store"] if record[0] >= remote.start] == expected
    assert partitions_of(world.broker, "from-store")[0].log_end_offset == remote.end


@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=pytest.mark.slow if n < 2 else pytest.mark.heavy) for n in range(10)]
)
async def test_every_reader_gets_the_same_result(tmp_path, monkeypatch, seed):
    monkeypatch.setattr("flyq.broker.monitoring.groups.lag.CACHE_SECONDS", 0)
    monkeypatch.setattr("flyq.broker.monitoring.groups.lag.MAX_REMOTE_READS", 1000)
    world = World(tmp_path, rng := Random(f"{seed} {SEED}"))
    steps = {world.write: 30, world.finish: 18, world.upload: 10, world.evict: 5, world.delete: 2, world.restart: 2}
    async with world.stack:
        await world.start()
        for step in rng.choices(list(steps), list(steps.values()), k=30):
            await step()
        await back_up(world.client, tmp_path / "backup")
        for step in rng.choices(list(steps), list(steps.values()), k=25):
            await step()
        while world.partition.local_start_offset == world.partition.log_start_offset:
            for step in (world.write, world.finish, world.upload, world.evict):
                await step()
        for read in (forwards, backwards, kafka_fetches, offsets, epochs, consumers, browser, queue, lags, exports):
            await world.compare(read)
        await back_up(world.client, tmp_path / "backup")
        await world.compare(restored)
        assert world.partition._context.remote.blocks.size
        await check_restore_from_store(world)
