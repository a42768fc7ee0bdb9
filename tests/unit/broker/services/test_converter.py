"""Conversion on fetch is bounded, shared, and does not delay other readers."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

import pytest
from msgspec.structs import replace

from flyq.broker.services import converter
from flyq.broker.services.fetch import FetchHandler
from flyq.model.errors import CorruptLog
from flyq.model.ids import PartitionId
from flyq.model.limits import MIB
from flyq.model.messages.core import FetchPartition, FetchRequest
from flyq.model.request import Peer, Reply, ServiceRequest
from flyq.records.conversion import convert
from flyq.records.header import parse_header
from flyq.records.message import StoredRecord
from flyq.records.reader import read_records
from tests.support.kafka_batches import changed, kafka_batch


@pytest.fixture
def handler(world: Any) -> Iterator[FetchHandler]:
    handler = FetchHandler(world.logs)
    yield handler
    handler.converter.join()


def batch(offset: int, size: int = 200, codec: str = "none") -> bytes:
    return kafka_batch([StoredRecord(0, 1, None, bytes(size))], codec, base_offset=offset)


def fetch(handler: FetchHandler, partitions: int = 1, **fields: Any) -> Any:
    wanted = [FetchPartition(1, number) for number in range(partitions)]
    return handler(ServiceRequest(Peer("127.0.0.1:1"), FetchRequest(wanted, 60_000, **fields)))


def offsets(reply: Reply) -> list[int]:
    data = b"".join(reply.payload)
    assert parse_header(data).magic == 3
    assert sum(result.size for result in reply.message.partitions) == len(data)
    return [record.offset for record in read_records(data)]


async def test_a_small_batch_is_converted_at_once_and_shared(handler: FetchHandler, partition: Any) -> None:
    partition.append(batch(0))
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
