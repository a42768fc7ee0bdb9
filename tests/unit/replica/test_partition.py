"""Order, acknowledgements (L6), the high watermark (L5), reads (C1-C3), and what happens while a worker is busy."""

from __future__ import annotations

import asyncio
import os
import threading

import pytest

from flyq.metadata.image.delta import Delta
from flyq.metadata.image.image import TopicState
from flyq.metadata.image.transaction_image import TransactionDecision, TransactionState
from flyq.model.errors import (
    FencedLeaderEpoch,
    LogClosed,
    LogTruncated,
    NotLeader,
    NotReady,
    OffsetOutOfRange,
    PartitionOverloaded,
    StorageFailed,
    StorageFull,
)
from flyq.model.limits import MIB
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import encode_batch
from flyq.records.checks.validation import check_produced
from flyq.records.header import TRANSACTIONAL, parse_header, seal
from flyq.records.reader import read_records
from flyq.replica.core.leader import DISK_FULL_BACKOFF_SECONDS
from flyq.replica.core.outputs import WriteOutcome
from flyq.replica.core.state import Limits
from flyq.replica.partition import MANY_PRODUCERS, Partition
from flyq.storage.producers.snapshot import snapshot_offsets
from flyq.storage.producers.state import PACK_AFTER_MS
from tests.support.replica.partitions import ALL, Bench, outcome, produce


def offsets_of(outcome: object) -> tuple[int, int]:
    assert isinstance(outcome, WriteOutcome)
    return outcome.base_offset, outcome.next_offset


async def read_values(partition: Partition, offset: int = 0, max_bytes: int = MIB) -> list[bytes | None]:
    result = partition.read(offset, max_bytes, -1, -1)
    if isinstance(result, asyncio.Future):
        result = await result
    return [record.value for record in read_records(result.data)]


async def test_group_acknowledges_only_flushed_records(bench: Bench) -> None:
    partition = await bench.partition()
    await outcome(produce(partition, [b"first"]))
    bench.flusher.holding = True
    pending = produce(partition, [b"a", b"b"])
    one = produce(partition, [b"c"], acks=1)
    none = produce(partition, [b"d"], acks=0)
    assert isinstance(none, WriteOutcome)
    await asyncio.sleep(0)
    assert isinstance(pending, asyncio.Future)
    assert not pending.done()
    assert isinstance(one, asyncio.Future)
    assert not one.done(), "acks=1 under group waits for the local fsync (L6)"
    assert partition.high_watermark == 1
    assert await read_values(partition, 1) == [], "nothing above the high watermark is read (C1)"
    bench.flusher.release()
    bench.flusher.holding = False
    assert offsets_of(await pending) == (1, 3)
    assert offsets_of(await one) == (3, 4)
    assert await read_values(partition) == [b"first", b"a", b"b", b"c", b"d"]


async def test_many_appends_share_a_flush(bench: Bench) -> None:
    partition = await bench.partition()
    await outcome(produce(partition, [b"x"]))
    bench.flusher.holding = True
    before = bench.flusher.submitted
    pending = [produce(partition, [b"%d" % i]) for i in range(50)]
    assert bench.flusher.submitted == before + 1
    bench.flusher.release()
    bench.flusher.holding = False
    results = [await outcome(result) for result in pending]
    assert [result.base_offset for result in results] == list(range(1, 51))
    assert bench.flusher.submitted <= before + 2


@pytest.mark.parametrize("policy", ["os", "interval"])
async def test_other_policies_acknowledge_written_records(bench: Bench, policy: str) -> None:
    bench.flusher.holding = True
    partition = await bench.partition(flush_policy=policy, flush_ms=3_600_000)
    assert offsets_of(await outcome(produce(partition, [b"a"]))) == (0, 1)  # opens the file in a worker
    assert offsets_of(produce(partition, [b"b"])) == (1, 2)
    assert partition.high_watermark == 2
    assert partition.log.flushed_offset == 0
    assert not bench.flusher.waiting


async def test_interval_flushes_by_count(bench: Bench) -> None:
    bench.flusher.holding = True
    partition = await bench.partition(flush_policy="interval", flush_ms=3_600_000, flush_messages=3)
    await outcome(produce(partition, [b"a"]))
    assert not bench.flusher.waiting
    produce(partition, [b"b", b"c"])
    assert len(bench.flusher.waiting) == 1
    bench.flusher.release()
    await asyncio.sleep(0)
    assert partition.log.flushed_offset == 3


@pytest.mark.interpreted
async def test_interval_flushes_by_time(bench: Bench) -> None:
    partition = await bench.partition(flush_policy="interval", flush_ms=5)
    flushed = asyncio.Event()
    original = partition.log.mark_flushed

    def mark(end: int) -> None:
        original(end)
        flushed.set()

    partition.log.mark_flushed = mark  # type: ignore[method-assign]
    await outcome(produce(partition, [b"a"]))
    bench.clock.advance(0.005)
    await asyncio.wait_for(flushed.wait(), 5)
    assert partition.log.flushed_offset == 1


@pytest.mark.interpreted
async def test_appends_keep_their_order_while_a_worker_changes_the_log(bench: Bench) -> None:
    partition = await bench.partition(flush_policy="os")
    await outcome(produce(partition, [b"0"]))
    gate = threading.Event()
    entered = asyncio.Event()
    loop = asyncio.get_running_loop()

    def slow() -> None:
        loop.call_soon_threadsafe(entered.set)
        gate.wait(5)

    partition.log.roll = slow  # type: ignore[method-assign]
    partition.replica.roll()
    bench.driver.execute_outputs()
    await entered.wait()
    queued = [produce(partition, [b"%d" % i]) for i in range(1, 6)]
    assert all(isinstance(result, asyncio.Future) for result in queued)
    assert partition.log_end_offset == 1
    gate.set()
    assert [(await outcome(result)).base_offset for result in queued] == [1, 2, 3, 4, 5]
    assert await read_values(partition) == [b"%d" % i for i in range(6)]


async def test_appends_roll_segments_in_between(bench: Bench) -> None:
    partition = await bench.partition(segment_bytes=4096)
    results = [produce(partition, [bytes(1000)]) for _ in range(40)]
    assert [(await outcome(result)).base_offset for result in results] == list(range(40))
    assert len(partition.log.segments) >= 10
    assert len(await read_values(partition)) >= 3


async def test_too_many_unflushed_bytes_make_producers_wait_and_then_back_off(bench: Bench) -> None:
    partition = await bench.partition(flush_max_unflushed_bytes=MIB, max_message_bytes=16 * MIB)
    await outcome(produce(partition, [b"x"]))
    bench.flusher.holding = True
    big = bytes(600_000)
    written = produce(partition, [big])
    waiting = [produce(partition, [big]) for _ in range(3)]
    assert partition.log_end_offset == 2, "only the first fits under the bound"
    with pytest.raises(PartitionOverloaded):
        waiting.extend(produce(partition, [big]) for _ in range(Limits().queued_bytes // len(big) + 1))
    bench.flusher.holding = False
    bench.flusher.release()
    offsets = [(await outcome(result)).base_offset for result in [written, *waiting]]
    assert offsets == list(range(1, len(offsets) + 1))


def watch(partition: Partition, woken: list[object]) -> None:
    class Watcher:
        def advanced(self, stable: int, watermark: int) -> None:
            woken.append((stable, watermark))

        def changed(self) -> None:
            woken.append("changed")

    partition.watchers[Watcher()] = None


async def test_long_polls_wake_when_something_is_readable(bench: Bench) -> None:
    partition = await bench.partition()
    await outcome(produce(partition, [b"x"]))
    bench.flusher.holding = True
    woken: list[object] = []
    watch(partition, woken)
    pending = produce(partition, [b"y"])
    await asyncio.sleep(0)
    assert woken == []
    bench.flusher.release()
    await outcome(pending)
    await asyncio.sleep(0)
    assert woken == [(2, 2)]
    watch(partition, woken)
    partition.close("deleted")
    assert woken == [(2, 2), "changed"]


async def test_epochs_are_checked_on_every_request(bench: Bench) -> None:
    partition = await bench.partition()
    bench.lead(partition, 5)
    assert (await outcome(produce(partition, [b"a"], epoch=5))).base_offset == 0
    with pytest.raises(FencedLeaderEpoch):
        produce(partition, [b"b"], epoch=4)
    with pytest.raises(NotReady):
        partition.read(0, 100, 6, -1)
    await outcome(produce(partition, [b"b"]))
    assert partition.read(1, 100, 5, 5)
    with pytest.raises(LogTruncated):
        partition.read(1, 100, 5, 3)


async def test_offsets_out_of_range_name_the_range(bench: Bench) -> None:
    partition = await bench.partition(segment_bytes=4096)
    for _ in range(10):
        await outcome(produce(partition, [bytes(1000)]))
    with pytest.raises(OffsetOutOfRange) as caught:
        partition.read(11, 100, -1, -1)
    assert caught.value.details == {"start": 0, "end": 10}
    assert await partition.delete_records(7) == 7
    with pytest.raises(OffsetOutOfRange):
        partition.read(3, 100, -1, -1)
    with pytest.raises(OffsetOutOfRange):
        await partition.delete_records(11)
    assert await partition.delete_records(-1) == 10
    assert partition.log.segments[0].base_offset > 0


async def test_retention_by_time_rolls_and_deletes(bench: Bench) -> None:
    partition = await bench.partition(
        segment_bytes=4096, segment_ms=60_000, retention_ms=120_000, file_delete_delay_ms=0
    )
    for _ in range(10):
        await outcome(produce(partition, [bytes(1000)]))
    bench.clock.advance(61)
    await partition.housekeeping()
    assert partition.log.segments[-1].size == 0, "an old active segment is rolled although nothing is appended"
    assert partition.log_start_offset == 0
    bench.clock.advance(100_000_000)
    await partition.housekeeping()
    assert partition.log_start_offset == 10
    assert len(partition.log.segments) == 1


async def test_housekeeping_checkpoints_a_log_with_many_batches(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flyq.storage.log.producer_state.SNAPSHOT_BATCHES", 3)
    partition = await bench.partition()
    for _ in range(7):
        await outcome(produce(partition, [b"a"]))
        await partition.housekeeping()
    assert snapshot_offsets(os.listdir(partition.log.directory)) == [6]


async def test_housekeeping_yields_before_it_packs_many_producers(bench: Bench) -> None:
    partition = await bench.partition()
    table = partition.log.producers
    for sequence in range(2):
        for producer_id in range(MANY_PRODUCERS + 1):
            table.appended(producer_id, 0, sequence, 0, 0, int(bench.clock.monotonic() * 1000))
    unpacked, seen_by_others = partition.log.heap_blocks, []
    bench.clock.advance(PACK_AFTER_MS / 1000 + 1)
    asyncio.get_running_loop().call_soon(lambda: seen_by_others.append(partition.log.heap_blocks))
    await partition.housekeeping()
    assert seen_by_others == [unpacked] and partition.log.heap_blocks < unpacked


async def test_retention_does_not_wait_for_segment_ms(bench: Bench) -> None:
    partition = await bench.partition(retention_ms=1000)
    for count in (1, 2, 3):
        await outcome(produce(partition, [b"a"]))
        await partition.housekeeping()
        assert partition.log_start_offset == count - 1
        bench.clock.advance(2)
        await partition.housekeeping()
        assert partition.log_start_offset == count


async def test_flush_policy_changes_while_running(bench: Bench) -> None:
    partition = await bench.partition()
    await outcome(produce(partition, [b"a"]))
    await bench.configure(partition, TopicConfig(flush_policy="os"))
    assert partition.id in bench.logs.incarnation_tracker.unflushed.partitions
    bench.flusher.holding = True
    assert offsets_of(produce(partition, [b"b"])) == (1, 2)
    await bench.configure(partition, TopicConfig(flush_policy="group"))
    assert partition.id not in bench.logs.incarnation_tracker.unflushed.partitions
    assert partition.log.flushed_offset == 2
    pending = produce(partition, [b"c"])
    assert isinstance(pending, asyncio.Future)
    bench.flusher.release()
    assert offsets_of(await pending) == (2, 3)


async def test_closing_completes_all_pending_requests(bench: Bench) -> None:
    partition = await bench.partition()
    await outcome(produce(partition, [b"a"]))
    bench.flusher.holding = True
    pending = produce(partition, [b"b"])
    partition.close("topic x was deleted")
    bench.driver.engine.remove(partition.id)
    bench.driver.execute_outputs()
    with pytest.raises(NotLeader, match="outcome of the write is unknown"):
        await outcome(pending)
    with pytest.raises(LogClosed, match="topic x was deleted"):
        produce(partition, [b"c"])
    with pytest.raises(LogClosed):
        partition.read(0, 10, -1, -1)


@pytest.mark.interpreted
async def test_a_failed_write_is_fatal_and_reported_to_the_producer(bench: Bench) -> None:
    partition = await bench.partition()
    await outcome(produce(partition, [b"a"]))

    def broken(*_: object) -> None:
        raise StorageFailed("EIO")

    partition.log.append = broken  # type: ignore[method-assign,assignment]
    with pytest.raises(StorageFailed):
        produce(partition, [b"b"])
    await asyncio.sleep(0)
    assert len(bench.fatal) == 1


@pytest.mark.interpreted
async def test_a_failed_roll_fails_one_append_and_not_the_partition(bench: Bench) -> None:
    partition = await bench.partition(flush_policy="os")
    await outcome(produce(partition, [b"a"]))
    prepare, ready = partition.log.prepare_append, partition.log.ready_to_append
    full = True

    def maybe(size: int, now_ms: int) -> None:
        if full:
            raise StorageFull("no space left")
        partition.log.ready_to_append = ready  # type: ignore[method-assign]
        prepare(size, now_ms)

    partition.log.prepare_append = maybe  # type: ignore[method-assign]
    partition.log.ready_to_append = lambda size, now_ms: False  # type: ignore[method-assign]
    with pytest.raises(StorageFull):
        await outcome(produce(partition, [b"b"]))
    with pytest.raises(StorageFull):
        produce(partition, [b"soon"])
    full = False
    bench.clock.advance(DISK_FULL_BACKOFF_SECONDS)
    assert offsets_of(await outcome(produce(partition, [b"c"]))) == (1, 2)
    assert await read_values(partition) == [b"a", b"c"]


@pytest.mark.interpreted
async def test_a_full_disk_stops_appends_until_there_is_space_and_retention_frees_it(bench: Bench) -> None:
    """L2, S7: there are no piecemeal writes, and operations that free space may use the disk reserve."""
    freed: list[bool] = []

    class Room:
        full = low = False

        def admit(self, size: int) -> bool:
            return not self.full

        def message(self) -> str:
            return "the disk is full"

        def write_refused(self, reason: str) -> None:
            self.full = True

        def make_room(self) -> bool:
            freed.append(True)
            return True

    disk_reserve = Room()
    bench.context.disk_reserve = disk_reserve  # type: ignore[assignment]
    partition = await bench.partition(segment_bytes=4096, flush_policy="os")
    for _ in range(10):
        await outcome(produce(partition, [bytes(1000)]))
    append, delete = partition.log.append, partition.log.delete_segments

    def full(*_: object) -> None:
        raise StorageFull("no space left on device")

    partition.log.append = full  # type: ignore[method-assign,assignment]
    with pytest.raises(StorageFull):
        await outcome(produce(partition, [b"x"]))
    partition.log.append = append  # type: ignore[method-assign]
    with pytest.raises(StorageFull, match="the disk is full"):
        produce(partition, [b"x"])

    def needs_room(count: int) -> object:
        if not freed:
            raise StorageFull("no space left on device")
        return delete(count)

    partition.log.delete_segments = needs_room  # type: ignore[method-assign,assignment]
    assert await partition.delete_records(-1) == 10
    assert freed == [True]
    disk_reserve.full = False
    bench.clock.advance(DISK_FULL_BACKOFF_SECONDS)
    assert (await outcome(produce(partition, [b"x"]))).base_offset == 10


async def test_t7_a_marker_wakes_committed_readers_before_it_is_flushed(bench: Bench) -> None:
    partition, woken = await bench.partition(), []
    key = partition.id
    state = TransactionState(b"t", 7, 0, 60_000, opened=1, partitions=frozenset([key]))
    image = bench.image.with_topic(1, TopicState(partition.topic, key.topic_id, {}, (partition.replica.state,)))

    def show(state: TransactionState) -> None:
        transactions = bench.driver.shared.image.transactions.changed({b"t": state})
        bench.driver.apply(image.with_transactions(2, transactions), Delta((), (), (), (), ()))

    show(state)
    watch(partition, woken)
    data = encode_batch([1], None, [b"v"], producer=(7, 0, 0))
    seal(data, parse_header(data)._replace(attributes=TRANSACTIONAL), 0)
    await partition.produce(memoryview(data), check_produced(data, transactional=True), ALL, -1)
    assert woken == [(0, 1)] and (partition.latest_offset(), partition.latest_offset(committed=False)) == (0, 1)
    assert not partition.read(0, MIB, -1, -1).data and await partition.read_backwards(1, MIB, -1) == []
    assert await partition.offset_for_timestamp(0) is None
    assert await partition.offset_for_timestamp(0, committed=False) == (0, 1)
    bench.flusher.holding = True
    watch(partition, woken)
    show(TransactionState(b"t", 7, 0, 60_000, unmarked={key: TransactionDecision(2, True, 7, 0)}))
    assert woken == [(0, 1), (1, 1)] and partition.last_stable_offset == partition.high_watermark == 1


async def test_a_tiered_partition_refuses_requests_if_tiering_was_not_assigned(bench: Bench) -> None:
    partition = await bench.partition(tiered=True)
    for request in (lambda: partition.delete_records(-1), partition.wait_for_uploads):
        with pytest.raises(RuntimeError, match="tiering has not been assigned"):
            await request()
