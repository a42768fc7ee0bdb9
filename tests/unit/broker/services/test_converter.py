"""Conversion on fetch is bounded, shared, and does not delay other readers."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncIterator
from typing import Any

import pytest
from msgspec.structs import replace

from flyq.broker.services.fetch.handler import FetchHandler
from flyq.broker.services.reads import converter
from flyq.model.errors import BrokerBusy, CorruptLog
from flyq.model.ids import PartitionId
from flyq.model.limits import MIB
from flyq.model.messages.core import FetchPartition, FetchRequest
from flyq.model.request import Peer, Reply, ServiceRequest
from flyq.records.builder import encode_batch, hole_batch
from flyq.records.decoding import budget
from flyq.records.header import iter_headers, parse_header
from flyq.records.message import StoredRecord
from flyq.records.reader import read_records
from flyq.records.rewriting import conversion
from flyq.records.rewriting.conversion import convert
from tests.support.kafka.batches import changed, kafka_batch
from tests.support.waiting import until


@pytest.fixture
async def handler(world: Any) -> AsyncIterator[FetchHandler]:
    handler = FetchHandler(world.logs, lambda *_: None)
    yield handler
    handler.converter.join()


def batch(offset: int, size: int = 200, codec: str = "none") -> bytes:
    return kafka_batch([StoredRecord(0, 1, None, bytes(size))], codec, base_offset=offset)


def fetch(handler: FetchHandler, partitions: int = 1, **fields: Any) -> Any:
    wanted = [FetchPartition(1, number, 0, 2 * MIB) for number in range(partitions)]
    return handler.fetch(ServiceRequest(Peer("127.0.0.1:1"), FetchRequest(wanted, 60_000, **fields)))


def offsets(reply: Reply) -> list[int]:
    data = b"".join(reply.payload)
    assert parse_header(data).magic == 3
    assert sum(result.size for result in reply.message.partitions) == len(data)
    return [record.offset for record in read_records(data)]


async def test_a_small_batch_is_converted_at_once_and_shared(
    handler: FetchHandler, partition: Any, monkeypatch
) -> None:
    monkeypatch.setattr(converter, "_BYTE_COST", 2)  # as with the accelerator
    partition.append(batch(0, conversion.SMALL_BATCH_BYTES))  # too large for a run
    assert offsets(fetch(handler)) == [0]
    assert fetch(handler).payload[0] is fetch(handler).payload[0]


async def test_waiting_and_cold_reads_are_converted(handler: FetchHandler, partition: Any) -> None:
    waiting = fetch(handler, min_bytes=300)
    for offset in range(2):
        await asyncio.sleep(0)
        assert not waiting.done()
        partition.append(batch(offset, codec="none" if offset else "zstd"))
    assert offsets(await waiting) == [0, 1]
    partition.cold = asyncio.ensure_future(asyncio.sleep(0, partition.read(0, MIB, -1, -1)))
    assert offsets(await fetch(handler)) == [0, 1]


async def test_busy_threads_delay_no_other_reader(
    handler: FetchHandler, partition: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = threading.Event()
    monkeypatch.setattr(converter, "convert", lambda *given, **named: release.wait(60) and convert(*given, **named))
    partition.append(batch(0, codec="zstd"))
    waiting = [fetch(handler) for _ in range(10)]
    await asyncio.sleep(0)
    assert handler.converter.is_busy
    assert list(fetch(handler, formats=(2,)).payload) == partition.records
    partition.reads.clear()
    release.set()
    assert [offsets(reply) for reply in await asyncio.gather(*waiting)] == [[0]] * 10
    assert len(partition.reads) == 6, "fetches that had to wait read their data again"


async def test_a_waiting_conversion_is_dropped_if_its_client_has_left(
    handler: FetchHandler, partition: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("flyq.host.concurrency.client_queue.MIN_DROP_WAIT_MS", 0)
    partition.append(batch(0, codec="zstd"))
    request = FetchRequest([FetchPartition(1, 0, 0, MIB)], 60_000)
    proceed = threading.Event()
    for _ in range(converter._THREADS):  # Otherwise a job may finish before the next one starts.
        handler.converter._threads.submit(proceed.wait)
    try:
        running = [fetch(handler) for _ in range(converter._MAX_JOBS)]
        abandoned = handler.fetch(ServiceRequest(Peer(closed=True), request))
        await until(lambda: handler.converter._jobs._waiting_since)
    finally:
        proceed.set()
    assert [offsets(reply) for reply in await asyncio.gather(*running, fetch(handler))] == [[0]] * (len(running) + 1)
    assert [(result.error, result.size) for result in (await abandoned).message.partitions] == [(BrokerBusy.code, 0)]


@pytest.mark.parametrize(("codec", "partitions", "batches"), [("zstd", 1, 9), ("zstd", 9, 1), ("none", 9, 1)])
async def test_the_work_for_one_response_is_bounded(
    handler: FetchHandler, make_partition: Any, codec: str, partitions: int, batches: int
) -> None:
    for number in range(partitions):
        make_partition(1, number).append(*[batch(offset, MIB, codec) for offset in range(batches)])
    assert len(offsets(await fetch(handler, partitions))) == converter.RESPONSE_BYTES // MIB


async def test_a_malformed_batch_is_not_taken_for_a_corrupt_replica(
    handler: FetchHandler, world: Any, partition: Any
) -> None:
    world.add_topic("orders", 1)
    topic = world.topics["orders"]
    world.topics["orders"] = replace(topic, partitions=(replace(topic.partitions[0], replicas=(1, 2, 3)),))
    partition.append(changed(batch(0), b"malformed"))
    (result,) = fetch(handler).message.partitions
    assert (result.error, result.details["next"]) == (CorruptLog.code, 1)


def test_the_cache_evicts_the_least_recently_used_batch() -> None:
    cache = converter.ConversionCache(25_000)

    def get(offset: int, size: int = 10_000) -> object:
        data = batch(offset, size)
        return cache.convert(PartitionId(1, 0), data, parse_header(data), 3)

    first, second = get(0), get(1)
    assert get(0) is first
    get(2)
    get(3, 30_000)
    assert cache.size <= 25_000
    assert get(0) is first
    assert get(1) is not second


async def settled(reply):
    return reply if isinstance(reply, Reply) else await reply


async def test_a_batch_that_conversion_enlarges_obeys_the_limits(handler, make_partition):
    native = bytes(encode_batch([1] * 50, None, [b""] * 50))
    for number in range(2):
        make_partition(1, number).append(native)
    request = FetchRequest([FetchPartition(1, n, 0, len(native)) for n in range(2)], formats=(2,))
    reply = await settled(handler.fetch(ServiceRequest(Peer("127.0.0.1:1"), request)))
    first, second = (result.size for result in reply.message.partitions)
    assert (first > len(native), second) == (True, 0)


@pytest.mark.slow
@pytest.mark.parametrize("magic", [2, 3])
@pytest.mark.parametrize("partitions", [1, 2])
@pytest.mark.parametrize(("empty", "records"), [(1, True), (3000, True), (30, False)])
async def test_a_response_reaches_the_record_after_empty_batches(
    handler, make_partition, magic, partitions, empty, records
):
    for number in range(partitions):
        holes = [bytes(hole_batch(offset, offset, 0)) for offset in range(empty)]
        make_partition(1, number).append(*holes, *[batch(empty + n) for n in range(2 * records)])
    request = FetchRequest([FetchPartition(1, n, 0, 100) for n in range(partitions)], formats=(magic,))
    reply = await settled(handler.fetch(ServiceRequest(Peer("127.0.0.1:1"), request)))
    data = b"".join(reply.payload)
    assert [record.offset for record in read_records(data)] == [empty] * records
    headers = [header for _, header in iter_headers(data)]
    assert [header.base_offset for header in headers] == [0, *(header.next_offset for header in headers[:-1])]
    assert (headers[-1].next_offset, {header.magic for header in headers}) == (empty + records, {magic})
    assert len(headers) <= 5


@pytest.mark.slow
async def test_large_batches_wait_without_delaying_other_conversions(handler, make_partition):
    make_partition(1, 0).append(batch(0, 9 * MIB, "zstd"))
    make_partition(2, 0).append(batch(0, codec="zstd"))
    budget.LARGE.request(lambda: True)
    try:
        large = [fetch(handler) for _ in range(10)]
        small = handler.fetch(ServiceRequest(Peer("127.0.0.1:1"), FetchRequest([FetchPartition(2, 0)])))
        assert offsets(await asyncio.wait_for(small, 30)) == [0]
        assert not any(future.done() for future in large)
    finally:
        budget.LARGE.release()
    assert [offsets(reply) for reply in await asyncio.gather(*large)] == [[0]] * 10


@pytest.mark.slow
@pytest.mark.parametrize("descending", [False, True])
async def test_a_batch_is_converted_in_bounded_runs(handler, monkeypatch, descending):
    monkeypatch.setattr(conversion, "RUN_BYTES", 1)
    data = kafka_batch([StoredRecord(n, 1, None, bytes(MIB)) for n in range(9)], "zstd")
    header = parse_header(data)
    assert [part.base_offset for part in convert(data, header, 3, start=4)] == [4]
    parts = handler.converter._parts(PartitionId(1, 0), [(header, data)], (3,), 4, descending=descending)
    found = [record.offset for part in parts for record in read_records(part.data)]
    assert found == ([4, 3, 2, 1, 0] if descending else [4, 5, 6, 7, 8])


def test_the_cache_holds_a_limited_number_of_small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(converter, "CACHE_BATCHES", 2)
    cache, batches = converter.ConversionCache(), [encode_batch([0], None, [b"v"], base_offset=n) for n in range(3)]

    def parts(batch: bytearray) -> object:
        return cache.convert(PartitionId(1, 0), batch, parse_header(batch), 2)

    oldest, _, newest = map(parts, batches)
    assert parts(batches[2]) is newest and parts(batches[0]) is not oldest


async def test_a_quiet_partition_is_served_behind_one_that_uses_up_the_conversions(handler, make_partition):
    make_partition(1, 0).append(*[batch(offset, MIB, "zstd") for offset in range(9)])
    make_partition(1, 1).append(batch(0, codec="zstd"))
    assert all(result.size for result in (await fetch(handler, 2)).message.partitions)


async def test_busy_partitions_take_turns_at_conversion(handler, make_partition):
    for number in range(3):
        make_partition(1, number).append(*[batch(offset, MIB, "zstd") for offset in range(5)])
    replies = [(await fetch(handler, 3)).message for _ in range(3)]
    assert [[result.partition for result in reply.partitions if result.size] for reply in replies] == [[0], [1], [2]]


@pytest.mark.parametrize("max_bytes", [1, 700, 3000, 40_000, MIB])
async def test_runs_are_converted_like_single_batches(handler, partition, monkeypatch, max_bytes):
    others = {
        3: batch(3, codec="zstd"),
        5: bytes(hole_batch(5, 5, 0)),
        7: batch(7, 3000),
        9: bytes(encode_batch([1], None, [b"v"], base_offset=9)),
        190: changed(batch(190), b"\0malformed"),
    }
    partition.append(*[others.get(offset) or batch(offset) for offset in range(200)])

    async def read():
        request = FetchRequest([FetchPartition(1, 0, 0, max_bytes)])
        return await settled(handler.fetch(ServiceRequest(Peer("127.0.0.1:1"), request)))

    in_runs = await read()
    monkeypatch.setattr(converter, "convert_run", lambda *_: None)
    assert b"".join(in_runs.payload) == b"".join((await read()).payload)
    assert (offsets(in_runs)[-1] == 189) == (max_bytes == MIB)


async def test_runs_count_towards_the_limit_of_a_response(handler, partition, monkeypatch):
    monkeypatch.setattr(converter, "RESPONSE_BYTES", 1000)
    partition.append(*[batch(offset, 1000) for offset in range(50)])
    assert len(offsets(await settled(fetch(handler)))) < 50


@pytest.mark.parametrize(("count", "size"), [(1000, 1), (45, conversion.SMALL_BATCH_BYTES)])
async def test_many_batches_are_converted_in_a_thread(handler, partition, count, size):
    one = batch(0, size)
    partition.append(*[changed(one, base_offset=offset) for offset in range(count)])
    reply = fetch(handler)
    assert not isinstance(reply, Reply)
    assert offsets(await reply) == list(range(count))


async def test_a_run_that_grows_fills_the_rest_of_the_response(handler, partition):
    for offset, size in enumerate([3000, 200, 200, 200]):
        partition.append(bytes(encode_batch([1], None, [bytes(size)], base_offset=offset)))
    reply = await settled(fetch(handler, formats=(2,), max_bytes=sum(map(len, partition.records))))
    assert [header.base_offset for _, header in iter_headers(b"".join(reply.payload))] == [0, 1, 2]
