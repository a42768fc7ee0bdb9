"""The timestamp of the first record at or after an offset."""

from __future__ import annotations

import pytest

from flyq.model.errors import CorruptBatch
from flyq.records.builder import encode_batch, hole_batch
from flyq.records.decoding.slices import first_timestamp


def batch(base: int, times: list[int]) -> bytearray:
    return encode_batch(times, [None] * len(times), [b"v"] * len(times), base_offset=base, leader_epoch=1)


@pytest.mark.parametrize(
    ("offset", "expected"),
    [(5, (100, 6)), (6, (90, 7)), (7, (300, 8)), (8, (800, 21)), (20, (800, 21)), (21, (None, 21)), (99, (None, 99))],
)
def test_first_record_at_or_after_an_offset(offset: int, expected: tuple[int | None, int]) -> None:
    data = batch(5, [100, 90, 300]) + hole_batch(8, 19, 1) + batch(20, [800])
    assert first_timestamp(data, offset) == expected


def test_sparse_batches() -> None:
    data = encode_batch(
        [7, 9], [None, None], [b"a", b"b"], base_offset=10, leader_epoch=1, offset_deltas=[2, 5], last_offset_delta=6
    )
    assert [first_timestamp(data, offset) for offset in (10, 12, 13, 16)] == [(7, 13), (7, 13), (9, 16), (None, 17)]


def test_damage_is_reported() -> None:
    data = batch(0, [1])
    data[-1] ^= 1
    with pytest.raises(CorruptBatch):
        first_timestamp(data, 0)


def test_no_matching_record() -> None:
    assert first_timestamp(b"", 4) == (None, 4)
