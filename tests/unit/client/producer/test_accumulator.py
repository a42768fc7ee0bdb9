"""The accumulator in isolation, with time passed as an argument."""

from __future__ import annotations

from itertools import combinations
from random import Random
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from flyq.client.producer import bulk
from flyq.client.producer.accumulator import Accumulator
from flyq.client.producer.batch import EMPTY_SIZE, Batch
from flyq.client.producer.checked_record import PER_RECORD
from flyq.client.producer.queues import PartitionQueue
from flyq.model.errors import (
    BufferFull,
    ConnectionLost,
    DeliveryTimeout,
    InvalidRecord,
    NotEnoughReplicas,
    NotLeader,
    RecordTooLarge,
    RejectedByValidator,
    UnknownPartition,
    UsageError,
)
from flyq.model.limits import MAX_BATCH_BYTES, MIB
from flyq.records.builder import check_timestamp
from flyq.records.formats.compression import codec_number
from flyq.records.reader import read_records
from tests.support.clients.accumulator import Rig, machine, put, topic

INF = float("inf")


def values(batches: list[Batch]) -> list[bytes | None]:
    return [record.value for batch in batches for record in read_records(bytes(batch.seal(0)))]


def take(acc: Accumulator, queue: PartitionQueue, now: float) -> list[Batch]:
    return acc.take(queue, 5000, now)


def test_linger_is_when_a_batch_becomes_ready_and_not_later() -> None:
    acc = machine()
    t = topic(acc)
    put(acc, t, b"a", 1.0)
    assert acc.wake_at == acc.next_wakeup() == 1.010
    put(acc, t, b"b", 1.009)
    assert acc.next_wakeup() == 1.010, "a later record does not put the batch off"
    assert acc.ready(1.0099) == []
    (queue,) = acc.ready(1.010)
    assert values(take(acc, queue, 1.010)) == [b"a", b"b"]


def test_a_partition_s_batches_in_one_request_fit_the_broker_s_limit_when_decompressed() -> None:
    """With compression.type=uncompressed the broker refuses more, and acks=0 would lose the records."""
    acc = machine(linger=0.0, buffer_memory=64 * MIB, max_request_bytes=8 * MIB)
    acc.codec = codec_number("zstd")
    t = topic(acc, limit=8 * MIB)
    for _ in range(5):
        put(acc, t, bytes(7 * MIB))
    first = acc.take(t.queues[0], 8 * MIB, 0.0)
    assert len(first) == MAX_BATCH_BYTES // (7 * MIB) == 4
    acc.succeeded(t.queues[0], -1)
    assert len(acc.take(t.queues[0], 8 * MIB, 0.0)) == 1


def test_without_linger_a_record_is_ready_at_once() -> None:
    acc = machine(linger=0.0)
    t = topic(acc)
    put(acc, t, b"a", 1.0)
    assert acc.wake_at == 1.0 and acc.ready(1.0) == [t.queues[0]]


def test_a_full_batch_is_ready_before_its_linger_is_over() -> None:
    acc = machine()
    t = topic(acc)
    for i in range(3):
        put(acc, t, bytes(340), 1.0 + i / 1000)
    assert acc.wake_at == pytest.approx(1.002)
    (queue,) = acc.ready(1.002)
    assert [b.count for b in take(acc, queue, 1.002)] == [2], "the open one still waits for company"


def test_a_partition_has_one_request_in_flight() -> None:
    acc = machine(linger=0.0)
    t = topic(acc)
    put(acc, t, b"a")
    (queue,) = acc.ready(0.0)
    first = take(acc, queue, 0.0)
    put(acc, t, b"b")
    put(acc, t, b"c")
    assert acc.ready(5.0) == []
    acc.succeeded(queue, 40)
    assert first[0].done and first[0].metadata(0).offset == 40
    (queue,) = acc.ready(5.0)
    assert values(take(acc, queue, 5.0)) == [b"b", b"c"]


def test_a_request_carries_several_batches_and_offsets_follow() -> None:
    acc = machine()
    t = topic(acc)
    for i in range(5):
        put(acc, t, bytes([i]) * 340)
    (queue,) = acc.ready(1.0)
    batches = take(acc, queue, 1.0)
    assert [b.count or len(b.values) for b in batches] == [2, 2, 1]
    acc.succeeded(queue, 100)
    assert [b.base_offset for b in batches] == [100, 102, 104]
    assert acc.buffered == 0 and acc.next_wakeup() == INF


def test_take_stays_within_the_room() -> None:
    acc = machine()
    t = topic(acc)
    for _ in range(20):
        put(acc, t, bytes(340))
    (queue,) = acc.ready(1.0)
    batches = acc.take(queue, 2000, 1.0)
    assert 0 < sum(len(b.seal(0)) for b in batches) <= 2000
    assert acc.take(t.queues[0], 10, 1.0) == []


def test_a_retry_keeps_the_order_and_backs_off() -> None:
    acc = machine()
    t = topic(acc)
    for i in range(5):
        put(acc, t, bytes([i]) * 340)
    (queue,) = acc.ready(1.0)
    before = values(take(acc, queue, 1.0))
    assert acc.failed(queue, NotLeader(), unknown=False, now=1.0) == []
    put(acc, t, b"later", 1.0)
    assert acc.ready(1.05) == []
    assert 1.08 <= acc.next_wakeup() <= 1.12
    (queue,) = acc.ready(2.0)
    batches = take(acc, queue, 2.0)
    assert values(batches) == [*before, b"later"]
    assert not any(b.unknown for b in batches) and [b.attempts for b in batches] == [2, 2, 2, 1]


def test_an_unknown_outcome_is_remembered() -> None:
    acc = machine(linger=0.0)
    t = topic(acc)
    batch = put(acc, t, b"a")
    take(acc, t.queues[0], 0.0)
    acc.failed(t.queues[0], ConnectionLost(), unknown=True, now=0.0)
    assert batch.unknown == 1 and not batch.done
    take(acc, t.queues[0], 9.0)
    assert acc.failed(t.queues[0], RejectedByValidator("no"), unknown=False, now=9.0) == [batch]
    assert isinstance(batch.error, RejectedByValidator) and batch.error.details == {"outcome": "unknown"}
    assert "may have written" in batch.error.message


def test_a_final_error_fails_its_batches_and_unblocks_the_next() -> None:
    acc = machine(linger=0.0)
    t = topic(acc)
    batch = put(acc, t, b"a")
    take(acc, t.queues[0], 0.0)
    assert acc.failed(t.queues[0], RejectedByValidator("no"), unknown=False, now=0.0) == [batch]
    assert repr(batch.error) == repr(RejectedByValidator("no")) and acc.buffered == 0
    put(acc, t, b"b", 0.0)
    assert acc.ready(0.0) == [t.queues[0]]


def test_without_retries_a_retriable_error_is_final() -> None:
    acc = machine(linger=0.0)
    t = topic(acc)
    batch = put(acc, t, b"a")
    take(acc, t.queues[0], 0.0)
    assert acc.failed(t.queues[0], ConnectionLost(), unknown=True, now=0.0, retry=False) == [batch]


def test_one_refused_batch_does_not_fail_the_others() -> None:
    acc = machine()
    t = topic(acc)
    for i in range(5):
        put(acc, t, bytes([i]) * 340)
    queue = t.queues[0]
    assert len(take(acc, queue, 1.0)) == 3
    assert acc.failed(queue, RejectedByValidator(), unknown=False, now=1.0) == []
    outcomes = []
    for refused in (False, True, False):
        (batch,) = take(acc, queue, 1.0)
        outcomes.append(batch)
        if refused:
            assert acc.failed(queue, RejectedByValidator(), unknown=False, now=1.0) == [batch]
        else:
            acc.succeeded(queue, 0)
    assert [b.error is None for b in outcomes] == [True, False, True]


def test_delivery_times_out_in_the_queue() -> None:
    acc = machine()
    t = topic(acc)
    batch = put(acc, t, b"a", 1.0)
    acc.postpone(t.queues[0], NotEnoughReplicas("too few"), 10.99)
    assert acc.expire(10.99) == [] and acc.next_wakeup() == 11.0
    assert acc.expire(11.0) == [batch]
    assert isinstance(batch.error, DeliveryTimeout)
    assert batch.error.details["outcome"] == "not written" and "too few" in batch.error.message
    assert acc.buffered == 0 and acc.next_wakeup() == INF
    assert put(acc, t, b"b", 11.0) is not batch
    assert acc.ready(11.010) == [t.queues[0]], "the next record does not inherit the backoff"


def test_delivery_times_out_in_flight_with_an_unknown_outcome() -> None:
    acc = machine(linger=0.0)
    t = topic(acc)
    batch = put(acc, t, b"a", 1.0)
    queue = t.queues[0]
    take(acc, queue, 1.0)
    put(acc, t, b"b", 5.0)
    assert acc.expire(11.0) == [batch]
    assert batch.error is not None and batch.error.details["outcome"] == "unknown"
    assert acc.ready(11.0) == [], "the partition is occupied until the answer comes"
    assert acc.next_wakeup() == 15.0
    acc.succeeded(queue, 7)
    assert isinstance(batch.error, DeliveryTimeout), "what was said stays"
    (queue,) = acc.ready(11.0)
    assert values(take(acc, queue, 11.0)) == [b"b"]


def test_offsets_count_a_batch_that_was_abandoned() -> None:
    acc = machine(delivery_timeout=1.0)
    t = topic(acc)
    first = put(acc, t, bytes(600), 0.0)
    second = put(acc, t, bytes(600), 0.5)
    queue = t.queues[0]
    assert take(acc, queue, 0.6) == [first, second]
    assert acc.expire(1.0) == [first]
    acc.succeeded(queue, 70)
    assert second.metadata(0).offset == 71


def test_the_buffer_is_bounded_by_bytes() -> None:
    acc = machine(buffer_memory=4500)
    t = topic(acc)
    taken = 0
    with pytest.raises(BufferFull, match="buffer_memory=4500"):
        while True:
            put(acc, t, bytes(100))
            taken += 1
    assert acc.buffered <= 4500 and taken > 15
    held = acc.buffered
    with pytest.raises(BufferFull):
        put(acc, t, bytes(100))
    assert acc.buffered == held
    take(acc, t.queues[0], 1.0)
    acc.succeeded(t.queues[0], 0)
    assert acc.buffered == 0


@pytest.mark.parametrize("limits", [{"max_request_bytes": 500}, {"buffer_memory": 500}])
def test_a_record_that_can_never_fit_is_too_large(limits: dict[str, int]) -> None:
    acc = machine(**({"batch_size": 400} | limits))
    t = topic(acc)
    most = 500 - EMPTY_SIZE - PER_RECORD
    with pytest.raises(RecordTooLarge):
        put(acc, t, bytes(most + 1))
    assert acc.buffered == 0 and acc.next_wakeup() == INF
    assert put(acc, t, bytes(most)).size == 500, "larger than batch_size: a batch of its own"


def test_the_topic_limit_applies_to_the_encoded_size() -> None:
    acc = machine()
    t = topic(acc, limit=500)
    fields: dict[str, Any] = {"key": b"k", "headers": [("h", b"1")]}
    with pytest.raises(RecordTooLarge, match=r"max\.message\.bytes=500") as caught:
        put(acc, t, bytes(500), **fields)
    most = 1000 - caught.value.details["size"]
    with pytest.raises(RecordTooLarge):
        put(acc, t, bytes(most + 1), **fields)
    assert acc.buffered == 0 and acc.next_wakeup() == INF
    assert len(put(acc, t, bytes(most), **fields).seal(0)) == 500


def test_sticky_records_go_on_when_a_batch_is_full_or_its_partition_idle() -> None:
    acc = machine(linger=0.0)
    t = topic(acc, 3)
    first = put(acc, t, b"a", partition=None)
    assert put(acc, t, b"a", partition=None) is first
    queue = t.queues[first.partition]
    take(acc, queue, 0.0)
    second = put(acc, t, b"b", partition=None)
    assert second.partition == first.partition, "its partition is busy: the next batch fills there"
    acc.succeeded(queue, 0)
    take(acc, queue, 0.0)
    acc.succeeded(queue, 1)
    assert put(acc, t, b"c", partition=None).partition != first.partition


def test_keys_and_given_partitions() -> None:
    acc = machine()
    t = topic(acc, 6)
    assert put(acc, t, b"v", key=b"123456789", partition=None).partition == 3
    assert put(acc, t, b"v", key=b"123456789", partition=1).partition == 1
    for wrong in (6, -1, "1", True):
        with pytest.raises(UsageError):
            put(acc, t, b"v", partition=wrong)


@pytest.mark.parametrize(
    "fields",
    [
        {"key": "text"},
        {"headers": [("a", 1)]},
        {"headers": [(b"a", b"b")]},
        {"headers": 5},
        {"headers": [("\ud800", b"")]},
    ],
)
def test_wrong_types_change_nothing(fields: dict[str, Any]) -> None:
    acc = machine()
    t = topic(acc)
    with pytest.raises(InvalidRecord):
        put(acc, t, b"v", **fields)
    with pytest.raises(InvalidRecord):
        put(acc, t, "text")  # type: ignore[arg-type]
    assert acc.buffered == 0


@pytest.mark.parametrize("timestamp", [-1, 2**63, 1.5, "1", True])
def test_timestamps(timestamp: Any) -> None:
    with pytest.raises(InvalidRecord):
        check_timestamp(timestamp)
    assert check_timestamp(0) == 0


def test_everything_of_a_record_arrives() -> None:
    acc = machine()
    t = topic(acc)
    put(acc, t, b"v", key=b"k", headers=[("h", b"1"), ("h", None)], timestamp=55)
    put(acc, t, None, timestamp=44)  # type: ignore[arg-type]
    (batch,) = take(acc, t.queues[0], 1.0)
    one, two = read_records(bytes(batch.seal(0)))
    assert (one.key, one.value, list(one.headers), one.timestamp) == (b"k", b"v", [("h", b"1"), ("h", None)], 55)
    assert (two.key, two.value, list(two.headers), two.timestamp) == (None, None, [], 44)


def test_skip_linger_makes_all_ready() -> None:
    acc = machine(linger=9.0)
    t = topic(acc, 2)
    one, two = put(acc, t, b"a"), put(acc, t, b"b", partition=1)
    assert acc.ready(0.5) == []
    assert acc.skip_linger(0.5) == [one, two]
    assert len(acc.ready(0.5)) == 2 and acc.wake_at == 0.5


def test_drop_and_abandon_fail_queued_records() -> None:
    acc = machine(linger=0.0)
    t = topic(acc, 2)
    one, two, three = put(acc, t, b"a"), put(acc, t, b"b", partition=1), None
    take(acc, t.queues[1], 0.0)
    three = put(acc, t, b"c", partition=1)
    assert acc.drop_queue(t.queues[0], NotLeader()) == [one]
    assert acc.abandon(ConnectionLost()) == [two, three]
    assert all(b.done and b.error for b in (one, two, three)) and acc.buffered == 0
    assert acc.next_wakeup() == INF


def test_incompressible_data_does_not_outgrow_the_batch() -> None:
    acc = machine(codec=1, batch_size=4000)
    t = topic(acc)
    batch = put(acc, t, Random(1).randbytes(900))
    assert len(batch.seal(1)) <= batch.size
    assert values([batch]) == [Random(1).randbytes(900)]


actions = st.lists(
    st.one_of(
        st.tuples(st.just("put"), st.integers(0, 2), st.integers(0, 700)),
        st.tuples(st.just("take"), st.integers(0, 2), st.just(0)),
        st.tuples(st.just("ok"), st.integers(0, 2), st.just(0)),
        st.tuples(st.just("retry"), st.integers(0, 2), st.just(0)),
        st.tuples(st.just("time"), st.integers(1, 40), st.just(0)),
    ),
    max_size=80,
)


@pytest.mark.slow
@given(actions)
@settings(deadline=None, max_examples=150)
def test_order_and_accounting_hold_for_any_history(history: list[tuple[str, int, int]]) -> None:
    """Records reach each log in the order of the calls, each once; bytes are counted exactly; linger holds."""
    acc = machine(buffer_memory=20_000, delivery_timeout=1e9)
    t = topic(acc, 3)
    now, serial = 0.0, 0
    accepted: list[list[int]] = [[], [], []]
    logs: list[list[int]] = [[], [], []]
    for kind, a, size in history:
        queue = t.queues[a % 3]
        if kind == "put":
            try:
                put(acc, t, serial.to_bytes(4, "big") + bytes(size), now, partition=a)
            except BufferFull:
                continue
            accepted[a].append(serial)
            serial += 1
        elif kind == "take" and queue in acc.ready(now):
            assert take(acc, queue, now)
        elif kind == "ok" and queue.in_flight:
            logs[a] += [int.from_bytes(v[:4], "big") for v in values(queue.in_flight) if v is not None]
            acc.succeeded(queue, 0)
        elif kind == "retry" and queue.in_flight:
            acc.failed(queue, ConnectionLost(), unknown=True, now=now)
        elif kind == "time":
            now += a / 1000
        assert acc.buffered == sum(b.size for b in acc.unfinished()) <= 20_000
        for q in t.queues:
            if q.batches and not q.in_flight and not q.attempts and q.batches[0].ready_at <= now:
                assert q in acc.ready(now) and acc.next_wakeup() <= now
    for a in range(3):
        assert logs[a] == accepted[a][: len(logs[a])]


@pytest.mark.slow
@given(st.lists(st.binary(max_size=400) | st.sampled_from([None, "take", "answer", "key", "many"]), max_size=80))
@example([b"v", "many", b""])  # the list has moved on, although the first batch still has room
def test_staying_on_the_sticky_partition_is_what_the_partitioner_would_choose(steps: list[Any]) -> None:
    def run(short: bool) -> Any:
        acc = machine(batch_size=1000, buffer_memory=6000)
        t = topic(acc, partitions=3)
        made: list[Batch] = []
        for step in steps:
            if step == "take":
                for queue in acc.ready(9.0):
                    acc.take(queue, 1 << 20, 9.0)
            elif step == "answer":
                for queue in [queue for queue in t.queues if queue.in_flight]:
                    acc.succeeded(queue, 0)
            elif step == "many":
                columns = bulk.columns_of(None, [bytes(250)] * 3)
                made += [span.batch for span in bulk.extend_sticky(acc, t, columns, 7, 0.0)]
            else:
                key, value = (b"k", b"") if step == "key" else (None, step)
                if not short:
                    t.run = None  # so that the partitioner is asked
                try:
                    made.append(put(acc, t, value, key=key, timestamp=7, partition=None))
                except BufferFull:
                    made.append(Batch("full", -1, 0.0, 0.0))
        return [(b.partition, list(b.timestamps(0, b.count or len(b.values))), b.size) for b in made], acc.buffered

    assert run(short=True) == run(short=False)


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from([None, b"", b"k"]), st.sampled_from([0, 7, 8, 2**62]), st.integers(0, 4))))
def test_each_record_keeps_its_key_and_timestamp(calls: list[tuple[bytes | None, int, int]]) -> None:
    """Batches hold runs of timestamps, and keys only as far as there are any. A count of 0: one record by itself."""
    acc = machine(buffer_memory=1 << 30)
    t = topic(acc)
    sent = []
    for key, timestamp, count in calls:
        value = b"%d" % len(sent)
        sent += [(key, value, timestamp)] * (count or 1)
        if count:
            columns = bulk.columns_of(None if key is None else [key] * count, [value] * count)
            bulk.extend(acc, t.queues[0], columns, timestamp, 0.0)
        else:
            put(acc, t, value, key=key, timestamp=timestamp, partition=None)
    found = []
    for batch in acc.unfinished():
        records = list(read_records(bytes(batch.seal(0))))
        found += [(record.key, record.value, record.timestamp) for record in records]
        batch.finish(0, None)
        reported = [batch.metadata(at) for at in range(batch.count)]
        assert [each.timestamp for each in reported] == [record.timestamp for record in records]
        for start, stop in combinations(range(batch.count + 1), 2):
            assert batch.results(start, stop - start) == reported[start:stop]
    assert found == sent


@pytest.mark.parametrize("waits_for", ["response", "connection"])
def test_a_batch_for_a_frozen_broker_asks_for_a_wakeup_at_its_deadline(waits_for: str) -> None:
    accumulator = machine()
    queues = topic(accumulator)
    first = put(accumulator, queues, b"v", 0.0)
    if waits_for == "response":
        assert accumulator.take(queues.queues[0], 10_000, first.ready_at) == [first]
    else:
        queues.queues[0].retry_at = float("inf")
    assert accumulator.expire(first.deadline) == [first]
    accumulator.wake_at = accumulator.next_wakeup()
    second = put(accumulator, queues, b"v", first.deadline)
    assert accumulator.wake_at == second.deadline


def test_records_outlive_their_deadline_until_progress_stops() -> None:
    acc = machine(expires_on_stall=True)
    batch = put(acc, topic(acc), b"v")
    for now in range(5, 100, 5):
        acc.progress_at = now - 1
        assert acc.expire(now) == []
    assert acc.expire(103.5) == []
    assert acc.expire(104) == [batch] and isinstance(batch.error, DeliveryTimeout)


def test_a_failing_partition_expires_while_others_make_progress() -> None:
    acc = machine(expires_on_stall=True)
    t = topic(acc, 2)
    failing, waiting = put(acc, t, b"v"), put(acc, t, b"v", partition=1)
    acc.postpone(t.queues[1], NotLeader(), 0)  # after one failure, it only waits for its turn
    for now in range(20, 31):
        acc.progress_at = now
        take(acc, t.queues[0], now)
        acc.failed(t.queues[0], NotEnoughReplicas(), unknown=False, now=now)
        assert acc.expire(now) == ([failing] if now == 30 else [])
    assert not waiting.done


@pytest.mark.parametrize("path", ["single", "bulk", "among keys", "bulk among keys"])
@pytest.mark.parametrize("latencies", [[2] * 6, [1] * 5 + [40], [1, 9] * 3], ids=["equal", "one slow", "half slow"])
def test_a_steady_stream_without_keys_spreads_evenly(path: str, latencies: list[int]) -> None:
    acc = machine(linger=0.0, batch_size=MIB, max_request_bytes=MIB, buffer_memory=64 * MIB, delivery_timeout=INF)
    t, value = topic(acc, 6), bytes(1000)
    counts, due = [0] * 6, [0] * 6
    for now in range(1500):
        if path == "bulk":
            [span] = bulk.extend_sticky(acc, t, bulk.columns_of(None, [value]), 1, now)
            counts[span.batch.partition] += 1
        elif path == "bulk among keys":
            columns = bulk.columns_of([None, b"%d" % now], [value, b""])
            for partition, indices in bulk.group_by_partition(t, columns, None).items():
                bulk.extend(acc, t.queues[partition], bulk.pick(columns, indices or [0, 1]), 1, now)
                counts[partition] += 0 in (indices or [0])
        else:
            if path == "among keys":
                put(acc, t, b"", now, key=b"%d" % now, partition=None)
            counts[put(acc, t, value, now, partition=None).partition] += 1
        for queue in acc.ready(now):
            acc.take(queue, MIB, now)
            due[queue.partition] = now + latencies[queue.partition] - 1
        for queue in t.queues:
            if queue.in_flight and due[queue.partition] <= now:
                acc.succeeded(queue, 0)
    assert min(counts) >= 190 and max(counts) <= 330, counts


def test_one_large_record_does_not_keep_a_slow_stream_from_its_partition() -> None:
    acc = machine(linger=0.0, batch_size=MIB, max_request_bytes=MIB, buffer_memory=MIB)
    t, counts = topic(acc, 2), [0, 0]
    for size in [900_000, *[10] * 600]:
        queue = t.queues[put(acc, t, bytes(size), partition=None).partition]
        acc.take(queue, MIB, 0.0)
        acc.succeeded(queue, 0)
        counts[queue.partition] += 1
    assert min(counts) >= 200, counts


def test_a_request_that_timed_out_behind_acknowledged_ones_is_retried() -> None:
    acc = machine(expires_on_stall=True)
    t = topic(acc)
    batch = put(acc, t, b"v")
    assert take(acc, t.queues[0], 0.5) == [batch]
    acc.progress_at = 8
    acc.failed(t.queues[0], ConnectionLost(), unknown=True, now=11)
    assert acc.expire(11) == [] and take(acc, t.queues[0], 12) == [batch]


@pytest.mark.parametrize("records_per_call", [1, 7, 500, 5000])
def test_a_burst_without_keys_spreads_evenly_in_one_batch_each(records_per_call: int) -> None:
    acc = machine(batch_size=MIB, max_request_bytes=MIB, buffer_memory=64 * MIB)
    t, value = topic(acc, 6), bytes(100)
    for _ in range(5000 // records_per_call):
        if records_per_call > 1:
            bulk.extend_sticky(acc, t, bulk.columns_of(None, [value] * records_per_call), 1, 0.0)
        else:
            put(acc, t, value, partition=None)
    sizes = [batch.size for batch in acc.unfinished()]
    assert len(sizes) == 6 and max(sizes) - min(sizes) < (18_000 if records_per_call == 1 else sum(sizes) / 6 / 4), (
        sizes
    )


def test_bulk_calls_are_split_again_after_a_pause() -> None:
    acc = machine(batch_size=MIB, max_request_bytes=MIB, buffer_memory=64 * MIB)
    t, columns = topic(acc, 6), bulk.columns_of(None, [bytes(1000)] * 100)
    splits = [len(bulk.extend_sticky(acc, t, columns, 1, now)) for now in [*[0.0] * 30, 1.0]]
    assert (splits[0], splits[-2], splits[-1]) == (6, 1, 6)


@pytest.mark.parametrize("step", [1, -1])
def test_a_burst_of_unequal_values_keeps_its_order_and_the_batch_size(step: int) -> None:
    acc = machine(batch_size=100_000, max_request_bytes=MIB, buffer_memory=64 * MIB)
    sent = [bytes(size) for size in range(1000)][::step]
    spans = bulk.extend_sticky(acc, topic(acc, 6), bulk.columns_of(None, sent), 1, 0.0)
    assert [value for batch, start, length in spans for value in values([batch])[start : start + length]] == sent
    assert len({span.batch.partition for span in spans}) == 6
    assert all(len(batch.sealed) <= batch.size <= 100_000 for batch in acc.unfinished())


def queued(count: int) -> tuple[Rig, list[Batch]]:
    rig = Rig(sequencer=None)
    return rig, rig.put(*[b"v"] * count)


def request(rig: Rig) -> list[Batch]:
    return rig.acc.take(rig.queue, 10**5, 0.0)


def test_without_idempotence_a_request_has_any_number_of_batches() -> None:
    rig, batches = queued(8)
    assert request(rig) == batches


def test_a_batch_that_is_sent_alone_joins_neither_neighbour() -> None:
    rig, batches = queued(3)
    batches[1].send_alone = True
    for batch in batches:
        assert request(rig) == [batch]
        rig.acc.succeeded(rig.queue, 0)


def test_only_the_first_batch_of_a_request_is_compressed_on_the_loop() -> None:
    rig, batches = queued(3)
    rig.acc.queue_for_compression = lambda batch: None
    batches[1].compressed = True
    assert request(rig) == batches[:2]


def test_a_first_batch_is_sent_although_the_bound_of_its_size_exceeds_the_limit() -> None:
    rig, batches = queued(1)
    batches[0].size = MAX_BATCH_BYTES + 1
    assert request(rig) == batches


def test_the_open_batch_keeps_filling_while_a_full_one_is_sent() -> None:
    rig = Rig(sequencer=None, linger=1.0)
    full, filling = rig.put(b"a", b"b")
    assert request(rig) == [full] and rig.queue.open is filling


def test_known_append_times_replace_the_timestamps() -> None:
    rig, batches = queued(2)
    request(rig)
    rig.acc.succeeded(rig.queue, 0, append_times=[-1, 77])
    assert [batch.metadata(0).timestamp for batch in batches] == [1, 77]


def test_no_batch_has_an_offset_if_the_first_has_none() -> None:
    rig, batches = queued(2)
    request(rig)
    rig.acc.succeeded(rig.queue, -1)
    assert [batch.metadata(0).offset for batch in batches] == [-1, -1]


def test_an_error_that_is_not_about_one_batch_fails_all_of_the_request() -> None:
    rig, batches = queued(2)
    request(rig)
    assert rig.fail(UnknownPartition()) == batches
