"""A Kafka client gets gaps in place of empty batches, and lz4 without block checksums."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from flyq.broker.services.fetch.handler import FetchHandler
from flyq.model.errors import CorruptLog
from flyq.model.messages.core import KafkaFetchPartition, KafkaFetchRequest
from flyq.model.request import Peer, Reply, ServiceRequest
from flyq.records.builder import encode_batch, hole_batch
from flyq.records.header import HEADER_SIZE, BatchHeader, iter_headers, parse_header
from flyq.records.rewriting.rewrite import emptied_batch
from flyq.replica.readable import StoredRead
from tests.support.kafka.batches import changed, kafka_batch, kafka_records, lz4_batch_with_checksums, sample

LONG_MS = 60_000


@pytest.fixture
async def handler(world: Any) -> AsyncIterator[FetchHandler]:
    handler = FetchHandler(world.logs, lambda *_: None)
    yield handler
    handler.converter.join()


def log(shape: str, start: int = 0) -> list[bytes]:
    """One batch per letter: Kafka's format, native, lz4 with checksums, a producer's emptied batch, or a hole."""
    kafka = kafka_batch(sample(1), producer_id=5)
    batches = {
        "K": kafka,
        "N": encode_batch([1], None, [b"native"]),
        "L": lz4_batch_with_checksums(sample(1)),
        "e": emptied_batch(parse_header(kafka)),
        "-": hole_batch(0, 0, 0),
    }
    return [changed(batches[letter], base_offset=n, leader_epoch=1) for n, letter in enumerate(shape, start)]


def fetch(handler: FetchHandler, offset: int = 0, size: int = 1 << 20, partitions: int = 1, **fields: Any) -> Any:
    wanted = [KafkaFetchPartition(1, number, offset, size) for number in range(partitions)]
    request = KafkaFetchRequest(wanted, formats=(2,), **{"max_wait_ms": 0} | fields)
    return handler.fetch(ServiceRequest(Peer("127.0.0.1:1"), request))


async def settled(reply: Any) -> Reply:
    return reply if isinstance(reply, Reply) else await asyncio.wait_for(reply, 30)


async def headers(reply: Any) -> list[BatchHeader]:
    return [header for _, header in iter_headers(b"".join((await settled(reply)).payload))]


async def batches(reply: Any) -> list[tuple[int, int]]:
    return [(header.base_offset, header.record_count) for header in await headers(reply)]


@pytest.mark.parametrize("shape", ["ee-Ke-eKee", "--Ne-eK-N", "e-K"])
async def test_a_response_with_records_has_no_empty_batch(handler, partition, shape):
    partition.append(*log(shape))
    records = [(offset, 1) for offset, letter in enumerate(shape) if letter.isupper()]
    for offset in range(records[-1][0] + 1):
        remaining = [record for record in records if record[0] >= offset]
        assert await batches(fetch(handler, offset)) == remaining
        assert await batches(fetch(handler, offset, size=0)) == remaining[:1]


@pytest.mark.slow
async def test_a_fetch_reads_past_any_number_of_empty_batches(handler, partition):
    partition.append(*log("e-" * 1500 + "K"))
    assert await batches(fetch(handler, size=200, max_wait_ms=LONG_MS)) == [(3000, 1)]


async def test_a_fetch_waits_in_a_gap_at_the_end(handler, partition):
    partition.append(*log("Kee"))
    waiting = fetch(handler, 1, max_wait_ms=LONG_MS)
    assert not isinstance(waiting, Reply)
    partition.append(*log("K", 3))
    assert await batches(waiting) == [(3, 1)]


@pytest.mark.parametrize("wait_ms", [0, 1])
async def test_one_empty_batch_then_moves_the_client_to_the_end(handler, partition, wait_ms):
    partition.append(*log("K-ee"))
    [header] = await headers(reply := await settled(fetch(handler, 1, max_wait_ms=wait_ms)))
    assert header._replace(crc=0) == (3, 49, 1, 2, 0, 0, 0, -1, -1, -1, -1, -1, 0)
    assert kafka_records(reply.payload[0]) == []
    assert await batches(fetch(handler, 1, max_wait_ms=wait_ms, takes_empty_batch=False)) == []


@pytest.mark.parametrize("native", [False, True])
@pytest.mark.parametrize(("rest", "expected"), [("", []), ("K", [(2, 1)]), ("-eKK", [(4, 1)]), ("-e", [(3, 0)])])
async def test_a_fetch_after_a_batchs_last_record_gets_the_next_batch_too(handler, partition, native, rest, expected):
    compacted = changed(log("K")[0], last_offset_delta=1)
    if native:
        compacted = bytes(encode_batch([1], None, [b"native"], offset_deltas=[0], last_offset_delta=1))
    following = log(rest, 2)
    partition.append(b"", b"", *following)

    def read_one_batch(offset: int, *_: Any) -> StoredRead:  # as if each had its own segment
        return StoredRead(compacted, 2, None) if offset < 2 else StoredRead(following[offset - 2], offset + 1, None)

    partition.read = read_one_batch
    assert await batches(fetch(handler, 0)) == [(0, 1)]
    assert await batches(fetch(handler, 1, takes_empty_batch=False)) == [(0, 1), *expected]
    assert await batches(fetch(handler, 1, size=len(compacted), max_bytes=1)) == [(0, 1)]


async def test_a_gap_is_reported_beside_records_if_it_fits(handler, make_partition):
    make_partition(1, 0).append(*log("--"))
    make_partition(1, 1).append(*(records := log("K")))
    size = len(records[0])
    for max_bytes, expected in ((size + HEADER_SIZE, [HEADER_SIZE, size]), (size + 1, [0, size]), (1, [0, size])):
        reply = await settled(fetch(handler, partitions=2, max_bytes=max_bytes, max_wait_ms=LONG_MS))
        assert [result.size for result in reply.message.partitions] == expected


async def test_an_error_after_a_gap_is_reported(handler, partition):
    partition.append(*log("--"), changed(log("N", 2)[0], b"\xff"))
    [result] = (await settled(fetch(handler))).message.partitions
    assert (result.error, result.size) == (CorruptLog.code, 0)


async def test_a_gap_is_read_again_after_a_change_of_leader(handler, partition):
    partition.append(*log("---"))
    waiting = fetch(handler, max_wait_ms=LONG_MS)
    partition.leader_epoch += 1
    partition.records.clear()
    partition.append(*log("-K-K"))
    assert await batches(waiting) == [(1, 1), (3, 1)]


@pytest.mark.parametrize("shape", ["LKL", "LNL"])
async def test_stored_lz4_is_sent_without_block_checksums(handler, partition, shape):
    partition.append(*log(shape))
    reply = fetch(handler)
    assert isinstance(reply, Reply) or "N" in shape, "this alone needs no thread"
    data = b"".join((await settled(reply)).payload)
    assert [data[at + HEADER_SIZE + 4] for at, header in iter_headers(data) if header.codec] == [0x60, 0x60]
    assert [record.offset for record in kafka_records(data)] == [0, 1, 2]
