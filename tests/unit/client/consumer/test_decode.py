"""Decoding of batches into records, and early rejection of corrupt or oversized batches."""

from __future__ import annotations

import struct
import tracemalloc

import pytest

from flyq.client.consumer.decode import check, needs_thread, to_records
from flyq.model.errors import CorruptBatch
from flyq.records.builder import encode_batch, hole_batch
from flyq.records.formats.compression import codec_number
from flyq.records.header import CRC_FROM, HEADER_SIZE, computed_crc, parse_header


def test_all_fields() -> None:
    data = encode_batch(
        [100, 105], [b"k", None], [b"v", None], [[("h", b"1"), ("h", None)], None], base_offset=7, leader_epoch=4
    )
    one, two = to_records("t", 3, data, parse_header(data), 7)
    assert (one.topic, one.partition, one.offset, one.timestamp, one.key, one.value) == ("t", 3, 7, 100, b"k", b"v")
    assert list(one.headers) == [("h", b"1"), ("h", None)] and one.leader_epoch == 4
    assert (two.offset, two.timestamp, two.key, two.value, list(two.headers)) == (8, 105, None, None, [])


def test_records_before_the_position_are_left_out() -> None:
    data = encode_batch([1] * 5, None, [b"%d" % i for i in range(5)], base_offset=10)
    assert [r.offset for r in to_records("t", 0, data, parse_header(data), 13)] == [13, 14]
    assert to_records("t", 0, data, parse_header(data), 15) == []


def test_a_compacted_batch_and_a_hole() -> None:
    data = encode_batch([1, 1], None, [b"a", b"b"], base_offset=10, offset_deltas=[1, 6], last_offset_delta=8)
    assert [r.offset for r in to_records("t", 0, data, parse_header(data), 10)] == [11, 16]
    hole = hole_batch(0, 9, 1)
    check(hole, parse_header(hole), check_crc=True, max_decompressed=1)
    assert to_records("t", 0, hole, parse_header(hole), 0) == []


@pytest.mark.parametrize("codec", ["gzip", "zstd", "lz4", "snappy"])
def test_codecs(codec: str) -> None:
    data = encode_batch([1] * 100, None, [b"v" * 100] * 100, codec=codec_number(codec))
    header = parse_header(data)
    check(data, header, check_crc=True, max_decompressed=20_000)
    assert not needs_thread(data, header)
    assert [r.value for r in to_records("t", 0, data, header, 0)] == [b"v" * 100] * 100
    with pytest.raises(CorruptBatch, match="max_decompressed_bytes=1000") as caught:
        check(data, header, check_crc=True, max_decompressed=1000)
    assert caught.value.details == {"offset": 0, "last_offset": 99}


def test_a_flipped_bit_is_found_unless_checks_are_off() -> None:
    data = encode_batch([1, 1], None, [b"abc", b"def"], base_offset=5)
    data[-2] ^= 1
    with pytest.raises(CorruptBatch, match="5 to 6") as caught:
        check(data, parse_header(data), check_crc=True, max_decompressed=1)
    assert caught.value.details == {"offset": 5, "last_offset": 6}
    check(data, parse_header(data), check_crc=False, max_decompressed=1)


@pytest.mark.parametrize("claimed", [200 << 20, 0xFFFFFFFF])
def test_a_bomb_is_refused_before_it_is_inflated(claimed: int) -> None:
    data = encode_batch([1] * 4, None, [bytes(1 << 20)] * 4, codec=codec_number("zstd"))
    struct.pack_into(">I", data, HEADER_SIZE, claimed)
    struct.pack_into(">I", data, CRC_FROM - 4, computed_crc(data, 0, len(data)))
    header = parse_header(data)
    tracemalloc.start()
    try:
        with pytest.raises(CorruptBatch, match="0 to 3"):
            check(data, header, check_crc=True, max_decompressed=32 << 20)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


def test_a_body_that_inflates_beyond_its_claim_is_refused() -> None:
    data = encode_batch([1] * 4, None, [bytes(1 << 20)] * 4, codec=codec_number("zstd"))
    struct.pack_into(">I", data, HEADER_SIZE, 1000)
    struct.pack_into(">I", data, CRC_FROM - 4, computed_crc(data, 0, len(data)))
    header = parse_header(data)
    check(data, header, check_crc=True, max_decompressed=32 << 20)
    with pytest.raises(CorruptBatch, match="0 to 3"):
        to_records("t", 0, data, header, 0)


def test_a_heavy_batch_is_recognised() -> None:
    data = encode_batch([1] * 4, None, [bytes(1 << 20)] * 4, codec=codec_number("zstd"))
    assert needs_thread(data, parse_header(data))
    plain = encode_batch([1] * 4, None, [bytes(1 << 20)] * 4)
    assert not needs_thread(plain, parse_header(plain))
