"""Working on runs gives the same results and errors as working batch by batch, on random logs with random damage."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.broker.services.admin import restore
from flyq.model.errors import CorruptBatch, FlyqError, InvalidBatch
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import hole_batch
from flyq.records.header import (
    CONTROL,
    HEADER_SIZE,
    TRANSACTIONAL,
    BatchHeader,
    check_batch,
    iter_headers,
    seal,
    stamp,
    stamp_producer,
)
from flyq.records.verified_runs import BATCHES_PER_CALL
from flyq.replica.core.frame_codec import MAX_BATCHES_PER_PUSH, pushed_batches
from flyq.replica.core.messages import PartitionPush
from flyq.storage.files.file_cache import FileCache
from flyq.storage.producers.snapshot import UnexpectedTransaction, replay_batches
from flyq.storage.producers.state import SEQUENCE_MASK, ProducerTable
from flyq.storage.segment.epochs import NO_END, EpochEntry, LeaderEpochCache, epoch_check
from flyq.storage.segment.index_strategy import INDEX_STRATEGIES
from flyq.storage.segment.restore import restore_from_file
from flyq.storage.segment.scan import Damage, scan, scan_runs
from flyq.storage.segment.segment import Segment, corrupt
from tests.support.storage.sim_filesystem import SimFileSystem

pytestmark = pytest.mark.slow

BASE = 1_000
CONFIG = TopicConfig(index_interval_bytes=5 * HEADER_SIZE, index_interval_records=7, index_interval_ms=9)


def for_random_logs(test: Callable[..., None]) -> Callable[..., None]:
    return settings(max_examples=250, deadline=None)(given(log=st.builds(RandomLog, st.integers(0, 2**32)))(test))


class RandomLog:
    def __init__(self, seed: int) -> None:
        self.rng = rng = Random(seed)
        self.epochs, self.end = [EpochEntry(1, BASE)], BASE
        data = bytearray().join(self._batches())
        if rng.random() < 0.2:
            data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        self.data = bytes(data[: rng.randrange(len(data))] if rng.random() < 0.1 else data)
        self._strategy = INDEX_STRATEGIES.get(
            rng.choice(["sparse-bytes", "sparse-records", "sparse-time", "per-batch"])
        )
        self.fs = SimFileSystem()
        self.fs.open_append(self.segment().path).append([self.data])

    def _batches(self) -> Iterator[bytearray]:
        rng, states = self.rng, {}
        producers = rng.choice([1, 3, 5, 20])
        flags = [0] * 9 + rng.choice([[], [], [TRANSACTIONAL, TRANSACTIONAL | CONTROL]])
        for number in range(rng.randrange(1, 120)):
            if number and rng.random() < 0.02:
                self.epochs.append(EpochEntry(len(self.epochs) + 1, self.end))
            producer, delta = rng.randrange(-1, producers), rng.choice([0, 0, 0, 3])
            if producer not in states or rng.random() < 0.05:
                states[producer] = rng.randrange(2), rng.choice([0, SEQUENCE_MASK - 3])
            epoch, sequence = states[producer]
            states[producer] = epoch, (sequence + delta + 1) & SEQUENCE_MASK
            start = self.end + (rng.random() < 0.001), 0, len(self.epochs), rng.choice([2, 3]), 0, rng.choice(flags)
            timestamp, count = number + rng.randrange(-20, 20), -1 if rng.random() < 0.003 else delta + 1
            batch = bytearray(HEADER_SIZE + rng.choice([0, 0, 0, 9, 600]))
            seal(batch, BatchHeader(*start, delta, 0, timestamp, producer, epoch, sequence, count), 0)
            self.end += delta + 1
            yield batch

    def segment(self) -> Segment:
        return Segment.new_active(self.fs, FileCache(), "", BASE, ("tag", self._strategy.wants(CONFIG)))

    def offset(self) -> int:
        return self.rng.randint(BASE, self.end)

    def headers(self, verify: bool = True) -> Iterator[tuple[int, BatchHeader]]:
        for position, fields, _ in scan(self.segment().file(), 0, len(self.data), BASE, verify=verify):
            yield position, BatchHeader(*fields)


def outcome(function: Callable[..., Any], *arguments: Any) -> Any:
    try:
        return function(*arguments)
    except (Damage, FlyqError, UnexpectedTransaction) as error:
        return repr(error)


@for_random_logs
def test_runs_have_the_scanned_batches(log: RandomLog) -> None:
    arguments, limit = (log.segment().file(), 0, len(log.data) + log.rng.choice([0, 0, 0, 99]), BASE), log.offset()
    options = {"verify": log.rng.random() < 0.8, "chunk": log.rng.choice([1, 100, 1_000, 100_000])}
    batches, runs = [], []
    found = scan_runs(*arguments, **options, limit_at=lambda _: limit, max_batches=9)
    assert outcome(runs.extend, found) == outcome(batches.extend, scan(*arguments, **options))
    for position, first, run, data in runs:
        own, batches = batches[: run.batches], batches[run.batches :]
        headers = [BatchHeader(*fields) for _, fields, _ in own]
        assert (position, first) == own[0][:2] and data == b"".join(batch for _, _, batch in own)
        assert run.next_offset == headers[-1].next_offset and len({h.leader_epoch for h in headers}) == 1
        assert run.batches == 1 or (run.batches <= 9 and run.next_offset <= limit)
    assert not batches


@for_random_logs
def test_a_segment_and_its_index_are_restored(log: RandomLog) -> None:
    rng, expected, restored = log.rng, log.segment(), log.segment()
    entries = log.epochs if rng.random() < 0.7 else [*log.epochs[: rng.randrange(2)], EpochEntry(2, log.offset() + 1)]
    epochs, below = LeaderEpochCache(log.fs, "", tuple(entries)), rng.choice([NO_END, log.offset()])
    check, verify = epoch_check(epochs), rng.random() < 0.8

    def batch_by_batch() -> str:
        for position, header in log.headers(verify):
            if header.next_offset > below:
                break
            if reason := check(header):
                raise Damage(position, header.base_offset, reason)
            expected.index_batch(position, header.base_offset, header.max_timestamp)
            expected.grow(header.size, header.next_offset)
        return repr(None)

    damage = outcome(batch_by_batch)
    restored.index.load(*expected.index.raw(), below=rng.choice([-1, log.offset() - BASE]))
    found = restore_from_file(restored, restored.file(), len(log.data), verify=verify, below=below, epochs=epochs)
    assert (repr(found), restored.info, restored.index.raw()) == (damage, expected.info, expected.index.raw())
    if verify:
        assert (restored.build_index(restored._strategy).raw(), restored.info) == (expected.index.raw(), expected.info)


@for_random_logs
def test_producers_are_replayed(log: RandomLog) -> None:
    rng, segment = log.rng, log.segment()
    segment.grow(len(log.data), log.end)
    start, end = rng.choice([BASE, log.offset() - 1]), rng.choice([log.end, log.offset() + 1])
    limit, has_transactions, known = rng.choice([2, 3, 4, 5, 100, 100]), rng.random() < 0.7, rng.sample(range(9), 3)

    def batch_by_batch(table: ProducerTable, *_: object) -> None:
        try:
            for _position, h in log.headers():
                if h.base_offset >= end:
                    break
                if h.base_offset < start:
                    continue
                table.replayed_batches += 1
                if h.attributes & TRANSACTIONAL and not has_transactions:
                    raise UnexpectedTransaction
                if h.producer_id >= 0 and not h.attributes & CONTROL:
                    table.appended(
                        h.producer_id, h.producer_epoch, h.base_sequence, h.last_offset_delta, h.base_offset, 5
                    )
        except Damage as damage:
            raise corrupt(segment, damage.offset, str(damage)) from None

    def state_after(replay: Callable[..., None]) -> object:
        table = ProducerTable(limit)
        table.in_transaction = known[:1]
        for producer in known:
            table.appended(producer, 0, SEQUENCE_MASK, 0, producer, 0)
        replay(table, [segment], start, end, 5, has_transactions)
        return table.rows(9), table.replayed_batches

    assert outcome(state_after, replay_batches) == outcome(state_after, batch_by_batch)


@for_random_logs
def test_a_push_is_checked(log: RandomLog) -> None:
    leader = log.rng.choice([log.epochs[-1], (log.rng.randint(1, 3), log.offset())])

    def check(data: bytes, offset: int = BASE - 1, epoch: int = 0) -> list[tuple[int, BatchHeader]]:
        return pushed_batches(PartitionPush(1, 0, *leader, offset, epoch, 0, 0, 0, 0, 0, data))

    def batch_by_batch() -> object:
        batches, position, previous = [], 0, ()
        while rest := log.data[position:]:
            [(_, header)] = check(rest[: check_batch(rest, 0, len(rest)).size], *previous)
            batches.append((position, header))
            position, previous = position + header.size, (header.last_offset, header.leader_epoch)
        return batches

    assert outcome(check, log.data) == outcome(batch_by_batch)


@for_random_logs
def test_a_backup_is_prepared(log: RandomLog) -> None:
    def batch_by_batch(data: memoryview) -> object:
        position, offset = 0, None
        while position < len(data):
            header = check_batch(data, position, len(data) - position)
            if header.attributes & TRANSACTIONAL:
                raise InvalidBatch(f"the batch at offset {header.base_offset} is transactional and cannot be restored")
            if offset not in (None, header.base_offset):
                raise InvalidBatch(f"the batch at offset {header.base_offset} does not follow the previous one")
            if header.producer_id != -1:
                stamp_producer(data[position : position + header.size], -1, -1, -1)
            position, offset = position + header.size, header.next_offset
        return list(iter_headers(data))

    found, expected = memoryview(bytearray(log.data)), memoryview(bytearray(log.data))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(restore, "BATCHES_PER_CALL", 25)
        assert outcome(restore._prepare, found) == outcome(batch_by_batch, expected)
    assert found == expected


def empty_batches(count: int) -> bytearray:
    batch = bytearray(hole_batch(0, 0, 1))
    data = batch * count
    for offset in range(count):
        stamp(data, offset * len(batch), offset, 1)
    return data


def test_the_batch_limit_of_a_push_applies_within_a_run() -> None:
    with pytest.raises(CorruptBatch, match="at most"):
        pushed_batches(PartitionPush(1, 0, 1, 0, -1, 0, 0, 0, 0, 0, 0, empty_batches(MAX_BATCHES_PER_PUSH + 1)))


def test_a_scanned_run_is_bounded_because_compiled_loops_keep_the_gil() -> None:
    file = SimFileSystem().open_append("/segment")
    size = file.append([empty_batches(BATCHES_PER_CALL + 1)])
    assert [run.batches for _, _, run, _ in scan_runs(file, 0, size, 0)] == [BATCHES_PER_CALL, 1]
