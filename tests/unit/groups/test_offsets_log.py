"""The committed offsets log: record format, appends, and rebuilding from the state (O5)."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.groups import offsets_log
from flyq.groups.offset_records import decode_offset_record, encode_written
from flyq.groups.offsets_log import PendingChanges, Step, batch_of, batches_to_append, next_step, rebuilt_batches
from flyq.metadata.image.group_image import GroupState, OffsetEntry, OffsetsPartition
from flyq.metadata.image.persistent_map import PersistentMap
from flyq.metadata.image.records import GroupsChanged, WrittenOffset
from flyq.metadata.image.tombstones import Tombstone, Tombstones
from flyq.model import cbor
from flyq.model.errors import CorruptBatch
from flyq.records.header import check_batch
from flyq.records.reader import decode_records
from tests.support.metadata.offset_records import encode_key, encode_value


def entry(offset: int, log_offset: int) -> OffsetEntry:
    return OffsetEntry(offset, 3, b"n\xffote", 1_700_000_000_000 + log_offset, b"\x01\x02", 7, 99, log_offset)


def change(base: int, count: int, epoch: int = 2) -> GroupsChanged:
    written = tuple(
        WrittenOffset(b"g", 4, n, entry(n, base + n) if n % 3 else None, 1_700_000_000_000 + n) for n in range(count)
    )
    return GroupsChanged(0, (), 0, base, epoch, written)


@pytest.mark.parametrize(
    ("end", "step"),
    [(10, Step.APPEND), (9, Step.REBUILD), (0, Step.REBUILD), (11, Step.REBUILD), (12, Step.SKIP), (40, Step.SKIP)],
)
def test_o5_append_skip_or_rebuild(end: int, step: Step) -> None:
    assert next_step(change(10, 2), end) is step


def test_records_are_encoded_in_the_documented_format() -> None:
    largest = OffsetEntry(2**63 - 1, -1, b"", 0, b"", 2**64 - 1, 1, 0)  # the accelerator leaves this `seq` to cbor2
    written = [*change(10, 5).written, WrittenOffset(b"\xff" * 300, 2**40, 0, largest, 0)]
    keys, values = encode_written(written)
    assert keys == [encode_key(w.group, w.topic_id, w.partition) for w in written]
    assert values == [encode_value(w.entry) for w in written]


def test_one_command_is_one_batch() -> None:
    batch = batch_of(change(10, 5))
    header = check_batch(batch, 0, len(batch))
    assert (header.base_offset, header.last_offset, header.leader_epoch, header.record_count) == (10, 14, 2, 5)
    records = decode_records(batch, header)
    found = [decode_offset_record(r.key, r.value, r.offset) for r in records]
    assert [f.entry for f in found] == [w.entry for w in change(10, 5).written]
    assert [(f.group, f.topic_id, f.partition) for f in found] == [(b"g", 4, n) for n in range(5)]


@st.composite
def partitions(draw: st.DrawFn) -> OffsetsPartition:
    """A state as commands leave it: some offsets live, some tombstones, epochs that rise."""
    end = draw(st.integers(0, 60))
    starts = sorted({0, *draw(st.lists(st.integers(0, max(end - 1, 0)), max_size=4))}) if end else []
    epochs = tuple((1 + 2 * place, start) for place, start in enumerate(starts))
    live = draw(st.sets(st.integers(0, 59), max_size=30))
    dead = draw(st.sets(st.integers(0, 59), max_size=10)) - live
    groups = {
        b"g%d" % k: GroupState(
            offsets=PersistentMap(((4, at), entry(at, at)) for at in live if at < end and at % 3 == k)
        )
        for k in range(3)
    }
    tombstones = [Tombstone(b"gone", 4, at, at, 5) for at in sorted(dead) if at < end]
    return OffsetsPartition(0, 1, 99, end, epochs, PersistentMap(groups.items()), Tombstones(tombstones))


@pytest.mark.slow
@settings(deadline=None, max_examples=80)
@given(partitions(), st.sampled_from([2, 1000]), st.sampled_from([150, 10**6]), st.sampled_from([7, 2**30]))
def test_a_rebuilt_log_is_dense_and_matches_the_state(
    partition: OffsetsPartition, records: int, size: int, longest: int
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(offsets_log, "MAX_RECORDS_PER_BATCH", records)
        patch.setattr(offsets_log, "MAX_BYTES_PER_BATCH", size)
        patch.setattr(offsets_log, "MAX_OFFSET_SPAN", longest)
        batches = [bytes(batch) for batch in rebuilt_batches(partition)]
    end, found = 0, {}
    for batch in batches:
        header = check_batch(batch, 0, len(batch))
        assert header.base_offset == end
        assert header.last_offset - header.base_offset < longest
        end = header.last_offset + 1
        [epoch] = {max((e for e, s in partition.epochs if s <= at), default=0) for at in (header.base_offset, end - 1)}
        assert header.leader_epoch == epoch
        for record in decode_records(batch, header):
            found[record.offset] = decode_offset_record(record.key, record.value, record.offset)
    assert end == partition.next_offset
    live = {e.log_offset: (g, *key, e) for g, s in partition.groups.items() for key, e in s.offsets.items()}
    dead = {t.log_offset: (t.group, t.topic_id, t.partition, None) for t in partition.tombstones}
    assert {at: (f.group, f.topic_id, f.partition, f.entry) for at, f in found.items()} == live | dead


def test_readable_form_of_records() -> None:
    shown = decode_offset_record(encode_key(b"a\xff", 4, 1), encode_value(entry(9, 3))).as_dict("orders")
    assert shown == {
        "group": "a\\xff", "topic": "orders", "topic_id": 4, "partition": 1, "offset": 9, "leader_epoch": 3,
        "metadata": "n\\xffote", "time_ms": 1_700_000_000_003, "member": "0102", "seq": 7,
    }  # fmt: skip
    assert decode_offset_record(encode_key(b"a", 4, 1), None).as_dict() == {
        "group": "a", "topic": None, "topic_id": 4, "partition": 1, "offset": None,
    }  # fmt: skip


@pytest.mark.parametrize(
    ("key", "value"),
    [
        (None, None), (b"", None), (b"\xff", None), (cbor.encode([1, b"g", 4]), None),
        (cbor.encode([1, "g", 4, 1]), None),
        (cbor.encode([2, b"g", 4, 1]), None), (encode_key(b"g", 4, 1), b""),
        (encode_key(b"g", 4, 1), cbor.encode([2] * 8)),
    ],
)  # fmt: skip
def test_other_records_are_refused(key: bytes | None, value: bytes | None) -> None:
    with pytest.raises(CorruptBatch):
        decode_offset_record(key, value)


@settings(deadline=None, max_examples=80)
@given(st.binary(max_size=60), st.none() | st.binary(max_size=60))
def test_any_bytes_are_refused_or_read(key: bytes, value: bytes | None) -> None:
    try:
        decode_offset_record(key, value)
    except CorruptBatch:
        return


def merged(changes):
    pending = PendingChanges()
    for each in changes:
        pending.add(each)
    [batches] = pending.take().values()
    assert (pending.count, pending.take()) == (0, {})
    return batches


@pytest.mark.parametrize(
    ("end", "step", "starts"),
    [
        (9, Step.REBUILD, [10]),
        (10, Step.APPEND, [10]),
        (12, Step.APPEND, [12]),
        (13, Step.REBUILD, [10]),
        (14, Step.APPEND, [14, 16, 18, 20, 22]),
        (24, Step.SKIP, [10]),
    ],
)
def test_a_log_gets_the_changes_that_it_lacks_and_only_many_share_a_batch(end, step, starts) -> None:
    [joined] = merged(change(base, 2) for base in range(10, 24, 2))
    batches = list(batches_to_append(joined, end))
    assert (next_step(batches[0], end), [batch.base_offset for batch in batches]) == (step, starts)
    assert [written for batch in batches for written in batch.written] == joined.written[starts[0] - 10 :]


def test_changes_of_different_partitions_are_not_merged() -> None:
    pending = PendingChanges()
    for each in (change(0, 1), msgspec.structs.replace(change(1, 1), partition=5), change(1, 2)):
        pending.add(each)
    assert pending.count == 3
    assert {number: [len(b.written) for b in batches] for number, batches in pending.take().items()} == {0: [3], 5: [1]}


def test_merged_batches_are_bounded_in_bytes() -> None:
    large = msgspec.structs.replace(entry(1, 1), metadata=bytes(offsets_log.MAX_BYTES_PER_BATCH * 2 // 5))
    changes = [GroupsChanged(0, (), 0, base, 2, (WrittenOffset(b"g", 4, 0, large, 0),)) for base in range(5)]
    assert [len(batch.written) for batch in merged(changes)] == [2, 2, 1]


def test_consecutive_changes_of_one_epoch_are_merged() -> None:
    later_epoch = msgspec.structs.replace(change(20, 1), leader_epoch=99)
    changes = [change(10, 2), change(12, 3), change(18, 2), later_epoch]
    joined = merged(changes)
    assert [(record.base_offset, len(record.written)) for record in joined] == [(10, 5), (18, 2), (20, 1)]
    assert [w for record in joined for w in record.written] == [w for record in changes for w in record.written]
    assert joined[2].leader_epoch == 99


def test_merged_batches_are_bounded() -> None:
    assert [len(record.written) for record in merged(change(400 * n, 400) for n in range(5))] == [800, 800, 400]
