"""The records and batches that compaction keeps (S8), checked against a simple model."""

from __future__ import annotations

from collections.abc import Collection

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.records.builder import encode_batch, hole_batch
from flyq.records.header import HOLE, check_batch, parse_header
from flyq.records.message import StoredRecord
from flyq.records.reader import decode_records
from flyq.records.rewriting.rewrite import emptied_batch
from flyq.storage.compaction.key_map import KeyMap
from flyq.storage.compaction.record_filter import CompactionFilter, OutputBatch
from tests.support.kafka.bodies import thinned

SALT = bytes(16)
KEYS = st.sampled_from([b"a", b"b", b"a long key of some bytes", None])


def batch(base: int, *records: tuple[bytes | None, bytes | None], epoch: int = 1, producer: int = -1) -> bytearray:
    return encode_batch(
        [1000 + base + at for at in range(len(records))],
        [key for key, _ in records],
        [value for _, value in records],
        base_offset=base,
        leader_epoch=epoch,
        producer=(producer, 0, base) if producer >= 0 else (-1, -1, -1),
    )


def filtered(
    batches: list[bytearray],
    *,
    below: int = 10**9,
    expired: int = 0,
    protected: Collection[int] = (),
    log_start: int = 0,
) -> tuple[list[OutputBatch], CompactionFilter]:
    newest = KeyMap(0, 1000, SALT)
    for data in batches:
        header = parse_header(data)
        records = decode_records(data, header)
        newest.put({r.key: r.offset for r in records if r.key is not None and r.offset < below})
    thinner = CompactionFilter(newest, below, expired, protected, log_start)
    written = [w for data in batches for w in thinner.feed(parse_header(data), memoryview(data))]
    return [*written, *thinner.end()], thinner


def shape(written: list[OutputBatch]) -> list[tuple[int, int, list[int]]]:
    """First offset, offset behind, offsets of the records of each batch; each is whole."""
    result = []
    for w in written:
        header = check_batch(w.data, 0, len(w.data))
        assert (header.base_offset, header.next_offset) == (w.base_offset, w.next_offset)
        records = decode_records(w.data, header)
        assert header.max_timestamp == w.max_timestamp
        result.append((w.base_offset, w.next_offset, [r.offset for r in records]))
    return result


A, B, C = (b"a", b"1"), (b"b", b"1"), (b"c", b"1")


def test_the_newest_stays_where_it_was() -> None:
    written, thinner = filtered([batch(0, A, B), batch(2, A), batch(3, C)])
    assert shape(written) == [(0, 2, [1]), (2, 3, [2]), (3, 4, [3])]
    assert [w.unchanged for w in written] == [False, True, True]
    assert (thinner.records_before, thinner.records_after) == (4, 3)


def test_emptied_neighbours_of_one_epoch_become_one_hole() -> None:
    old = [batch(0, A), batch(1, A), batch(2, A, epoch=2), batch(3, A, epoch=2), batch(4, B, A, epoch=2)]
    written, _ = filtered(old)
    assert shape(written) == [(0, 2, []), (2, 4, []), (4, 6, [4, 5])]
    assert [parse_header(w.data).attributes for w in written] == [HOLE, HOLE, 0]
    assert [parse_header(w.data).leader_epoch for w in written] == [1, 2, 2]


def test_a_hole_grows_and_one_that_stands_is_unchanged() -> None:
    written, _ = filtered([hole_batch(0, 3, 1), batch(4, A), batch(5, A), hole_batch(6, 7, 1), batch(8, B)])
    assert shape(written) == [(0, 5, []), (5, 6, [5]), (6, 8, []), (8, 9, [8])]
    assert [w.unchanged for w in written] == [False, True, True, True]


def test_last_batches_of_a_producer_stay_as_empty_ones() -> None:
    old = [batch(0, A, producer=7), batch(1, A, B, producer=7), batch(3, A, B)]
    written, _ = filtered(old, protected={1})
    assert shape(written) == [(0, 1, []), (1, 3, []), (3, 5, [3, 4])]
    empty = parse_header(written[1].data)
    assert not empty.is_hole
    before = parse_header(old[1])
    assert (empty.producer_id, empty.producer_epoch, empty.base_sequence, empty.last_offset_delta) == (
        before.producer_id, before.producer_epoch, before.base_sequence, before.last_offset_delta,
    )  # fmt: skip
    again, _ = filtered([bytearray(w.data) for w in written], protected={1})
    assert all(w.unchanged for w in again)
    later, _ = filtered([bytearray(w.data) for w in written])
    assert shape(later) == [(0, 3, []), (3, 5, [3, 4])]


def test_no_hole_reaches_across_the_logs_start() -> None:
    written, _ = filtered([batch(0, A), batch(1, A), batch(2, A)], log_start=1)
    assert shape(written) == [(0, 1, []), (1, 2, []), (2, 3, [2])]


def test_tombstones_stay_until_their_time_is_over() -> None:
    old = [batch(0, (b"a", b"1"), (b"a", None)), batch(2, (b"b", None)), batch(3, C)]
    written, thinner = filtered(old, expired=2)
    assert shape(written) == [(0, 2, []), (2, 3, [2]), (3, 4, [3])]
    assert (thinner.tombstone_horizon, thinner.last_tombstone) == (2, 2)
    written, thinner = filtered(old)
    assert shape(written) == [(0, 2, [1]), (2, 3, [2]), (3, 4, [3])]
    assert (thinner.tombstone_horizon, thinner.last_tombstone) == (0, 2)


def test_a_superseded_tombstone_needs_no_horizon() -> None:
    written, thinner = filtered([batch(0, (b"a", None)), batch(1, A)], expired=5)
    assert shape(written) == [(0, 1, []), (1, 2, [1])]
    assert thinner.tombstone_horizon == 0


def test_records_beyond_the_key_map_are_untouched() -> None:
    written, _ = filtered([batch(0, A), batch(1, A, A), batch(3, A)], below=1)
    assert shape(written) == [(0, 1, [0]), (1, 3, [1, 2]), (3, 4, [3])]


def test_records_without_a_key_stay() -> None:
    written, _ = filtered([batch(0, (None, b"1"), A), batch(2, (None, b"2")), batch(3, A)])
    assert shape(written) == [(0, 2, [0]), (2, 3, [2]), (3, 4, [3])]


def test_an_undecodable_batch_stays() -> None:
    bad = batch(0, A, A)
    bad[61:64] = b"\xff\xff\xff"
    header = parse_header(bad)
    thinner = CompactionFilter(KeyMap(0, 10, SALT), 100, 0, ())
    (written,) = thinner.feed(header, memoryview(bad))
    assert written.unchanged


@pytest.mark.slow
@settings(deadline=None, max_examples=60)
@given(
    st.lists(
        st.lists(st.tuples(KEYS, st.none() | st.binary(max_size=3)), min_size=1, max_size=5),
        min_size=1,
        max_size=12,
    ),
    st.sets(st.integers(0, 60)),
)
def test_filtering_is_idempotent(contents: list[list[tuple[bytes | None, bytes | None]]], chosen: set[int]) -> None:
    old, written_at = [], {}
    offset = 0
    for number, records in enumerate(contents):
        old.append(batch(offset, *records, epoch=1 + number // 4, producer=number % 3 - 1))
        written_at.update({offset + at: record for at, record in enumerate(records)})
        offset += len(records)
    protected = {parse_header(data).base_offset for data in old} & chosen
    once, _ = filtered(old, protected=protected)
    newest = {key: at for at, (key, _) in written_at.items()}
    wanted = [at for at, (key, _) in written_at.items() if key is None or newest[key] == at]
    assert [at for _, _, offsets in shape(once) for at in offsets] == wanted
    bases = [w.base_offset for w in once]
    assert bases == [0, *[w.next_offset for w in once][:-1]] and once[-1].next_offset == offset
    assert protected <= set(bases)
    twice, _ = filtered([bytearray(w.data) for w in once], protected=protected)
    assert [bytes(w.data) for w in twice] == [bytes(w.data) for w in once]


def test_a_thinned_batch_keeps_its_header_fields() -> None:
    for codec in range(5):
        data = encode_batch(
            [5, 9, 7], [b"a", b"b", None], [b"1", None, b"3"], [(("h", b"v"),), None, None],
            codec=codec, base_offset=40, leader_epoch=3, producer=(7, 2, 11),
        )  # fmt: skip
        header = parse_header(data)
        thin = thinned(data, header, [1, 2])
        new = check_batch(thin, 0, len(thin))
        assert decode_records(thin, new) == [StoredRecord(41, 9, b"b", None, ()), StoredRecord(42, 7, None, b"3", ())]
        assert (new.base_offset, new.last_offset_delta, new.leader_epoch, new.codec) == (40, 2, 3, codec)
        assert (new.producer_id, new.producer_epoch, new.base_sequence, new.record_count) == (7, 2, 11, 2)
        assert (new.base_timestamp, new.max_timestamp) == (9, 9)
        empty = check_batch(emptied_batch(new), 0, 61)
        assert (empty.codec, empty.record_count, empty.base_sequence, empty.last_offset_delta) == (0, 0, 11, 2)
