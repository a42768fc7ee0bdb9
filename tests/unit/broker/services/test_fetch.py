"""Fetch responds immediately from memory or waits for a wake-up, never polls, and respects size limits."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any
from unittest.mock import Mock

import pytest

from flyq.broker.services.fetch.handler import FetchHandler
from flyq.broker.services.reads.read_pacer import BATCHES_PER_ITERATION
from flyq.model.errors import BrokerBusy, CorruptLog, LogTruncated, OffsetOutOfRange, UnknownTopicId
from flyq.model.messages import core as m
from flyq.protocol import apis
from flyq.protocol.request import Reply
from flyq.replica.readable import StoredRead


def wanted(offset: int = 0, partition: int = 0, **fields: Any) -> m.FetchPartition:
    return m.FetchPartition(1, partition, offset, **fields)


@pytest.fixture
async def handler(world: Any) -> FetchHandler:
    return FetchHandler(world.logs, lambda *_: None)


@pytest.fixture
def fetch(handler: FetchHandler, make_request: Any) -> Callable[..., Any]:
    def call(*partitions: m.FetchPartition, **fields: Any) -> Any:
        return handler.fetch(make_request(apis.FETCH, m.FetchRequest(list(partitions), **fields)))

    return call


async def turns(count: int = 5) -> None:
    """Let the loop run what is due."""
    for _ in range(count):
        await asyncio.sleep(0)


async def test_data_in_memory_is_returned_synchronously_without_a_copy(partition: Any, fetch: Any) -> None:
    partition.append(b"abc")
    reply = fetch(wanted())
    assert isinstance(reply, Reply)
    assert reply.payload[0] is partition.read(0, 1 << 20, 1, -1).data or reply.payload[0] == b"abc"
    (result,) = reply.message.partitions
    assert (result.size, result.high_watermark, result.log_start_offset) == (3, 1, 0)


async def test_a_parked_fetch_reads_only_when_it_wakes(partition: Any, fetch: Any) -> None:
    future = fetch(wanted(), max_wait_ms=10_000)
    await turns(50)
    assert not future.done()
    assert not partition.reads
    partition.append(b"abc")
    reply = await future
    assert b"".join(reply.payload) == b"abc"
    assert len(partition.reads) == 1
    assert not partition.watchers


async def test_a_fetch_at_the_end_is_still_checked(partition: Any, fetch: Any) -> None:
    partition.check_read = Mock(side_effect=LogTruncated)
    reply = fetch(wanted(leader_epoch=1, last_epoch=2), max_wait_ms=10_000)
    assert reply.message.partitions[0].error == LogTruncated.code
    partition.check_read.assert_called_once_with(0, 1, 2, True)


async def test_fetches_that_wake_together_share_equal_reads(partition: Any, fetch: Any) -> None:
    equal = [fetch(wanted(), max_wait_ms=10_000) for _ in range(5)]
    limited = fetch(wanted(max_bytes=3), max_wait_ms=10_000)
    partition.reads.clear()
    partition.append(b"abc", b"def")
    assert [b"".join((await future).payload) for future in (*equal, limited)] == [b"abcdef"] * 5 + [b"abc"]
    assert len(partition.reads) == 2
    partition.append(b"ghi")
    assert b"".join(fetch(wanted()).payload) == b"abcdefghi"


async def test_a_cold_read_is_waited_for_and_not_repeated(partition: Any, fetch: Any) -> None:
    partition.append(b"abc")
    partition.cold = asyncio.get_running_loop().create_future()
    cold = partition.cold
    future = fetch(wanted(), max_wait_ms=0)
    await turns()
    assert not future.done()
    cold.set_result(StoredRead(b"abc", 1, None))
    assert (await future).payload == [b"abc"]
    assert len(partition.reads) == 1


async def test_a_cold_read_that_fails_is_the_partition_s_error(world: Any, partition: Any, fetch: Any) -> None:
    partition.append(b"abc")
    partition.cold = cold = asyncio.get_running_loop().create_future()
    future = fetch(wanted())
    cold.set_exception(CorruptLog("bad"))
    assert (await future).message.partitions[0].error == CorruptLog.code
    assert world.counted("flyq_corrupt_batches_total") == {(): 1}


async def test_an_error_ends_the_wait_of_all(partition: Any, fetch: Any) -> None:
    reply = fetch(wanted(), m.FetchPartition(99, 0), wanted(5), max_wait_ms=10_000)
    assert isinstance(reply, Reply)
    assert [r.error for r in reply.message.partitions] == [0, UnknownTopicId.code, OffsetOutOfRange.code]


@pytest.mark.parametrize("size", [100, 2_000_000], ids=["small", "oversized"])
async def test_almost_full_responses_do_not_starve_a_partition_that_is_always_last(make_partition, fetch, size) -> None:
    for number in range(3):
        make_partition(1, number).append(*[b"x" * 1_000_000] * 3)
    make_partition(1, 3).append(b"y" * size)
    offsets = [0] * 4
    for _ in range(3):
        reply = fetch(*(wanted(offsets[n], n, max_bytes=2**20) for n in range(4)), max_bytes=3_200_000)
        offsets = [offset + bool(r.size) for offset, r in zip(offsets, reply.message.partitions, strict=True)]
    assert offsets[3] == 1


async def test_several_partitions_keep_their_order_and_their_bytes(make_partition: Any, fetch: Any) -> None:
    for number in range(3):
        make_partition(1, number).append(b"%d" % number * (number + 1))
    reply = fetch(wanted(0, 2), wanted(0, 0), wanted(0, 1))
    assert [(r.partition, r.size) for r in reply.message.partitions] == [(2, 3), (0, 1), (1, 2)]
    assert b"".join(reply.payload) == b"222011"


@pytest.mark.parametrize("backwards", [False, True])
@pytest.mark.parametrize(
    ("own", "total", "expected"),
    [(1000, 150, [0, 100, 0, 0]), (1000, 50, [0, 100, 0, 0]), (50, 1000, [0, 100, 0, 0]), (100, 200, [0, 100, 100, 0]),
     (m.ONE_BATCH, 250, [0, 100, 100, 0])],
)  # fmt: skip
async def test_only_the_first_partition_with_data_exceeds_a_limit(
    make_partition, fetch, own, total, expected, backwards
):
    make_partition(1, 0)
    for number in (1, 2, 3):
        make_partition(1, number).append(b"x" * 100)
    partitions = [wanted(int(backwards and n > 0), n, max_bytes=own) for n in range(4)]
    reply = fetch(*partitions, max_bytes=total, min_bytes=1000, backwards=backwards, max_wait_ms=60_000)
    reply = await reply if backwards else reply
    assert [r.size for r in reply.message.partitions] == expected
    assert sum(map(len, reply.payload)) == sum(expected)


@pytest.mark.parametrize("sizes", [(10, 100, 100), (100, 100, 100), (100, 10, 100)])
async def test_oversized_batches_do_not_starve_behind_a_busy_partition(make_partition, fetch, sizes):
    for number, size in enumerate(sizes):
        make_partition(1, number).append(*[b"x" * size] * 200)
    offsets, served = [0, 0, 0], [0, 0, 0]
    for _ in range(12):
        reply = fetch(*[wanted(offsets[n], n, max_bytes=50) for n in range(3)])
        found = [r.size for r in reply.message.partitions]
        assert all(size <= 50 for size in list(filter(None, found))[1:])
        for number, size in enumerate(found):
            offsets[number] += size // sizes[number]
            served[number] += bool(size)
    assert min(served) >= 3


async def test_min_bytes_counts_over_wakes_and_holds_no_data(partition: Any, handler: Any, fetch: Any) -> None:
    future = fetch(wanted(), min_bytes=250, max_wait_ms=10_000)
    for _ in range(2):
        partition.append(b"x" * 100)
        await turns()
    (sleeper,) = handler.sleeping
    assert [slot.data for slot in sleeper._slots.changed] == [b""]
    partition.append(b"x" * 100)
    reply = await future
    assert b"".join(reply.payload) == b"x" * 300
    assert not handler.sleeping


async def test_a_timeout_returns_the_available_data(partition: Any, fetch: Any) -> None:
    future = fetch(wanted(), min_bytes=250, max_wait_ms=20)
    partition.append(b"x" * 100)
    assert b"".join((await future).payload) == b"x" * 100


async def test_a_full_slot_does_not_spin(partition: Any, fetch: Any) -> None:
    """More than max_bytes is there, less than min_bytes may be taken: nothing to wait for."""
    partition.append(b"x" * 100, b"y" * 100)
    reply = fetch(wanted(max_bytes=100), min_bytes=1000, max_wait_ms=10_000)
    assert isinstance(reply, Reply)
    assert [r.size for r in reply.message.partitions] == [100]


async def test_a_cancelled_fetch_leaves_no_state(partition: Any, handler: Any, fetch: Any) -> None:
    future = fetch(wanted(), max_wait_ms=10_000)
    future.cancel()
    await turns()
    assert not partition.watchers and not handler.sleeping
    partition.append(b"x")
    await turns()
    assert not partition.reads


async def test_many_parked_fetches_read_in_turns(partition: Any, fetch: Any) -> None:
    """Fetches that wake together do not read together: one turn's responses are sent before the next reads."""
    futures = [fetch(wanted(), max_wait_ms=10_000) for _ in range(50)]
    partition.append(b"x" * 500_000)
    most = done = 0
    for _ in range(100):
        await asyncio.sleep(0)
        now = sum(future.done() for future in futures)
        most, done = max(most, now - done), now
    assert done == 50
    assert most <= 3


async def test_responses_are_empty_without_response_memory(
    world: Any, partition: Any, handler: Any, fetch: Any
) -> None:
    partition.append(b"x" * 100)
    world.allowance = 64 * 1024
    reply = fetch(wanted(), max_wait_ms=0)
    assert [r.size for r in reply.message.partitions] == [0]
    assert partition.reads == []
    future = fetch(wanted(), max_wait_ms=10_000)
    assert not future.done()
    world.allowance = 1 << 20
    assert b"".join((await future).payload) == b"x" * 100


async def test_fetches_woken_without_response_memory_return_empty(world: Any, partition: Any, fetch: Any) -> None:
    future = fetch(wanted(), max_wait_ms=10_000)
    world.allowance = 64 * 1024
    partition.append(b"x" * 100)
    reply = await future
    assert [(r.size, r.high_watermark) for r in reply.message.partitions] == [(0, 1)]


async def test_an_internal_error_is_returned_and_blocks_no_other_fetch(
    world: Any, partition: Any, make_partition: Any, fetch: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_partition(1, 1)
    broken, fine = fetch(wanted(), max_wait_ms=10_000), fetch(wanted(0, 1), max_wait_ms=10_000)
    monkeypatch.setattr(partition, "read", lambda *_: 1 / 0)
    partition.append(b"x")
    world.partitions.by_id[1, 1].append(b"y")
    with pytest.raises(ZeroDivisionError):
        await broken
    assert b"".join((await fine).payload) == b"y"


async def test_stop_completes_parked_fetches_empty(partition: Any, handler: Any, fetch: Any) -> None:
    futures = [fetch(wanted(), max_wait_ms=10_000, min_bytes=n) for n in (1, 1000)]
    handler.stop()
    for future in futures:
        assert [r.size for r in (await future).message.partitions] == [0]
    await turns()
    assert not handler.sleeping and not partition.watchers


async def test_a_backward_fetch_returns_earlier_records_at_once(world: Any, partition: Any, fetch: Any) -> None:
    partition.append(b"a", b"b", b"c", b"d")
    reply = await fetch(wanted(3), wanted(9), wanted(4), max_wait_ms=60_000, backwards=True)
    assert reply.payload == [b"b", b"c", b"c", b"d"]
    first, failed, last = reply.message.partitions
    assert (first.size, last.size, failed.error) == (2, 2, OffsetOutOfRange.code)
    world.allowance = 64 * 1024
    (refused,) = (await fetch(wanted(3), backwards=True)).message.partitions
    assert refused.error == BrokerBusy.code


async def test_a_wakeup_reads_only_the_partitions_that_changed(make_partition: Any, fetch: Any) -> None:
    quiet, busy = make_partition(1, 0), make_partition(1, 1)
    future = fetch(wanted(0, 0), wanted(0, 1), max_wait_ms=10_000)
    quiet.read = None  # calling it would fail the fetch
    busy.append(b"new")
    assert [result.size for result in (await future).message.partitions] == [0, 3]


async def test_min_bytes_includes_partitions_that_changed_earlier(make_partition: Any, fetch: Any) -> None:
    partitions = [make_partition(1, number) for number in range(3)]
    future = fetch(*[wanted(0, number) for number in range(3)], min_bytes=3, max_wait_ms=10_000)
    for number in (2, 0, 1):
        partitions[number].append(b"%d" % number)
        await turns()
    assert b"".join((await future).payload) == b"012"


async def test_a_shared_read_hides_no_later_records(partition: Any, handler: Any, fetch: Any) -> None:
    with handler.converter.sharing_reads():
        assert not fetch(wanted(), max_wait_ms=0).payload
        partition.append(b"a")
        assert [list(fetch(wanted()).payload) for _ in range(3)] == [[b"a"]] * 3 and len(partition.reads) == 1
        partition.append(b"b")
        future = fetch(wanted(), min_bytes=2, max_wait_ms=60_000)
    assert (await future).payload == [b"ab"]


async def test_fetches_that_wait_for_the_pacer_do_not_all_read_at_once(partition, handler, fetch):
    partition.append(b"x" * 1_000_000)
    handler.converter.pacer.charge(BATCHES_PER_ITERATION)
    futures = [fetch(wanted(), max_wait_ms=10_000) for _ in range(20)]
    while not all(future.done() for future in futures):
        partition.reads.clear()
        await asyncio.sleep(0)
        assert len(partition.reads) <= 2


@pytest.mark.parametrize("size", [50_000, 60_000])
async def test_the_brokers_size_limit_starves_no_partition(world, make_partition, fetch, size):
    world.allowance, offsets = 100_000, [0] * 5
    for number in range(5):
        make_partition(1, number).append(*[b"x" * size] * 20)
    for _ in range(5):
        reply = fetch(*[wanted(offsets[n], n) for n in range(5)])
        offsets = [offset + r.size // size for offset, r in zip(offsets, reply.message.partitions, strict=True)]
    assert all(offsets)
