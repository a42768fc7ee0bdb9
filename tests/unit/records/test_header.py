"""The 61-byte batch header: layout, bounds checks and checksum."""

from __future__ import annotations

import struct

import pytest
from fastcrc.crc32 import iscsi as crc32c
from hypothesis import given, settings
from hypothesis import strategies as st

from flyq.model.errors import CorruptBatch
from flyq.records.builder import encode_batch, hole_batch
from flyq.records.header import (
    HEADER,
    HEADER_SIZE,
    BatchHeader,
    check_batch,
    computed_crc,
    iter_headers,
    parse_header,
    stamp,
    stamp_producer,
)
from tests.fuzz.targets.compiled import compare_batch_check
from tests.support.mutations import mutations


def small_batch(count: int = 3, base_offset: int = 0) -> bytearray:
    return encode_batch([1000] * count, None, [b"v%d" % i for i in range(count)], base_offset=base_offset)


def changed(batch: bytearray, code: str, at: int, value: int, *, seal: bool = True) -> bytearray:
    """`batch` with one header field changed and, by default, a recomputed checksum."""
    copy = bytearray(batch)
    struct.pack_into(code, copy, at, value)
    if seal:
        copy[17:21] = computed_crc(copy, 0, len(copy)).to_bytes(4, "big")
    return copy


def test_fields_stand_where_kafka_has_them() -> None:
    batch = encode_batch([5, 9], None, [b"a", b"b"], base_offset=7, leader_epoch=2, producer=(11, 3, 40))
    header = parse_header(batch)
    assert struct.unpack_from(">q", batch, 0) == (7,)
    assert struct.unpack_from(">i", batch, 8) == (len(batch) - 12,)
    assert struct.unpack_from(">i", batch, 12) == (2,)
    assert batch[16] == 3
    assert struct.unpack_from(">I", batch, 17) == (header.crc,)
    assert struct.unpack_from(">hiqqqhii", batch, 21) == (0, 1, 5, 9, 11, 3, 40, 2)
    assert (header.size, header.last_offset, header.next_offset) == (len(batch), 8, 9)


def test_stamping_leaves_the_checksum_valid() -> None:
    """L2: the leader writes base offset and epoch in place; the records stay as the client sealed them."""
    data = bytearray(b"??") + small_batch()
    stamp(data, 2, 2**40, 9)
    header = check_batch(data, 2, len(data) - 2)
    assert (header.base_offset, header.leader_epoch) == (2**40, 9)
    assert data[:2] == b"??"


@pytest.mark.parametrize("size", [0, 1, 60, 61, 70])
def test_too_few_bytes(size: int) -> None:
    batch = small_batch()
    with pytest.raises(CorruptBatch):
        check_batch(batch[:size], 0, size)


@pytest.mark.parametrize(
    ("code", "at", "value", "expected_message"),
    [
        (">q", 0, -1, "negative"),
        (">i", 8, 48, "declares 60 bytes"),
        (">i", 8, -1, "declares 11 bytes"),
        (">i", 8, -(2**31), "declares"),
        (">i", 8, 2**31 - 1, "declares"),
        (">i", 8, 1000, "are available"),
        (">b", 16, 1, "unknown format 1"),
        (">b", 16, -1, "unknown format -1"),
        (">i", 23, -1, "negative"),
        (">i", 57, -1, "negative"),
    ],
)
def test_impossible_fields_are_refused_before_the_checksum(
    code: str, at: int, value: int, expected_message: str
) -> None:
    batch = changed(small_batch(), code, at, value, seal=False)
    with pytest.raises(CorruptBatch, match=expected_message):
        check_batch(batch, 0, len(batch))


def test_the_limit_is_the_callers() -> None:
    batch = small_batch()
    check_batch(batch, 0, len(batch), limit=len(batch))
    with pytest.raises(CorruptBatch, match=f"valid range is 61 to {len(batch) - 1}"):
        check_batch(batch, 0, len(batch), limit=len(batch) - 1)


@pytest.mark.slow
@given(st.data())
@settings(deadline=None, max_examples=200)
def test_every_bit_flip_behind_the_stamped_fields_is_found(data: st.DataObject) -> None:
    batch = small_batch()
    bit = data.draw(st.integers(16 * 8, len(batch) * 8 - 1))
    batch[bit // 8] ^= 1 << bit % 8
    if bit // 8 == 16 and batch[16] == 2:
        return  # magic stands outside the checksum; 2 is the reserved Kafka body
    with pytest.raises(CorruptBatch):
        check_batch(batch, 0, len(batch))


def test_a_flip_of_three_to_two_in_magic_does_not_pass_as_records() -> None:
    from flyq.records.reader import decode_records

    batch = changed(small_batch(), ">b", 16, 2, seal=False)
    with pytest.raises(CorruptBatch, match="cannot be decoded: record 0"):
        decode_records(batch, check_batch(batch, 0, len(batch)))


@pytest.mark.slow
@given(st.binary(max_size=300), st.integers(-5, 310))
@settings(deadline=None, max_examples=300)
def test_any_bytes_raise_only_the_typed_error(data: bytes, available: int) -> None:
    with pytest.raises(CorruptBatch):
        check_batch(data, 0, min(available, len(data)))


@given(
    st.builds(
        BatchHeader,
        *[st.integers(-(2 ** (bits - 1)), 2 ** (bits - 1) - 1) for bits in (64, 32, 32, 8)],
        st.integers(0, 2**32 - 1),
        *[st.integers(-(2 ** (bits - 1)), 2 ** (bits - 1) - 1) for bits in (16, 32, 64, 64, 64, 16, 32, 32)],
    )
)
@settings(deadline=None)
def test_any_header_survives_packing(header: BatchHeader) -> None:
    assert parse_header(HEADER.pack(*header)) == header


def test_iteration_stops_before_an_incomplete_batch() -> None:
    data = small_batch(base_offset=0) + small_batch(base_offset=3) + small_batch(base_offset=6)
    found = list(iter_headers(data, 0, len(data) - 1))
    assert [header.base_offset for _, header in found] == [0, 3]
    assert [at for at, _ in found] == [0, len(small_batch())]
    assert list(iter_headers(data[: HEADER_SIZE - 1])) == []


def test_iteration_refuses_impossible_lengths() -> None:
    data = small_batch() + changed(small_batch(), ">i", 8, 0, seal=False)
    headers = iter_headers(data)
    next(headers)
    with pytest.raises(CorruptBatch):
        next(headers)


def test_holes_say_so() -> None:
    header = parse_header(hole_batch(10, 19, 4))
    assert header.is_hole
    assert (header.base_offset, header.last_offset, header.record_count) == (10, 19, 0)
    assert not parse_header(small_batch()).is_hole


@given(st.integers(0, 2**62), st.integers(0, 32_767), st.integers(0, 2**31 - 1))
@settings(deadline=None, max_examples=50)
def test_a_producer_stamps_its_numbers(producer_id: int, epoch: int, sequence: int) -> None:
    """P1: as if the batch had been built with them."""
    batch = small_batch()
    stamp_producer(batch, producer_id, epoch, sequence)
    producer = (producer_id, epoch, sequence)
    assert batch == encode_batch([1000] * 3, None, [b"v0", b"v1", b"v2"], producer=producer)
    check_batch(batch, 0, len(batch))


def test_a_damaged_batch_is_accepted_only_if_struct_and_fastcrc_find_it_valid() -> None:
    for data in mutations(bytes(small_batch())):
        compare_batch_check(data)
        data[17:21] = crc32c(data[21:]).to_bytes(4, "big")
        compare_batch_check(data)
