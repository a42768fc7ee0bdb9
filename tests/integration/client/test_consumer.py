"""The consumer against a fake broker that can misbehave."""

from __future__ import annotations

import asyncio
import gc
import struct
import tracemalloc
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

import flyq
from flyq import TopicPartition
from flyq.client.api import Client
from flyq.client.consumer.fetch_state import PartitionState
from flyq.client.records import OffsetAndTimestamp
from flyq.model import errors as e
from flyq.model.messages import core as m
from flyq.model.messages.core import error_fields
from flyq.protocol import apis
from flyq.records.builder import encode_batch, hole_batch
from flyq.records.formats.compression import codec_number
from flyq.records.header import CRC_FROM, HEADER_SIZE, computed_crc
from tests.support.clients.fake_broker import DROP, HANG, Events, FakeBroker, FakeLog
from tests.support.timeouts import HANG_SECONDS, LONG_MS
from tests.support.waiting import until

T0, T1 = TopicPartition("t", 0), TopicPartition("t", 1)


@pytest.fixture
async def broker() -> AsyncIterator[FakeBroker]:
    async with FakeBroker() as fake:
        fake.add_topic("t")
        yield fake


@pytest.fixture
def events() -> Events:
    return Events()


@pytest.fixture
async def client(broker: FakeBroker, events: Events) -> AsyncIterator[Client]:
    async with flyq.connect(
        broker.address, retry_backoff_ms=1, retry_backoff_max_ms=20, close_timeout_ms=500, request_timeout_ms=5000,
        on_state=events,
    ) as connected:  # fmt: skip
        yield connected


def log_of(broker: FakeBroker, partition: int = 0, topic: str = "t") -> FakeLog:
    return broker.topics[topic].logs[partition]


def fill(log: FakeLog, count: int, *, per_batch: int = 10, start: int = 0, timestamp: int | None = None) -> None:
    """Records whose value is their number and whose timestamp is 1000 + number, unless given."""
    for first in range(start, start + count, per_batch):
        numbers = range(first, min(first + per_batch, start + count))
        stamps = [1000 + i if timestamp is None else timestamp for i in numbers]
        log.append(bytes(encode_batch(stamps, None, [b"%d" % i for i in numbers])))


async def take(consumer: Any, count: int) -> list[flyq.ConsumerRecord]:
    found: list[flyq.ConsumerRecord] = []
    async with asyncio.timeout(10):
        async for record in consumer:
            found.append(record)
            if len(found) == count:
                break
    return found


async def wait_for_state(consumer: Any, condition: Callable[[PartitionState], object], tp: TopicPartition = T0) -> None:
    """Wait until `condition` is true of a partition's state."""
    fetcher = consumer._require_fetcher()
    await until(lambda: condition(fetcher.state.partitions[tp]), seconds=10, changed=lambda: fetcher.wait(None))


# -- reading ----------------------------------------------------------------------------------------------


async def test_every_way_of_reading_gives_the_same(broker: FakeBroker, client: Client) -> None:
    fill(log_of(broker), 95)
    expected = list(range(95))
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        assert [r.offset for r in await take(consumer, 95)] == expected
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        assert [(await consumer.getone()).offset for _ in range(95)] == expected
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        offsets: list[int] = []
        while len(offsets) < 95:
            found = await consumer.getmany(timeout_ms=1000, max_records=7)
            assert list(found) == [T0] and 1 <= len(found[T0]) <= 7
            offsets += [r.offset for r in found[T0]]
        assert offsets == expected
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        offsets = []
        async for batch in consumer.batches(max_records=20, timeout_ms=20):
            assert 1 <= len(batch.records) <= 20
            offsets += [r.offset for r in batch.records]
            if len(offsets) == 95:
                break
        assert offsets == expected


async def test_the_ways_of_reading_can_be_mixed(broker: FakeBroker, client: Client) -> None:
    fill(log_of(broker), 60)
    offsets: list[int] = []
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        async for record in consumer:
            offsets.append(record.offset)
            if record.offset % 5 == 2:
                offsets.append((await consumer.getone()).offset)
            if record.offset == 20:
                found = await consumer.getmany(max_records=6, timeout_ms=1000)
                offsets += [r.offset for r in found[T0]]
            assert await consumer.position(T0) == offsets[-1] + 1
            if offsets[-1] == 59:
                break
    assert offsets == list(range(60))


async def test_returned_records_belong_to_the_caller(broker: FakeBroker, client: Client) -> None:
    fill(log_of(broker), 20)
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        records = (await consumer.getmany(timeout_ms=5000, max_records=10))[T0]
        records.append(records[0])
        assert [r.offset for r in await take(consumer, 10)] == list(range(10, 20))


async def test_headers_and_all_fields_arrive(broker: FakeBroker, client: Client) -> None:
    log_of(broker).append(bytes(encode_batch([77], [b"k"], [None], [[("h", b"1"), ("h", None)]])))
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        record = await consumer.getone()
    assert record == flyq.ConsumerRecord("t", 0, 0, 77, b"k", None, (("h", b"1"), ("h", None)), 1)


async def test_empty_reads_are_empty(broker: FakeBroker, client: Client) -> None:
    loop = asyncio.get_running_loop()
    async with client.consumer("t", fetch_max_wait_ms=LONG_MS) as consumer:
        assert await consumer.getmany() == {}
        began = loop.time()
        assert await consumer.getmany(timeout_ms=100) == {}
        assert 0.09 < loop.time() - began < HANG_SECONDS
        fill(log_of(broker), 1)
        broker.changed()
        assert len((await consumer.getmany(timeout_ms=5000))[T0]) == 1, "a long poll is woken by data"
        assert await consumer.getmany() == {}


async def test_batches_wait_no_longer_than_requested(broker: FakeBroker, client: Client) -> None:
    fill(log_of(broker), 15)
    loop = asyncio.get_running_loop()
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        began = loop.time()
        async for batch in consumer.batches(max_records=100, timeout_ms=100):
            assert len(batch.records) == 15 and 0.09 < loop.time() - began < HANG_SECONDS
            break


async def test_many_partitions_share_a_fetch_and_take_turns(broker: FakeBroker, client: Client) -> None:
    broker.add_topic("many", 20)
    for log in broker.topics["many"].logs:
        fill(log, 30)
    async with client.consumer("many", auto_offset_reset="earliest") as consumer:
        records = await take(consumer, 600)
        assert len(broker.seen(apis.FETCH)) < 12
        assert len(broker.seen(apis.FETCH)[0].partitions) == 20
    seen: dict[int, list[int]] = {}
    for record in records:
        seen.setdefault(record.partition, []).append(record.offset)
    assert len(seen) == 20 and all(offsets == list(range(30)) for offsets in seen.values())
    assert len({r.partition for r in records[:200]}) == 20


async def test_the_next_fetch_is_in_flight_while_the_user_works(broker: FakeBroker, client: Client) -> None:
    fill(log_of(broker), 20)
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        await consumer.getone()
        await broker.until(lambda: any(r.partitions[0].offset == 20 for r in broker.seen(apis.FETCH)))


async def test_prefetch_is_bounded(broker: FakeBroker, client: Client) -> None:
    fill(log_of(broker), 5000)
    async with client.consumer(
        "t", auto_offset_reset="earliest", max_partition_fetch_bytes=1024, prefetch_bytes=2048, fetch_max_bytes=1024
    ) as consumer:
        await consumer.getone()
        for _ in range(5):
            await asyncio.sleep(0.005)
        assert consumer._require_fetcher().state.buffered <= 4096
        assert len(broker.seen(apis.FETCH)) <= 5
        assert [r.offset for r in await take(consumer, 4999)] == list(range(1, 5000))


@pytest.mark.parametrize("codec", ["gzip", "zstd", "lz4", "snappy"])
async def test_large_compressed_batches(broker: FakeBroker, client: Client, codec: str) -> None:
    batch = encode_batch([1] * 500, None, [b"v" * 1000] * 500, codec=codec_number(codec))
    for _ in range(3):
        log_of(broker).append(bytes(batch))
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        assert [r.offset for r in await take(consumer, 1500)] == list(range(1500))


# -- where to start and where to go -----------------------------------------------------------------------


async def test_where_a_consumer_starts(broker: FakeBroker, client: Client) -> None:
    fill(log_of(broker), 10)
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        assert await consumer.position(T0) == 0
    async with client.consumer("t") as consumer:
        assert await consumer.position(T0) == 10
        fill(log_of(broker), 1, start=10)
        broker.changed()
        assert (await consumer.getone()).offset == 10
    async with client.consumer("t", auto_offset_reset="none") as consumer:
        with pytest.raises(e.UsageError, match="has no position"):
            await consumer.getmany(timeout_ms=10)
        consumer.seek(T0, 4)
        assert (await consumer.getone()).offset == 4


async def test_seeking(broker: FakeBroker, client: Client) -> None:
    fill(log_of(broker), 50)
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        assert (await consumer.getone()).offset == 0
        consumer.seek(T0, 33)
        assert await consumer.position(T0) == 33
        assert (await consumer.getone()).offset == 33
        await consumer.seek_to_beginning()
        assert (await consumer.getone()).offset == 0
        await consumer.seek_to_end(T0)
        assert await consumer.position(T0) == 50
        await consumer.seek_to_time(1020)
        assert (await consumer.getone()).offset == 20
        await consumer.seek_to_time(10**12)
        assert await consumer.position(T0) == 50
        for wrong in (-1, "5", None):
            with pytest.raises(e.UsageError):
                consumer.seek(T0, wrong)  # type: ignore[arg-type]
        with pytest.raises(e.UsageError, match="not assigned"):
            consumer.seek(T1, 0)


async def test_seeking_in_the_middle_of_an_iteration(broker: FakeBroker, client: Client) -> None:
    fill(log_of(broker), 50)
    seen = []
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        async for record in consumer:
            seen.append(record.offset)
            if len(seen) == 4:
                consumer.seek(T0, 40)
            if record.offset == 42:
                consumer.seek(T0, 2)
            if len(seen) == 10:
                break
    assert seen == [0, 1, 2, 3, 40, 41, 42, 2, 3, 4]


async def test_offsets(broker: FakeBroker, client: Client) -> None:
    fill(log_of(broker), 50)
    log_of(broker).start = 7
    async with client.consumer(partitions=[T0], auto_offset_reset="earliest") as consumer:
        assert await consumer.beginning_offsets([T0]) == {T0: 7}
        assert await consumer.end_offsets([T0]) == {T0: 50}
        found = await consumer.offsets_for_times({T0: 1030})
        assert found == {T0: OffsetAndTimestamp(30, 1030)}
        assert await consumer.offsets_for_times({T0: 10**12}) == {T0: None}
        with pytest.raises(e.UnknownTopic):
            await consumer.end_offsets([TopicPartition("nope", 0)])
        with pytest.raises(e.UnknownPartition):
            await consumer.end_offsets([T1])
        assert (await consumer.getone()).offset == 7
        assert consumer.high_watermark(T0) == 50


async def test_assigning(broker: FakeBroker, client: Client) -> None:
    broker.add_topic("two", 2)
    for log in broker.topics["two"].logs:
        fill(log, 30)
    a, b = TopicPartition("two", 0), TopicPartition("two", 1)
    async with client.consumer(auto_offset_reset="earliest") as consumer:
        assert consumer.assignment == frozenset()
        assert await consumer.getmany(timeout_ms=10) == {}
        await consumer.assign([a])
        assert consumer.assignment == {a}
        await take(consumer, 5)
        await consumer.assign([a, b])
        assert await consumer.position(a) == 5, "what stays goes on where it stands"
        records = await take(consumer, 55)
        assert sorted((r.partition, r.offset) for r in records) == [(0, i) for i in range(5, 30)] + [
            (1, i) for i in range(30)
        ]
        await consumer.assign([b])
        assert consumer.assignment == {b}
        with pytest.raises(e.UnknownPartition, match="0 to 1"):
            await consumer.assign([TopicPartition("two", 2)])
        with pytest.raises(e.UnknownTopic):
            await consumer.assign([TopicPartition("nope", 2)])
        assert consumer.assignment == {b}


async def test_pause_and_resume(broker: FakeBroker, client: Client) -> None:
    broker.add_topic("two", 2)
    for log in broker.topics["two"].logs:
        fill(log, 30)
    a, b = TopicPartition("two", 0), TopicPartition("two", 1)
    async with client.consumer("two", auto_offset_reset="earliest") as consumer:
        first = await consumer.getone()
        consumer.pause(TopicPartition(first.topic, first.partition))
        assert consumer.paused() == {TopicPartition(first.topic, first.partition)}
        rest = await take(consumer, 30)
        assert {r.partition for r in rest} == {1 - first.partition}
        assert await consumer.getmany(timeout_ms=20) == {}
        consumer.resume()
        again = await take(consumer, 29)
        assert [r.offset for r in again] == list(range(1, 30)), "nothing is lost by a pause"
        consumer.pause()
        assert consumer.paused() == {a, b}


async def test_pausing_in_the_middle_of_an_iteration(broker: FakeBroker, client: Client) -> None:
    fill(log_of(broker), 30)
    seen = []
    loop = asyncio.get_running_loop()
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        async for record in consumer:
            seen.append(record.offset)
            if record.offset == 4:
                consumer.pause()
                loop.call_later(0.02, consumer.resume)
            if record.offset == 9:
                break
    assert seen == list(range(10))


async def test_an_iteration_inside_an_iteration_returns_no_record_twice(broker: FakeBroker, client: Client) -> None:
    fill(log_of(broker), 20)
    seen = []
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        async for record in consumer:
            seen.append(record.offset)
            if record.offset == 3:
                seen += [r.offset for r in await take(consumer, 4)]
            if seen[-1] == 19:
                break
    assert seen == list(range(20))


async def test_a_pause_during_an_offset_lookup_lets_it_finish(broker: FakeBroker, client: Client) -> None:
    fill(log_of(broker), 20)
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        assert len((await consumer.getmany(timeout_ms=5000, max_records=5))[T0]) == 5
        seeking = asyncio.ensure_future(consumer.seek_to_beginning())
        await asyncio.sleep(0)
        assert not seeking.done(), "the look-up is on its way"
        consumer.pause()
        await seeking
        assert await consumer.position(T0) == 0
        assert await consumer.getmany(timeout_ms=10) == {}
        consumer.resume()
        assert [r.offset for r in await take(consumer, 20)] == list(range(20))


async def test_a_pause_after_a_timed_out_offset_lookup_keeps_its_result(broker: FakeBroker) -> None:
    fill(log_of(broker), 20)
    async with (
        flyq.connect(broker.address, request_timeout_ms=100, retry_backoff_ms=1) as client,
        client.consumer("t", auto_offset_reset="earliest", fetch_max_wait_ms=10) as consumer,
    ):
        await consumer.getmany(timeout_ms=5000, max_records=5)
        broker.script(apis.LIST_OFFSETS, HANG, HANG)
        with pytest.raises(e.RequestTimedOut):
            await consumer.seek_to_beginning()
        consumer.pause()
        consumer.resume()
        assert [r.offset for r in await take(consumer, 20)] == list(range(20))


async def test_a_pause_does_not_hide_errors(broker: FakeBroker, client: Client) -> None:
    fill(log_of(broker), 20)
    async with client.consumer("t", auto_offset_reset="none", fetch_max_wait_ms=10) as consumer:
        consumer.seek(T0, 0)
        await consumer.getmany(timeout_ms=5000, max_records=5)
        fill(broker.add_topic("t").logs[0], 3)
        await wait_for_state(consumer, lambda state: state.error is not None)
        consumer.pause()
        consumer.resume()
        with pytest.raises(e.UnknownTopicId, match="was deleted and"):
            async with asyncio.timeout(5):
                await consumer.getone()


async def test_paused_partitions_do_not_starve_the_others(broker: FakeBroker, client: Client) -> None:
    one, two = broker.add_topic("two", 2).logs
    a, b = TopicPartition("two", 0), TopicPartition("two", 1)
    fill(one, 500)
    async with client.consumer(
        "two", auto_offset_reset="earliest", prefetch_bytes=2048, max_partition_fetch_bytes=4096
    ) as consumer:
        fetch = consumer._require_fetcher().state
        await wait_for_state(consumer, lambda state: fetch.buffered >= 2048, a)
        consumer.pause(a)
        fill(two, 500)
        broker.changed()
        records = await take(consumer, 500)
        assert [(r.partition, r.offset) for r in records] == [(1, i) for i in range(500)]
        assert fetch.buffered <= 2048 + 4096, "memory stays bounded"
        consumer.resume(a)
        records = await take(consumer, 500)
        assert [(r.partition, r.offset) for r in records] == [(0, i) for i in range(500)], "and nothing is lost"
        assert await consumer.position(b) == 500


# -- backwards --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("per_batch", [1, 7, 200])
@pytest.mark.parametrize("count", [0, 1, 10, 149, 150, 10_000])
async def test_backwards(broker: FakeBroker, client: Client, per_batch: int, count: int) -> None:
    fill(log_of(broker), 150, per_batch=per_batch)
    async with client.consumer("t") as consumer:
        offsets = [record.offset async for record in consumer.backwards(count)]
        assert offsets == list(range(149, -1, -1))[:count]
        assert await consumer.position(T0) == 150


async def test_backwards_over_partitions_holes_and_a_moved_start(broker: FakeBroker, client: Client) -> None:
    broker.add_topic("two", 2)
    for i in range(40):
        fill(broker.topics["two"].logs[i % 2], 1, timestamp=1000 + i)
    log = log_of(broker)
    fill(log, 20)
    log.append(bytes(hole_batch(0, 29, 1)))
    fill(log, 5)
    log.start = 3
    async with client.consumer("two") as consumer:
        stamps = [record.timestamp async for record in consumer.backwards(25)]
        assert stamps == list(range(1039, 1014, -1))
        assert [r.offset async for r in consumer.backwards(2, TopicPartition("two", 1))] == [19, 18]
    async with client.consumer("t") as consumer:
        offsets = [record.offset async for record in consumer.backwards(1000)]
        assert offsets == [*range(54, 49, -1), *range(19, 2, -1)]


async def test_backwards_in_bounded_memory(broker: FakeBroker, client: Client) -> None:
    for i in range(64):
        log_of(broker).append(bytes(encode_batch([i], None, [b"%d" % i + bytes(20_000)])))
    async with client.consumer(
        "t", prefetch_bytes=64 * 1024, max_partition_fetch_bytes=32 * 1024, fetch_max_bytes=32 * 1024
    ) as consumer:
        assert [r.offset async for r in consumer.backwards(64)] == list(range(63, -1, -1))


# -- damage -----------------------------------------------------------------------------------------------


def damage_crc(batch: bytearray) -> None:
    batch[-1] ^= 1


def damage_body(batch: bytearray) -> None:
    """A body that is no body, under a good checksum."""
    batch[HEADER_SIZE] ^= 0xFF
    struct.pack_into(">I", batch, CRC_FROM - 4, computed_crc(batch, 0, len(batch)))


def bomb(batch: bytearray) -> None:
    """It claims to inflate to 200 MiB."""
    batch[:] = encode_batch([1] * 10, None, [bytes(1 << 20)] * 10, codec=codec_number("zstd"), base_offset=20)
    struct.pack_into(">I", batch, HEADER_SIZE, 200 << 20)
    struct.pack_into(">I", batch, CRC_FROM - 4, computed_crc(batch, 0, len(batch)))


@pytest.mark.parametrize("damage", [damage_crc, damage_body, bomb])
async def test_a_damaged_batch_is_named_and_can_be_skipped(
    broker: FakeBroker, client: Client, events: Events, damage: Any
) -> None:
    log = log_of(broker)
    fill(log, 50)
    header, good = log.batches[2]
    bad = bytearray(good)
    damage(bad)
    log.batches[2] = (header, bytes(bad))
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        seen = []
        with pytest.raises(e.CorruptBatch, match=r"t-0.*20 to 29") as caught:
            async for record in consumer:
                seen += [record.offset]
        assert seen == list(range(20)), "what stands before it comes first"
        assert caught.value.details == {"offset": 20, "last_offset": 29}
        for _ in range(2):
            with pytest.raises(e.CorruptBatch):
                await consumer.getmany(timeout_ms=1000)
        assert await consumer.position(T0) == 20, "it is never skipped in silence"
        assert consumer.skip_corrupt() == {T0: 30}
        assert [r.offset for r in await take(consumer, 20)] == list(range(30, 50))
        assert consumer.skip_corrupt() == {}
        consumer.seek(T0, 15)
        assert [r.offset for r in await take(consumer, 5)] == list(range(15, 20))
        with pytest.raises(e.CorruptBatch):
            await consumer.getone()
        consumer.seek(T0, 30)
        assert (await consumer.getone()).offset == 30
        with pytest.raises(e.CorruptBatch):
            assert [r async for r in consumer.backwards(50)]
    assert len(events.of("corrupt_batch")) == 2


async def test_damage_in_one_partition_leaves_the_others(broker: FakeBroker, client: Client) -> None:
    broker.add_topic("two", 2)
    one, two = broker.topics["two"].logs
    fill(one, 10)
    fill(two, 10)
    header, batch = one.batches[0]
    one.batches[0] = (header, batch[:-1] + b"\xff")
    async with client.consumer("two", auto_offset_reset="earliest") as consumer:
        found: list[int] = []
        errors = 0
        while len(found) < 10:
            try:
                for records in (await consumer.getmany(timeout_ms=1000)).values():
                    found += [r.offset for r in records if r.partition == 1]
            except e.CorruptBatch:
                errors += 1
                consumer.pause(TopicPartition("two", 0))
        assert found == list(range(10)) and errors <= 1


async def test_a_decompression_bomb_costs_no_memory(broker: FakeBroker, client: Client) -> None:
    bad = bytearray()
    bomb(bad)
    log_of(broker).append(bytes(bad))
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        await consumer.position(T0)
        tracemalloc.start()
        try:
            with pytest.raises(e.CorruptBatch, match="would decompress"):
                await consumer.getone()
            assert tracemalloc.get_traced_memory()[1] < 4 << 20
        finally:
            tracemalloc.stop()


async def test_a_truncated_response_is_reported_as_damage(broker: FakeBroker, client: Client) -> None:
    fill(log_of(broker), 10)
    data = log_of(broker).batches[0][1][:-3]

    def cut(message: m.FetchRequest, payload: memoryview) -> Any:
        return m.FetchResponse([m.FetchResult(size=len(data), high_watermark=10, log_start_offset=0)]), [data]

    broker.script(apis.FETCH, cut)
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        with pytest.raises(e.CorruptBatch, match="truncated"):
            await consumer.getone()
        consumer.seek(T0, 0)
        assert (await consumer.getone()).offset == 0


async def test_skipping_damage_does_not_skip_the_records_before_it(broker: FakeBroker, client: Client) -> None:
    fill(log_of(broker), 20)
    data = log_of(broker).read(0, 1 << 20)[:-3]

    def cut(message: m.FetchRequest, payload: memoryview) -> Any:
        return m.FetchResponse([m.FetchResult(size=len(data), high_watermark=20, log_start_offset=0)]), [data]

    broker.script(apis.FETCH, cut)
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        assert (await consumer.getone()).offset == 0
        assert consumer.skip_corrupt() == {}, "its turn has not come: nine records stand before it"
        assert [r.offset for r in await take(consumer, 9)] == list(range(1, 10))
        with pytest.raises(e.CorruptBatch, match="truncated"):
            await consumer.getone()
        assert consumer.skip_corrupt() == {T0: 11}
        assert [r.offset for r in await take(consumer, 9)] == list(range(11, 20))


# -- faults -----------------------------------------------------------------------------------------------


def refuse(error: e.FlyqError) -> Any:
    def action(message: m.FetchRequest, payload: memoryview) -> Any:
        return m.FetchResponse([m.FetchResult(**error_fields(error)) for _ in message.partitions]), ()

    return action


@pytest.mark.parametrize(
    "action",
    [DROP, refuse(e.NotLeader()), refuse(e.FencedLeaderEpoch()), refuse(e.PartitionOffline()), e.BrokerBusy(),
     lambda *_: (m.FetchResponse([]), ())],
    ids=["closed", "not leader", "fenced", "offline", "busy", "does not fit"],
)  # fmt: skip
async def test_transient_errors_are_retried_and_reported_once(
    broker: FakeBroker, client: Client, events: Events, action: Any
) -> None:
    fill(log_of(broker), 10)
    broker.script(apis.FETCH, action, action, action)
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        assert [r.offset for r in await take(consumer, 10)] == list(range(10))
    assert len(events.of("fetch_failed")) == 1 and len(events.of("fetch_recovered")) == 1


async def test_a_timer_handle_without_when_is_supported(
    broker: FakeBroker, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """uvloop gives a plain handle, without `when`, for a time that is almost there."""
    loop = asyncio.get_running_loop()
    call_at = loop.call_at

    class Plain:
        _source_traceback = None  # the loop's own call_later looks at it

        def __init__(self, handle: asyncio.TimerHandle) -> None:
            self.cancel, self.cancelled = handle.cancel, handle.cancelled

    monkeypatch.setattr(loop, "call_at", lambda when, *rest, **more: Plain(call_at(when, *rest, **more)))
    fill(log_of(broker), 10)
    broker.script(apis.FETCH, DROP, e.BrokerBusy(), DROP)
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        assert [r.offset for r in await take(consumer, 10)] == list(range(10))


async def test_a_consumer_is_never_silent_after_a_restart(broker: FakeBroker, client: Client, events: Events) -> None:
    fill(log_of(broker), 10)
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        await take(consumer, 10)
        port = broker.port
        await broker.stop()
        assert await consumer.getmany(timeout_ms=30) == {}, "a broker that is away is no error of a read"
        await events.wait_for("fetch_failed")
        await events.wait_for("unreachable")
        fill(log_of(broker), 10, start=10)
        await broker.listen(port)
        assert [r.offset for r in await take(consumer, 10)] == list(range(10, 20))
        await events.wait_for("fetch_recovered")


async def test_a_silent_broker_is_disconnected(broker: FakeBroker, events: Events) -> None:
    fill(log_of(broker), 10)
    broker.script(apis.FETCH, HANG)
    async with (
        flyq.connect(broker.address, request_timeout_ms=100, retry_backoff_ms=1, on_state=events) as client,
        client.consumer("t", auto_offset_reset="earliest", fetch_max_wait_ms=50) as consumer,
    ):
        assert [r.offset for r in await take(consumer, 10)] == list(range(10))
    assert events.of("disconnected")


async def test_a_moved_leader_is_followed(broker: FakeBroker, client: Client) -> None:
    fill(log_of(broker), 10)
    async with FakeBroker(2, same_cluster_as=broker) as second:
        async with client.consumer("t", auto_offset_reset="earliest") as consumer:
            await take(consumer, 5)
            log = log_of(broker)
            log.leader, log.leader_epoch = 2, 2
            broker.index += 1
            second.index = broker.index
            fill(log, 10, start=10)
            broker.changed()
            assert [r.offset for r in await take(consumer, 15)] == list(range(5, 20))
        assert second.seen(apis.FETCH)[0].partitions[0].leader_epoch == 2


@pytest.mark.parametrize(("policy", "offset"), [("earliest", 5), ("latest", 20), (None, 5)])
async def test_an_out_of_range_offset_applies_the_reset_policy(
    broker: FakeBroker, client: Client, events: Events, policy: str, offset: int
) -> None:
    fill(log_of(broker), 20)
    log_of(broker).start = 5
    async with client.consumer("t", auto_offset_reset=policy) as consumer:
        consumer.seek(T0, 1)
        await events.wait_for("offset_reset")
        assert await consumer.position(T0) == offset
        assert events.of("offset_reset")[0].facts == {"old": 1, "topic": "t", "partition": 0}


async def test_by_default_an_offset_beyond_the_end_repeats_nothing(
    broker: FakeBroker, client: Client, events: Events
) -> None:
    fill(log_of(broker), 20)
    async with client.consumer("t") as consumer:
        consumer.seek(T0, 21)
        await events.wait_for("offset_reset")
        assert await consumer.position(T0) == 20


async def test_an_out_of_range_offset_without_a_reset_policy_raises(broker: FakeBroker, client: Client) -> None:
    fill(log_of(broker), 20)
    async with client.consumer("t", auto_offset_reset="none") as consumer:
        consumer.seek(T0, 21)
        with pytest.raises(e.OffsetOutOfRange, match=r"offset 21 is out of range.*0 to 20"):
            await consumer.getone()
        consumer.seek(T0, 19)
        assert (await consumer.getone()).offset == 19


@pytest.mark.parametrize("policy", ["earliest", "none"])
async def test_received_records_are_returned_before_a_gap(
    broker: FakeBroker, client: Client, events: Events, policy: str
) -> None:
    """Retention overtakes a reader: what he has received he gets, and only then the policy counts."""
    log = log_of(broker)
    fill(log, 20)
    async with client.consumer("t", auto_offset_reset=policy, fetch_max_wait_ms=10) as consumer:
        consumer.seek(T0, 0)
        seen = []
        try:
            async with asyncio.timeout(10):
                async for record in consumer:
                    seen.append(record.offset)
                    if record.offset == 2:
                        await wait_for_state(consumer, lambda state: state.fetch_from == 20)
                        fill(log, 20, start=20)
                        log.start = 25
                        await wait_for_state(consumer, lambda state: state.error or events.of("offset_reset"))
                    if record.offset == 39:
                        break
        except e.OffsetOutOfRange as error:
            assert policy == "none" and "offset 20 is out of range" in error.message
            assert seen == list(range(20))
            return
        assert seen == [*range(20), *range(25, 40)]
    (event,) = events.of("offset_reset")
    assert event.facts["old"] == 20 and "offset 20 is out of range" in event.message


async def test_a_deleted_topic_is_reported(broker: FakeBroker, client: Client) -> None:
    async with client.consumer("t", fetch_max_wait_ms=10) as consumer:
        del broker.topics["t"]
        with pytest.raises(e.UnknownTopic):
            async with asyncio.timeout(10):
                await consumer.getone()


async def test_a_deleted_topic_is_read_soon_after_it_is_recreated(broker: FakeBroker, client: Client) -> None:
    """Not after metadata_max_age_ms, which is a minute."""
    fill(log_of(broker), 5)
    async with client.consumer("t", auto_offset_reset="earliest", fetch_max_wait_ms=10) as consumer:
        await take(consumer, 5)
        del broker.topics["t"]
        with pytest.raises(e.UnknownTopic):
            async with asyncio.timeout(10):
                await consumer.getone()
        broker.add_topic("t")
        fill(log_of(broker), 3)
        async with asyncio.timeout(10):
            while True:
                try:
                    record = await consumer.getone()
                    break
                except e.UnknownTopic:
                    await asyncio.sleep(0)  # the error stays until the topic is there
        assert record.offset == 0


async def test_without_a_policy_and_without_a_position_reading_is_an_error(broker: FakeBroker, client: Client) -> None:
    fill(log_of(broker), 5)
    async with client.consumer("t", auto_offset_reset="none") as consumer:
        with pytest.raises(e.UsageError, match="has no position"):
            await consumer.getone()
        for tp in consumer.assignment:
            consumer.seek(tp, 2)
        async with asyncio.timeout(10):
            assert (await consumer.getone()).offset == 2


async def test_a_recreated_topic_is_read_from_its_start(broker: FakeBroker, client: Client, events: Events) -> None:
    fill(log_of(broker), 20)
    async with client.consumer("t", auto_offset_reset="earliest", fetch_max_wait_ms=10) as consumer:
        await take(consumer, 20)
        fill(broker.add_topic("t").logs[0], 3)
        assert [r.offset for r in await take(consumer, 3)] == [0, 1, 2]
    assert "recreated" in events.of("offset_reset")[0].message


async def test_a_topic_recreated_inside_a_batch_is_read_from_its_start(
    broker: FakeBroker, client: Client, events: Events
) -> None:
    fill(log_of(broker), 40, per_batch=20)
    seen: list[bytes | None] = []
    async with client.consumer("t", auto_offset_reset="earliest", fetch_max_wait_ms=10) as consumer:
        async with asyncio.timeout(10):
            async for record in consumer:
                seen.append(record.value)
                if len(seen) == 3:
                    broker.add_topic("t").logs[0].append(bytes(encode_batch([1] * 9, None, [b"new"] * 9)))
                    await events.wait_for("offset_reset")
                    assert await consumer.position(T0) == 0
                if len(seen) == 12:
                    break
        assert seen == [b"0", b"1", b"2", *[b"new"] * 9]
        assert await consumer.position(T0) == 9


@pytest.mark.parametrize("policy", ["latest", "none"])
async def test_an_offset_lookup_survives_topic_recreation(broker: FakeBroker, client: Client, policy: str) -> None:
    """The user has said where to go; the policy is for positions that are lost."""
    fill(log_of(broker), 20)
    old = broker.topics["t"]

    def not_the_old_one(message: m.ListOffsetsRequest, payload: memoryview) -> Any:
        if broker.topics["t"] is not old:
            return broker._list_offsets(message, payload)
        return m.ListOffsetsResponse([m.OffsetResult(**error_fields(e.NotAvailable())) for _ in message.partitions]), ()

    async with client.consumer("t", auto_offset_reset=policy, fetch_max_wait_ms=10) as consumer:
        broker.always[apis.LIST_OFFSETS.name] = not_the_old_one
        request_count = len(broker.seen(apis.LIST_OFFSETS))
        seeking = asyncio.ensure_future(consumer.seek_to_beginning())
        await broker.until(lambda: len(broker.seen(apis.LIST_OFFSETS)) > request_count)
        fill(broker.add_topic("t").logs[0], 3)
        await seeking
        assert [r.offset for r in await take(consumer, 3)] == [0, 1, 2]


async def test_partitions_added_later_are_read_from_their_start(broker: FakeBroker, events: Events) -> None:
    async with (
        flyq.connect(broker.address, metadata_max_age_ms=20, on_state=events) as client,
        client.consumer("t") as consumer,
    ):
        log = FakeLog()
        fill(log, 5)
        broker.topics["t"].logs.append(log)
        assert [(r.partition, r.offset) for r in await take(consumer, 5)] == [(1, i) for i in range(5)]
        assert consumer.assignment == {T0, T1}
    assert events.of("partitions_added")[0].facts == {"partitions": ["t-1"]}


async def test_positions_that_cannot_be_found_yet(broker: FakeBroker, client: Client) -> None:
    fill(log_of(broker), 5)
    unavailable = e.NotAvailable("a new leader")

    def refuse_offsets(message: m.ListOffsetsRequest, payload: memoryview) -> Any:
        return m.ListOffsetsResponse([m.OffsetResult(**error_fields(unavailable)) for _ in message.partitions]), ()

    broker.script(apis.LIST_OFFSETS, refuse_offsets, DROP, refuse_offsets)
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        assert (await consumer.getone()).offset == 0


# -- use and the end --------------------------------------------------------------------------------------


async def test_invalid_start_arguments(broker: FakeBroker, client: Client) -> None:
    for alone in ({"group_instance_id": "i"}, {"partition_assignment_strategy": "range"}, {"listener": object()}):
        with pytest.raises(e.UsageError, match="need a group_id"):
            client.consumer("t", **alone)  # type: ignore[arg-type]
    with pytest.raises(e.UsageError):
        client.consumer("t", partitions=[T0])
    with pytest.raises(e.UsageError):
        client.consumer(T0)  # type: ignore[arg-type]
    with pytest.raises(e.UnknownTopic, match="nope"):
        async with client.consumer("nope"):
            pass
    with pytest.raises(e.UnknownPartition):
        async with client.consumer(partitions=[T1]):
            pass
    consumer = client.consumer("t")
    with pytest.raises(e.UsageError, match="not started"):
        await consumer.getone()
    async with consumer:
        for wrong in ({"timeout_ms": -1}, {"max_records": 0}):
            with pytest.raises(e.UsageError):
                await consumer.getmany(**wrong)
        with pytest.raises(e.UsageError):
            assert [r async for r in consumer.backwards(-1)]


async def test_one_task_at_a_time_reads_records(broker: FakeBroker, client: Client) -> None:
    async with client.consumer("t") as consumer:
        waiting = asyncio.ensure_future(consumer.getone())
        await asyncio.sleep(0.01)
        with pytest.raises(e.UsageError, match="another task"):
            await consumer.getmany()
        waiting.cancel()
        await asyncio.gather(waiting, return_exceptions=True)
        assert await consumer.getmany() == {}


async def gather_and_wait(broker: FakeBroker, consumer: Any, end: int) -> asyncio.Future[None]:
    """A read that has taken everything before offset `end` and waits for more."""

    async def read() -> None:
        async for _ in consumer.batches(max_records=100, timeout_ms=60_000):
            raise AssertionError("100 records are not there")

    task = asyncio.ensure_future(read())
    # its next fetch, behind all records, goes out when the last of them are taken
    await broker.until(lambda: any(r.partitions[0].offset == end for r in broker.seen(apis.FETCH)))
    await asyncio.sleep(0.01)
    assert await consumer.position(T0) == end
    return task


async def cancel(task: asyncio.Future[None]) -> None:
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


COMPACTED = bytes(encode_batch([1] * 3, None, [b"v"] * 3, offset_deltas=[1, 4, 6], last_offset_delta=8))
BEHIND = {"nothing": (), "a hole": (hole_batch(0, 3, 1),), "holes": (hole_batch(0, 3, 1), hole_batch(0, 0, 1))}


@pytest.mark.parametrize("behind", BEHIND)
async def test_a_cancelled_read_takes_nothing(broker: FakeBroker, client: Client, behind: str) -> None:
    fill(log_of(broker), 5, per_batch=3)
    for hole in BEHIND[behind]:
        log_of(broker).append(bytes(hole))
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        await cancel(await gather_and_wait(broker, consumer, log_of(broker).end))
        assert await consumer.position(T0) == 0
        assert [r.offset for r in await take(consumer, 5)] == list(range(5))


async def test_a_cancelled_read_takes_nothing_from_a_compacted_batch(broker: FakeBroker, client: Client) -> None:
    log_of(broker).append(COMPACTED)
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        assert (await consumer.getone()).offset == 1
        await cancel(await gather_and_wait(broker, consumer, 9))
        assert await consumer.position(T0) == 2
        assert [r.offset for r in await take(consumer, 2)] == [4, 6]


async def test_a_cancelled_read_takes_nothing_from_a_paused_partition(broker: FakeBroker, client: Client) -> None:
    fill(log_of(broker), 5)
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        task = await gather_and_wait(broker, consumer, 5)
        consumer.pause()
        await cancel(task)
        consumer.resume()
        assert [r.offset for r in await take(consumer, 5)] == list(range(5))


@pytest.mark.parametrize("again", [False, True], ids=["assigned", "assigned anew"])
async def test_a_cancelled_read_does_not_undo_a_seek(broker: FakeBroker, client: Client, again: bool) -> None:
    fill(log_of(broker), 5)
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        task = await gather_and_wait(broker, consumer, 5)
        if again:
            await consumer.assign([])
            await consumer.assign([T0])
        consumer.seek(T0, 5)
        await cancel(task)
        assert await consumer.position(T0) == 5


@pytest.mark.parametrize("look_up", [False, True])
async def test_a_seek_while_a_call_collects_records(broker: FakeBroker, client: Client, look_up: bool) -> None:
    """What it has gathered before is not handed out. A second call, which is refused, changes nothing of that."""
    fill(log_of(broker), 5)
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        reading = asyncio.ensure_future(anext(consumer.batches(max_records=7, timeout_ms=60_000)))
        await broker.until(lambda: any(r.partitions[0].offset == 5 for r in broker.seen(apis.FETCH)))
        with pytest.raises(e.UsageError, match="another task"):
            await consumer.getmany()
        if look_up:
            await consumer.seek_to_beginning(T0)
        else:
            consumer.seek(T0, 3)
        fill(log_of(broker), 5)
        broker.changed()
        first = 0 if look_up else 3
        assert [record.offset for record in (await reading).records] == list(range(first, first + 7))


async def test_closing_ends_everything_at_once(broker: FakeBroker, client: Client) -> None:
    consumer = client.consumer("t")
    await consumer.start()

    async def iterate() -> int:
        return len([r async for r in consumer])

    iteration = asyncio.ensure_future(iterate())
    await asyncio.sleep(0.01)
    await consumer.aclose()
    async with asyncio.timeout(HANG_SECONDS):
        assert await iteration == 0
    for call in (consumer.getone(), consumer.getmany(), consumer.position(T0), consumer.assign([T0])):
        with pytest.raises(e.ClientClosed):
            await call
    assert consumer.is_closed
    await consumer.aclose()


async def test_a_waiting_read_ends_when_the_consumer_closes(broker: FakeBroker, client: Client) -> None:
    async with client.consumer("t") as consumer:
        waiting = asyncio.ensure_future(consumer.getone())
        await asyncio.sleep(0.01)
    async with asyncio.timeout(HANG_SECONDS):
        with pytest.raises(e.ClientClosed):
            await waiting


async def test_a_cancelled_block_ends_at_once(broker: FakeBroker) -> None:
    loop = asyncio.get_running_loop()
    inside = asyncio.Event()

    async def work() -> None:
        async with flyq.connect(broker.address, close_timeout_ms=LONG_MS) as client, client.consumer("t") as consumer:
            inside.set()
            async for _ in consumer:
                pass

    task = asyncio.ensure_future(work())
    await inside.wait()
    began = loop.time()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert loop.time() - began < HANG_SECONDS


@pytest.mark.slow
async def test_idle_polling_does_not_grow_memory(broker: FakeBroker, client: Client) -> None:
    async with client.consumer("t", fetch_max_wait_ms=1) as consumer:

        async def poll(times: int) -> None:
            for _ in range(times):
                assert await consumer.getmany(timeout_ms=2) == {}
                broker.requests.clear()

        await poll(200)
        gc.collect()
        tasks = len(asyncio.all_tasks())
        objects = len(gc.get_objects())
        await poll(300)
        gc.collect()
        assert len(asyncio.all_tasks()) <= tasks + 1
        assert len(gc.get_objects()) < objects + 60
        fetcher = consumer._require_fetcher()
        assert len(fetcher._fetches) <= 1 and not fetcher._waiters


@pytest.mark.parametrize("first_attempt", [[], [DROP]], ids=["succeeds", "fails"])
async def test_a_seek_during_a_connection_attempt_does_not_stop_the_partition(broker, client, first_attempt):
    fill(log_of(broker), 10)
    async with client.consumer("t", auto_offset_reset="earliest") as consumer:
        await take(consumer, 10)
        broker.script(apis.API_VERSIONS, *first_attempt)
        client._cluster.ready_connection(1).abort()
        consumer.seek(T0, 3)  # starts the attempt
        consumer.seek(T0, 5)
        assert [record.offset for record in await take(consumer, 5)] == [5, 6, 7, 8, 9]
