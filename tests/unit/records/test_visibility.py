"""The filter that hides markers and aborted batches (T10)."""

from __future__ import annotations

import struct

import pytest
from kafka.record.default_records import DefaultRecordBatch

from flyq.host.filesystem import Buffer
from flyq.records.builder import encode_batch
from flyq.records.header import HEADER_SIZE, TRANSACTIONAL, BatchHeader, check_batch, iter_headers, parse_header, stamp
from flyq.records.isolation.visibility import aborted_transactions, control_batch, with_control_batches, with_holes
from flyq.records.markers import is_marker, marker_batch
from tests.support.kafka.batches import changed

GOOD, BAD = 1, 2


def data(offset: int, producer: int, count: int = 1, epoch: int = 0) -> bytes:
    batch = encode_batch([5] * count, None, [b"secret" if producer == BAD else b"v"] * count, base_offset=offset)
    return changed(batch, attributes=TRANSACTIONAL, producer_id=producer, leader_epoch=epoch)


def marker(offset: int, producer: int, epoch: int = 0) -> bytes:
    batch = marker_batch(producer, 3, commit=producer == GOOD, index=77, now_ms=1000)
    stamp(batch, 0, offset, epoch)
    return bytes(batch)


def is_aborted(header: BatchHeader) -> bool:
    return header.producer_id == BAD and not is_marker(header)


def summary(batches: Buffer) -> list[tuple[str, int, int, int]]:
    """The kind, first and last offset, and leader epoch of each batch."""
    headers = [check_batch(batches, at, len(batches) - at) for at, _ in iter_headers(batches)]
    assert sum(header.size for header in headers) == len(batches)
    return [
        (
            "control" if is_marker(h) else "data" if h.record_count else "hole",
            h.base_offset,
            h.last_offset,
            h.leader_epoch,
        )
        for h in headers
    ]


LOG = data(0, GOOD) + data(1, BAD, 2) + marker(3, GOOD) + data(4, BAD, 1, 1) + marker(5, BAD, 1) + data(6, GOOD, 1, 1)


def test_adjacent_holes_merge_within_a_leader_epoch() -> None:
    result = with_holes(LOG, is_aborted)
    assert summary(result) == [("data", 0, 0, 0), ("hole", 1, 3, 0), ("hole", 4, 5, 1), ("data", 6, 6, 1)]
    assert b"secret" not in bytes(result)


def test_uncommitted_readers_lose_only_markers() -> None:
    assert [kind for kind, *_ in summary(with_holes(LOG, None))] == ["data", "data", "hole", "data", "hole", "data"]
    kinds = [kind for kind, *_ in summary(with_control_batches(LOG, None, 1 << 20).data)]
    assert kinds == ["data", "data", "control", "data", "control", "data"]


def test_committed_batches_are_not_copied() -> None:
    batches = data(0, GOOD) + data(1, GOOD)
    assert with_holes(batches, is_aborted) is batches


@pytest.mark.parametrize("magic", [2, 3])
def test_holes_have_the_format_of_the_reader(magic: int) -> None:
    header = parse_header(with_holes(marker(9, GOOD), is_aborted, magic))
    assert (header.magic, header.size, header.is_hole, header.producer_id) == (magic, HEADER_SIZE, magic == 3, -1)


def test_a_hole_covers_at_most_the_largest_offset_delta() -> None:
    wide = changed(data(0, BAD), last_offset_delta=2**31 - 1)
    assert len(summary(with_holes(wide + marker(2**31, BAD), is_aborted))) == 2


def test_kafka_readers_get_gaps_and_control_batches() -> None:
    result = with_control_batches(LOG, is_aborted, 1 << 20)
    assert summary(result.data) == [("data", 0, 0, 0), ("control", 3, 3, 0), ("control", 5, 5, 1), ("data", 6, 6, 1)]
    assert result.next_offset == 7


def test_a_read_that_ends_in_an_aborted_batch_ends_with_a_control_record() -> None:
    result = with_control_batches(data(1, BAD, 2) + data(3, BAD, 4), is_aborted, 0)
    assert (summary(result.data), result.next_offset) == ([("control", 6, 6, 0)], 7)


def test_control_batches_stay_within_the_size_limit() -> None:
    markers = b"".join(marker(offset, GOOD) for offset in range(100))
    result = with_control_batches(markers, is_aborted, len(markers))
    assert len(result.data) <= len(markers)
    assert [first for _, first, _, _ in summary(result.data)] == list(range(result.next_offset))


def test_each_abort_control_batch_is_listed_at_its_own_offset() -> None:
    result = with_control_batches(LOG + data(7, BAD, 2, 1), is_aborted, 1 << 20)
    assert [struct.unpack(">qq", entry) for entry in aborted_transactions(result.data)] == [(BAD, 5), (BAD, 8)]


def test_the_list_of_aborted_transactions_counts_towards_the_size_limit() -> None:
    markers = b"".join(marker(offset, BAD) for offset in range(100))
    result = with_control_batches(markers, is_aborted, len(markers))
    assert len(result.data) + 17 * len(aborted_transactions(result.data)) <= len(markers)


@pytest.mark.parametrize("commit", [False, True])
def test_kafka_python_decodes_a_control_batch(commit: bool) -> None:
    batch = DefaultRecordBatch(bytes(control_batch(parse_header(marker(9, GOOD)), commit=commit)))
    assert batch.validate_crc() and batch.is_control_batch and batch.is_transactional
    assert (batch.producer_id, batch.producer_epoch) == (GOOD, 3)
    assert [(r.offset, r.timestamp, r.key, r.value) for r in batch] == [(9, 1000, bytes([0, 0, 0, commit]), bytes(6))]


@pytest.mark.parametrize("plain", [1, 3, 4, 5, 20])
def test_transactions_are_found_between_runs_of_plain_batches(plain: int) -> None:
    def run(start):
        return b"".join(changed(data(offset, GOOD), attributes=0) for offset in range(start, start + plain))

    log = run(0) + data(plain, BAD) + run(plain + 1) + marker(2 * plain + 1, BAD) + run(2 * plain + 2)
    records = ["data"] * plain
    assert [kind for kind, *_ in summary(with_holes(log, is_aborted))] == [*records, "hole"] * 2 + records
    whole = with_control_batches(log, is_aborted, 1 << 20).data
    assert [kind for kind, *_ in summary(whole)] == [*records, *records, "control", *records]
    assert aborted_transactions(whole) == [struct.pack(">qq", BAD, 2 * plain + 1)]

    previous = None
    for position, header in iter_headers(whole):
        expected = whole[: position + header.size], header.next_offset
        limit = len(expected[0]) + 17 * len(aborted_transactions(expected[0]))
        assert with_control_batches(log, is_aborted, limit) == expected
        assert with_control_batches(log, is_aborted, limit - 1) == (previous or expected)
        previous = expected
