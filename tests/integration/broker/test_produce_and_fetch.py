"""Records through a real broker: acknowledgements, several partitions, long polls, bounds."""

from __future__ import annotations

import asyncio
import gc
from typing import Any

import pytest

from flyq.model.errors import (
    CorruptBatch,
    FencedLeaderEpoch,
    FlyqError,
    InvalidConfig,
    NotAvailable,
    NotReady,
    OffsetOutOfRange,
    RecordTooLarge,
    RejectedByValidator,
    UnknownPartition,
    UnknownTopicId,
)
from flyq.model.messages import core as m
from flyq.model.messages import log as lm
from flyq.protocol import apis
from flyq.records.builder import build_batch
from flyq.records.header import CRC_FROM, HEADER_SIZE, computed_crc, stamp_producer
from flyq.records.message import Message
from flyq.records.reader import read_records
from flyq.replica.driver import OutcomeReceiver
from flyq.replica.partition import Partition
from tests.support.brokers.heap_search import instances
from tests.support.timeouts import LONG_MS


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["group", "interval", "os"])
@pytest.mark.parametrize("acks", [1, -1])
async def test_produced_records_are_fetched(rig: Any, policy: str, acks: int) -> None:
    await rig.create("orders", flush_policy=policy)
    first = await rig.produce("orders", b"a", b"b", acks=acks)
    second = await rig.produce("orders", b"c", acks=acks)
    assert (first.base_offset, first.next_offset) == (0, 2)
    assert (second.base_offset, second.next_offset) == (2, 3)
    result, records = await rig.fetch("orders")
    assert [(r.offset, r.value) for r in records] == [(0, b"a"), (1, b"b"), (2, b"c")]
    assert (result.high_watermark, result.log_start_offset) == (3, 0)


async def test_acks_0_gets_no_response_and_keeps_order(rig: Any) -> None:
    topic_id = await rig.create("orders")
    for n in range(10):
        data = rig_batch(b"%d" % n)
        request = m.ProduceRequest([m.ProducePartition(topic_id, 0, len(data))], acks=0)
        await rig.connection.start_call(apis.PRODUCE, request, [data], expect_reply=False)
    assert (await rig.produce("orders", b"last")).base_offset == 10
    assert await rig.values("orders") == [b"%d" % n for n in range(10)] + [b"last"]


async def test_partitions_of_one_request_fail_independently(rig: Any) -> None:
    topic_id = await rig.create("orders", 2)
    good, bad = rig_batch(b"x"), rig_batch(b"y")
    bad[-1] ^= 1
    parts = [
        m.ProducePartition(topic_id, 0, len(good)),
        m.ProducePartition(topic_id, 1, len(bad)),
        m.ProducePartition(topic_id, 2, len(good)),
        m.ProducePartition(topic_id + 1000, 0, len(good)),
        m.ProducePartition(topic_id, 1, len(good), leader_epoch=0),
        m.ProducePartition(topic_id, 1, len(good), leader_epoch=9),
        m.ProducePartition(topic_id, 1, len(good), leader_epoch=1),
    ]
    payload = [good, bad, good, good, good, good, good]
    response, _ = await rig.call(apis.PRODUCE, m.ProduceRequest(parts), payload)
    codes = [result.error for result in response.partitions]
    expected = [CorruptBatch, UnknownPartition, UnknownTopicId, FencedLeaderEpoch, NotReady]
    assert codes == [0, *(error.code for error in expected), 0]
    assert [r.base_offset for r in response.partitions] == [0, -1, -1, -1, -1, -1, 0]
    fetch = m.FetchRequest([m.FetchPartition(topic_id, n) for n in (1, 0)], max_wait_ms=0)
    response, data = await rig.call(apis.FETCH, fetch)
    assert [result.partition for result in response.partitions] == [1, 0]
    assert [record.value for record in read_records(data)] == [b"x", b"x"]
    assert sum(result.size for result in response.partitions) == len(data)


async def test_a_long_poll_wakes_with_the_record(rig: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    await rig.create("orders", 2)
    # Far beyond the rig's request timeout.
    monkeypatch.setattr("flyq.broker.services.fetch.handler.MAX_WAIT_MS", LONG_MS)
    waiting = asyncio.ensure_future(rig.fetch("orders", partition=1, max_wait_ms=LONG_MS))
    # responses on one connection may be reordered: this one proves that the fetch is in flight
    await rig.call(apis.API_VERSIONS, m.ApiVersionsRequest())
    assert not waiting.done()
    await rig.produce("orders", b"news", partition=1)
    _, records = await waiting
    assert [record.value for record in records] == [b"news"]


async def test_a_long_poll_of_several_partitions(rig: Any) -> None:
    topic_id = await rig.create("orders", 3)
    request = m.FetchRequest([m.FetchPartition(topic_id, n) for n in range(3)], max_wait_ms=20_000)
    waiting = asyncio.ensure_future(rig.call(apis.FETCH, request))
    await rig.produce("orders", b"news", partition=2)
    response, data = await waiting
    assert [result.size > 0 for result in response.partitions] == [False, False, True]
    assert [record.value for record in read_records(data)] == [b"news"]


async def test_a_long_poll_returns_empty_at_its_timeout(rig: Any) -> None:
    await rig.create("orders")
    result, records = await rig.fetch("orders", max_wait_ms=30)
    assert (result.error, result.high_watermark, records) == (0, 0, [])


async def test_min_bytes_gathers_over_several_produces(rig: Any) -> None:
    await rig.create("orders")
    size = len(rig_batch(b"x" * 100))
    waiting = asyncio.ensure_future(rig.fetch("orders", max_wait_ms=20_000, min_bytes=3 * size))
    for _ in range(2):
        await rig.produce("orders", b"x" * 100)
    await rig.call(apis.API_VERSIONS, m.ApiVersionsRequest())
    assert not waiting.done()
    await rig.produce("orders", b"x" * 100)
    _, records = await waiting
    assert [record.offset for record in records] == [0, 1, 2]


async def test_a_long_poll_ends_when_the_topic_is_deleted(rig: Any) -> None:
    await rig.create("orders")
    waiting = asyncio.ensure_future(rig.fetch("orders", max_wait_ms=20_000))
    await rig.call(apis.DELETE_TOPICS, m.DeleteTopicsRequest(["orders"]))
    result, _ = await waiting
    assert result.error


async def test_the_first_batch_comes_even_when_it_is_too_large(rig: Any) -> None:
    topic_id = await rig.create("orders", 2)
    for partition in (0, 1):
        for _ in range(2):
            await rig.produce("orders", b"x" * 1000, partition=partition)
    _, records = await rig.fetch("orders", max_bytes=10)
    assert len(records) == 1
    parts = [m.FetchPartition(topic_id, n) for n in (0, 1)]
    response, _ = await rig.call(apis.FETCH, m.FetchRequest(parts, max_wait_ms=0, max_bytes=1))
    assert [result.size > 0 for result in response.partitions] == [True, False]


@pytest.mark.slow
@pytest.mark.parametrize(("offset", "fails"), [(3, False), (4, True), (2**62, True)])
async def test_offsets_out_of_range_are_reported_at_once(rig: Any, offset: int, fails: bool) -> None:
    await rig.create("orders")
    await rig.produce("orders", b"a", b"b", b"c")
    result, _ = await rig.fetch("orders", offset, max_wait_ms=20_000 if fails else 0)
    assert result.error == (OffsetOutOfRange.code if fails else 0)
    if fails:
        assert result.details == {"start": 0, "end": 3}


async def test_a_batch_over_the_limit_is_refused(rig: Any) -> None:
    await rig.create("orders", max_message_bytes="1024")
    assert (await rig.produce("orders", b"x" * 2000)).error == RecordTooLarge.code
    assert (await rig.produce("orders", b"x" * 500)).error == 0


async def test_full_validation_decodes_in_order(rig: Any) -> None:
    topic_id = await rig.create("orders")
    lying = rig_batch(b"aaaa", b"b")
    lying[HEADER_SIZE + 1] ^= 0xFF  # the body is no CBOR any more, the checksum is right
    reseal(lying)
    assert (await rig.produce_batch("orders", lying)).error == CorruptBatch.code
    calls = []
    for n in range(20):
        data = rig_batch(*[b"%d" % n] * (2000 if n % 2 == 0 else 1))
        request = m.ProduceRequest([m.ProducePartition(topic_id, 0, len(data))])
        calls.append(rig.connection.start_call(apis.PRODUCE, request, [data]))
    responses = [(await call)[0].partitions[0] for call in calls]
    assert [a.error for a in responses] == [0] * 20
    offsets = [a.base_offset for a in responses]
    assert offsets == sorted(offsets)


async def test_validators_reject_with_the_rule(rig: Any) -> None:
    await rig.create("orders", validators="key-required,utf8-keys")
    result = await rig.produce("orders", b"no key")
    assert result.error == RejectedByValidator.code
    assert result.details == {"validator": "key-required", "record": 0}
    bad_key = rig_batch(b"v", keys=[b"\xff"])
    assert (await rig.produce_batch("orders", bad_key)).details["validator"] == "utf8-keys"
    assert (await rig.produce_batch("orders", rig_batch(b"v", keys=[b"k"]))).base_offset == 0
    with pytest.raises(InvalidConfig, match="utf8-keys"):
        await rig.create("other", validators="utf8-key")


async def test_sizes_that_do_not_match_the_payload(rig: Any) -> None:
    topic_id = await rig.create("orders")
    for size in (0, 10, 10_000):
        with pytest.raises(Exception, match="add up to"):
            await rig.call(apis.PRODUCE, m.ProduceRequest([m.ProducePartition(topic_id, 0, size)]), [b"x" * 100])


@pytest.mark.slow
async def test_list_offsets(rig: Any, make_batch: Any) -> None:
    topic_id = await rig.create("orders")
    for at in (1000, 2000, 3000):
        await rig.produce_batch("orders", make_batch(b"v", now_ms=at))
    queries = [m.OffsetQuery(topic_id, 0, at) for at in (m.AT_EARLIEST, m.AT_LATEST, m.AT_LOG_END, 0, 1500, 3000, 3001)]
    queries.append(m.OffsetQuery(topic_id, 7))
    response, _ = await rig.call(apis.LIST_OFFSETS, m.ListOffsetsRequest(queries))
    found = [(r.offset, r.timestamp) for r in response.partitions]
    assert found == [(0, -1), (3, -1), (3, -1), (0, 1000), (1, 2000), (2, 3000), (-1, -1), (-1, -1)]
    assert response.partitions[-1].error == UnknownPartition.code
    assert response.partitions[0].leader_epoch == 1


@pytest.mark.slow
async def test_a_new_leader_does_not_report_a_timestamp_as_absent(rig: Any, make_batch: Any, monkeypatch: Any) -> None:
    def not_available(_: Partition) -> int:
        raise NotAvailable

    topic_id = await rig.create("orders")
    await rig.produce_batch("orders", make_batch(b"v", now_ms=1000))
    monkeypatch.setattr(Partition, "latest_offset", not_available)
    queries = [m.OffsetQuery(topic_id, 0, at) for at in (1000, 1001, m.AT_MAX_TIMESTAMP)]
    response, _ = await rig.call(apis.LIST_OFFSETS, m.ListOffsetsRequest(queries))
    assert [result.error for result in response.partitions] == [0, NotAvailable.code, NotAvailable.code]


@pytest.mark.slow
async def test_delete_records(rig: Any) -> None:
    topic_id = await rig.create("orders")
    for n in range(5):
        await rig.produce("orders", b"%d" % n)
    request_type = lm.DeleteRecordsRequest
    response, _ = await rig.call(apis.DELETE_RECORDS, request_type([lm.DeleteRecordsPartition(topic_id, 0, 3)]))
    assert response.partitions[0].log_start_offset == 3
    result, _ = await rig.fetch("orders", 2)
    assert (result.error, result.details) == (OffsetOutOfRange.code, {"start": 3, "end": 5})
    response, _ = await rig.call(apis.DELETE_RECORDS, request_type([lm.DeleteRecordsPartition(topic_id, 0, 6)]))
    assert response.partitions[0].error == OffsetOutOfRange.code
    response, _ = await rig.call(apis.DELETE_RECORDS, request_type([lm.DeleteRecordsPartition(topic_id, 0, -1)]))
    assert response.partitions[0].log_start_offset == 5


@pytest.mark.slow
async def test_describe_logs(rig: Any) -> None:
    topic_id = await rig.create("orders", 2)
    await rig.create("other")
    await rig.produce("orders", b"x", partition=1)
    response, _ = await rig.call(apis.DESCRIBE_LOGS, m.DescribeLogsRequest(["orders"], segments=True))
    first, second = response.partitions
    assert (first.topic, first.topic_id, first.partition, second.partition) == ("orders", topic_id, 0, 1)
    assert (second.high_watermark, second.log_end_offset, second.segment_count, second.health) == (1, 1, 1, "ok")
    assert second.size == len(rig_batch(b"x")) == second.segments[0].size
    response, _ = await rig.call(apis.DESCRIBE_LOGS, m.DescribeLogsRequest(after=["orders", 0]))
    assert [(p.topic, p.partition) for p in response.partitions] == [("orders", 1), ("other", 0)]


def rig_batch(*values: bytes, keys: list[bytes | None] | None = None) -> bytearray:
    names = keys or [None] * len(values)
    messages = [Message(value, key) for value, key in zip(values, names, strict=True)]
    return build_batch(messages, now_ms=1_700_000_000_000)


def reseal(data: bytearray) -> None:
    """Make the checksum right again."""
    data[CRC_FROM - 4 : CRC_FROM] = computed_crc(data, 0, len(data)).to_bytes(4, "big")


@pytest.mark.slow
@pytest.mark.parametrize("sequence", [-1, 7])
async def test_a_completed_produce_leaves_nothing_in_memory(rig: Any, sequence: int) -> None:
    """A waiter and its response formed a reference cycle that was never freed; so did an error and its own
    traceback."""
    await rig.create("t")

    async def kept_after(requests: int) -> int:
        for _ in range(requests):
            data = rig_batch(b"x")
            if sequence >= 0:
                stamp_producer(data, 5, 0, sequence)  # a gap: refused
            assert bool((await rig.produce_batch("t", data)).error) == (sequence >= 0)
        gc.collect()
        return len(instances(OutcomeReceiver, FlyqError))

    assert await kept_after(20) == await kept_after(20)
