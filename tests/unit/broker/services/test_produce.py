"""produce: order, acknowledgements, time-outs, checks in a worker."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from flyq.broker.services.writes import batch_rewriter
from flyq.broker.services.writes.produce import ProduceHandler
from flyq.broker.services.writes.produce_message import MessageWrites, check_sizes
from flyq.model.errors import (
    FencedLeaderEpoch,
    InternalTopic,
    InvalidRequest,
    NotAuthorized,
    NotLeader,
    RejectedByValidator,
    RequestTimedOut,
    StorageFull,
)
from flyq.model.messages import core as m
from flyq.model.request import Peer, ServiceRequest
from flyq.net.client_activity import ClientActivity, SharedState
from flyq.protocol import apis
from flyq.protocol.request import Reply
from flyq.records.builder import build_batch
from flyq.records.checks.record_check import INLINE_BYTES
from flyq.records.formats.compression import codec_number
from flyq.records.message import Message
from flyq.replica.core.outputs import WriteOutcome
from flyq.security.validation.isolation import Isolation
from flyq.security.validation.validators import RULES
from flyq.storage.producers.resuming import ResumingBatches


def batch(*values: bytes, key: bytes | None = None) -> bytearray:
    return build_batch([Message(value, key) for value in values], now_ms=1)


@pytest.fixture
async def handler(world: Any) -> ProduceHandler:
    unused: Any = None  # `test_early_writes.py` covers transactions
    return ProduceHandler(world.logs, unused, unused)


@pytest.fixture
def produce(handler: ProduceHandler, make_request: Any) -> Callable[..., Any]:
    def call(*batches: bytes | bytearray, ids: list[tuple[int, int]] | None = None, **fields: Any) -> Any:
        where = ids or [(1, 0)] * len(batches)
        parts = [m.ProducePartition(t, p, len(data)) for (t, p), data in zip(where, batches, strict=True)]
        return handler.produce(make_request(apis.PRODUCE, m.ProduceRequest(parts, **fields), b"".join(batches)))

    return call


async def test_a_known_outcome_is_returned_synchronously(world: Any, partition: Any, produce: Any) -> None:
    reply = produce(batch(b"a", b"b"))
    assert isinstance(reply, Reply)
    assert (reply.message.partitions[0].base_offset, reply.message.partitions[0].next_offset) == (0, 1)
    assert world.counted("flyq_topic_received_records_total") == {("orders",): 2}


async def test_the_append_happens_before_the_call_returns(partition: Any, produce: Any) -> None:
    partition.responds_later = True
    replies = [produce(batch(b"%d" % n)) for n in range(3)]
    assert len(partition.produced) == 3
    assert not any(reply.is_done for reply in replies)
    for n, future in reversed(list(enumerate(partition.pending))):
        future.set_result(type("Outcome", (), {"base_offset": n, "next_offset": n + 1, "offsets": ()}))
    assert [(await reply).message.partitions[0].base_offset for reply in replies] == [0, 1, 2]


async def test_acks_0_has_no_response_and_errors_are_dropped(partition: Any, produce: Any) -> None:
    assert produce(batch(b"a"), acks=0) is None
    assert produce(b"garbage", acks=0) is None
    partition.responds_later = True
    nothing = produce(batch(b"a"), acks=0)
    partition.pending[0].set_exception(StorageFull("full"))
    assert await nothing is None  # an exception that was never retrieved would be reported here
    assert [acks for _, acks in partition.produced] == [0, 0]


async def test_acks_0_counts_its_outcomes_for_the_client(partition: Any, handler: Any, make_request: Any) -> None:
    data = batch(b"a")
    message = m.ProduceRequest([m.ProducePartition(1, 0, len(data)), m.ProducePartition(2, 0, len(data))], 0)
    request = make_request(apis.PRODUCE, message, data * 2)
    request.peer.activity = activity = ClientActivity(("", "client", "host", "native", "", ""), SharedState())
    handler.produce(request)
    assert {topic_id: traffic.size for topic_id, traffic in activity.writes.items()} == {1: len(data)}
    assert (activity.error, activity.error_topic) == ("UnknownTopicId", 2)


async def test_acks_0_ends_when_the_last_append_is_done(partition: Any, make_partition: Any, produce: Any) -> None:
    """I18: until then the request's bytes are in use."""
    other = make_partition(1, 1)
    partition.responds_later = other.responds_later = True
    nothing = produce(batch(b"a"), batch(b"b"), b"garbage", ids=[(1, 0), (1, 1), (1, 0)], acks=0)
    other.pending[0].set_result(WriteOutcome(None, 0, 1))
    await asyncio.sleep(0)
    assert not nothing.is_done
    partition.pending[0].set_result(WriteOutcome(None, 0, 1))
    assert await nothing is None


@pytest.mark.parametrize("error", [NotLeader, FencedLeaderEpoch])
@pytest.mark.parametrize("refused", [0, 1], ids=["after-the-worker", "beside-the-worker"])
async def test_acks_0_reports_the_wrong_leader_when_a_batch_needs_a_worker(
    partition: Any, make_partition: Any, handler: Any, make_request: Any, error: Any, refused: int
) -> None:
    """Otherwise the producer would lose every record until its metadata expires."""

    def refuse(*_: Any, **__: Any) -> None:
        raise error("the leader has changed")

    partitions = [partition, make_partition(1, 1)]
    partitions[refused].produce = refuse
    batches = [build_batch([Message(bytes(2 * INLINE_BYTES))], now_ms=1, codec=codec_number("zstd")), batch(b"a")]
    message = m.ProduceRequest([m.ProducePartition(1, n, len(data)) for n, data in enumerate(batches)], 0)
    request = make_request(apis.PRODUCE, message, b"".join(batches))
    request.peer.forward = False
    pending = handler.produce(request)
    with pytest.raises(error):
        await pending
    assert len(partitions[1 - refused].produced) == 1


async def test_acks_0_drops_the_wrong_leader_if_the_broker_forwards(partition: Any, produce: Any) -> None:
    partition.produce = Mock(side_effect=NotLeader("the leader has changed"))
    assert produce(batch(b"a"), acks=0) is None


async def test_a_partition_that_cannot_replicate_does_not_block_the_rewrites_of_others(
    make_partition: Any, produce: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batch_rewriter, "MAX_REWRITTEN_BYTES", 1)
    stalled, _ = (make_partition(1, number, compression_type="zstd") for number in range(2))
    appended, acknowledged = asyncio.Event(), asyncio.get_running_loop().create_future()

    def append(data: memoryview, *_: Any) -> Any:
        stalled.records.append(bytes(data))
        appended.set()
        return acknowledged

    stalled.produce = append
    waiting = produce(batch(b"a"))
    await appended.wait()
    assert (await produce(batch(b"b"), ids=[(1, 1)], timeout_ms=5_000)).message.partitions[0].error == 0
    acknowledged.set_exception(NotLeader("the leader has changed"))
    assert (await waiting).message.partitions[0].error == NotLeader.code


async def test_a_time_out_is_an_unknown_outcome(world: Any, partition: Any, produce: Any) -> None:
    partition.responds_later = True
    reply = await produce(batch(b"a"), timeout_ms=1)
    assert reply.message.partitions[0].error == RequestTimedOut.code
    assert "may still be in the log" in reply.message.partitions[0].message
    partition.pending[0].set_exception(StorageFull("late"))
    await asyncio.sleep(0)
    assert world.counted("flyq_request_item_errors_total") == {("produce", str(RequestTimedOut.code)): 1}


async def test_a_reply_in_time_says_when_the_late_appends_are_done(
    partition: Any, make_partition: Any, produce: Any
) -> None:
    """I18: the request's bytes are in use until then."""
    other = make_partition(1, 1)
    partition.responds_later = other.responds_later = True
    reply = await produce(batch(b"a"), batch(b"b"), ids=[(1, 0), (1, 1)], timeout_ms=1)
    partition.pending[0].set_exception(StorageFull("late"))
    await asyncio.sleep(0)
    assert not reply.payload_released.done()
    other.pending[0].set_result(WriteOutcome(None, 0, 1))
    async with asyncio.timeout(5):
        await reply.payload_released
    in_time = produce(batch(b"c"))
    partition.pending[1].set_exception(StorageFull("full"))
    assert (await in_time).payload_released is None


async def test_a_late_failure_is_the_partition_s_error(partition: Any, make_partition: Any, produce: Any) -> None:
    other = make_partition(1, 1)
    partition.responds_later = True
    future = produce(batch(b"a"), batch(b"b"), ids=[(1, 0), (1, 1)])
    partition.pending[0].set_exception(StorageFull("full"))
    reply = await future
    assert [r.error for r in reply.message.partitions] == [StorageFull.code, 0]
    assert len(other.produced) == 1


@pytest.fixture
def writes(partition: Any) -> list[Any]:
    """The `receiver` arguments of the partition's appends, which the test completes as the replication driver does."""

    def append(*_: Any, receiver: Any, **__: Any) -> None:
        writes.append(receiver)

    writes: list[Any] = []
    partition.produce = append
    return writes


async def test_a_single_write_replies_with_its_outcome(world: Any, handler: Any, writes: Any, produce: Any) -> None:
    stored, refused, cancelled = (produce(batch(b"a")) for _ in range(3))
    caller = asyncio.ensure_future(cancelled)
    await asyncio.sleep(0)
    caller.cancel()
    writes[2].complete(WriteOutcome(None, 9, 10))
    writes[1].complete(WriteOutcome(None, error=StorageFull("full")))
    assert not stored.is_done
    writes[0].complete(WriteOutcome(None, 3, 9, offsets=(3, 8)))
    result = m.ProduceResult(topic_id=1, partition=0, base_offset=3, next_offset=9, offsets=[3, 8])
    assert await stored == Reply(m.ProduceResponse([result]))
    refusal = await refused
    assert (refusal.message.partitions[0].error, refusal.payload_released) == (StorageFull.code, None)
    assert world.counted("flyq_request_item_errors_total") == {("produce", str(StorageFull.code)): 1}
    assert not handler._waiting.timer.deadlines


async def test_a_single_write_uses_its_payload_after_the_timeout(world: Any, writes: Any, produce: Any) -> None:
    reply = await produce(batch(b"a"), timeout_ms=1)
    assert reply.message.partitions[0].error == RequestTimedOut.code
    assert not reply.payload_released.done()
    writes[0].complete(WriteOutcome(None, error=StorageFull("late")))
    assert reply.payload_released.done()
    assert world.counted("flyq_request_item_errors_total") == {("produce", str(RequestTimedOut.code)): 1}


async def test_an_internal_error_fails_the_request(partition: Any, produce: Any) -> None:
    partition.responds_later = True
    future = produce(batch(b"a"))
    partition.pending[0].set_exception(ZeroDivisionError())
    with pytest.raises(ZeroDivisionError):
        await future


async def test_an_append_that_fails_at_once_counts_as_an_error(world: Any, partition: Any, produce: Any) -> None:
    partition.produce = lambda *_, receiver, **__: receiver.complete(WriteOutcome(None, error=StorageFull("full")))
    assert produce(batch(b"a")).message.partitions[0].error == StorageFull.code
    assert world.counted("flyq_request_item_errors_total") == {("produce", str(StorageFull.code)): 1}
    assert not world.counted("flyq_topic_received_records_total")


async def test_a_denied_write_is_not_appended(world: Any, partition: Any, handler: Any, make_request: Any) -> None:
    data = batch(b"a")
    message = m.ProduceRequest([m.ProducePartition(1, 0, len(data))])
    request = MessageWrites(make_request(apis.PRODUCE, message, data), world.logs)
    request.writes[0].error = NotAuthorized("denied")
    handler.submit(request)
    assert (await request).message.partitions[0].error == NotAuthorized.code
    assert partition.produced == []


@pytest.mark.parametrize("resume", [False, True])
async def test_a_producer_resumes_only_if_it_asks(
    partition: Any, handler: Any, make_request: Any, resume: bool
) -> None:
    partition.produce, data = Mock(wraps=partition.produce), batch(b"a")
    message = m.ProduceRequest([m.ProducePartition(1, 0, len(data), resume=resume)])
    handler.produce(make_request(apis.PRODUCE, message, data))
    _, batches, *_ = partition.produce.call_args.args
    assert isinstance(batches, ResumingBatches) == resume


@pytest.mark.parametrize(("stages", "may_defer"), [(None, True), (Mock(), False)], ids=["ordinary", "sampled"])
async def test_a_sampled_append_is_not_deferred(partition: Any, handler: Any, stages: Any, may_defer: bool) -> None:
    partition.produce, data = Mock(wraps=partition.produce), batch(b"a")
    message = m.ProduceRequest([m.ProducePartition(1, 0, len(data))])
    handler.produce(ServiceRequest(Peer(), message, memoryview(data), stages))
    assert partition.produce.call_args.kwargs["may_defer"] == may_defer


async def test_a_queued_append_delays_only_its_own_partition(make_partition: Any, produce: Any) -> None:
    make_partition(1, 0, validators="key-required")
    make_partition(1, 1)
    queued = produce(batch(b"a", key=b"k"))
    assert isinstance(produce(batch(b"b"), ids=[(1, 1)]), Reply)
    await queued


async def test_internal_topics_are_not_written(make_partition: Any, produce: Any) -> None:
    own = make_partition(1, 0, topic="__consumer_offsets")
    assert produce(batch(b"a")).message.partitions[0].error == InternalTopic.code
    assert own.produced == []


async def test_sizes_must_add_up(partition: Any, handler: Any, make_request: Any) -> None:
    request = m.ProduceRequest([m.ProducePartition(1, 0, 5), m.ProducePartition(1, 0, 5)])
    check_sizes(request, memoryview(b"x" * 10))
    with pytest.raises(InvalidRequest, match="10 bytes"):
        handler.produce(make_request(apis.PRODUCE, request, b"x" * 11))
    assert handler.produce(make_request(apis.PRODUCE, m.ProduceRequest([]), b"")).message.partitions == []


async def test_checks_in_a_worker_keep_the_order(partition: Any, produce: Any) -> None:
    values = [b"%d" % n * (1 if n % 3 else INLINE_BYTES) for n in range(30)]
    batches = [build_batch([Message(value)], now_ms=1, codec=2) for value in values]
    replies = [produce(data) for data in batches]
    assert partition.produced == []
    assert [(await reply).message.partitions[0].base_offset for reply in replies] == list(range(30))
    assert [data for data, _ in partition.produced] == [bytes(data) for data in batches]


async def test_a_rejected_batch_lets_the_next_ones_through(make_partition: Any, handler: Any, produce: Any) -> None:
    partition = make_partition(validators="key-required")
    replies = [produce(batch(b"%d" % n, key=None if n % 2 else b"k")) for n in range(6)]
    errors = [(await reply).message.partitions[0].error for reply in replies]
    assert errors == [0, RejectedByValidator.code] * 3
    assert len(partition.produced) == 3
    assert handler._queued.last == {}


async def test_order_is_kept_after_a_topic_stops_needing_checks(
    make_partition: Any, produce: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate = threading.Event()

    def wait(topic: str, batch: Any) -> None:
        gate.wait(10)

    monkeypatch.setitem(RULES, "test-wait", lambda _: wait)
    partition = make_partition(validators="test-wait")
    first = produce(batch(b"first"))
    partition.config = type(partition.config)()
    second = produce(batch(b"second"))
    await asyncio.sleep(0.01)
    assert partition.produced == []
    gate.set()
    await first
    await second
    assert [b"first" in data for data, _ in partition.produced] == [True, False]


async def test_a_slow_validator_of_one_topic_does_not_keep_others_waiting(
    world: Any, make_partition: Any, produce: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It took all threads for validators that are not FlyQ's own."""
    go_on = threading.Event()

    def check(self: Isolation, topic: str, *about: Any) -> None:
        if topic == "slow":
            go_on.wait(30)

    monkeypatch.setattr(Isolation, "check", check)
    for number in range(9):
        make_partition(1, number, "slow", validators="python:slow")
    make_partition(2, 0, "quick", validators="python:quick")
    slow = [produce(batch(b"a"), ids=[(1, number)]) for number in range(9)]
    try:
        reply = await asyncio.wait_for(produce(batch(b"b"), ids=[(2, 0)]), 5)
        assert not reply.message.partitions[0].error and not any(one.is_done for one in slow)
    finally:
        go_on.set()
    assert [(await one).message.partitions[0].error for one in slow] == [0] * 9
    world.logs.isolation.close()


async def test_without_followers_the_fsync_stage_includes_the_wait_for_a_round(
    world: Any, make_partition: Any, handler: ProduceHandler
) -> None:
    """L15: a request that waits for a round is not in the log yet, so the running flush is not its own."""
    partition, marks, data = make_partition(1, 1, flush_policy="group"), [], batch(b"a")
    partition.responds_later = True
    message = m.ProduceRequest([m.ProducePartition(1, 1, len(data))])
    reply = handler.produce(ServiceRequest(Peer(), message, memoryview(data), SimpleNamespace(mark=marks.append)))
    world.logs.when_flushed.__self__.flushed(partition.id, partition.log_end_offset)
    assert marks == ["append"]
    partition.pending[0].set_result(WriteOutcome(None, 0, 1))
    await reply
    assert marks == ["append", "fsync"]
