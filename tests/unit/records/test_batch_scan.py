"""Work on a run of batches has the same result as work on each batch."""

from __future__ import annotations

import random
from functools import reduce
from operator import or_

import pytest
from hypothesis import given
from hypothesis import strategies as st

from flyq.records import batch_scan
from flyq.records.batch_scan import BLOCK_CHECKSUMS, MAX_OFFSET, MISLABELED, run_within, scan_run
from flyq.records.builder import encode_batch, hole_batch
from flyq.records.header import CODEC_MASK, CONTROL, HEADER_SIZE, TRANSACTIONAL, parse_header
from flyq.records.markers import marker_batch
from flyq.records.rewriting.conversion import convert_run, is_mislabeled
from tests.fuzz.targets.compiled import compare_run_conversion, expected_run
from tests.support.kafka.batches import CODECS, changed, kafka_batch, sample

NATIVE = [encode_batch([7, 9], [b"k", None], [bytes(200), None], codec=codec) for codec in range(5)]
UNCOMPRESSED = [
    NATIVE[0],
    encode_batch([3], None, [b""], [(("é", None),)], offset_deltas=[2], last_offset_delta=4),
    kafka_batch(sample(1), attributes=TRANSACTIONAL, producer_id=5),
    kafka_batch(sample(8)),
    changed(kafka_batch(sample(1)), b"", record_count=0),
    hole_batch(0, 3, 0),
    marker_batch(5, 0, commit=True, index=1, now_ms=2000),
]
WRONG_MAGIC = [changed(batch, magic=2) for batch in NATIVE]
ALL = UNCOMPRESSED + NATIVE + WRONG_MAGIC + [kafka_batch(sample(3), codec) for codec in CODECS]
CHECKSUMMED = kafka_batch(sample(3), "lz4")
FLAGS = st.sampled_from([0, CODEC_MASK, CONTROL, TRANSACTIONAL])


def consecutive(batches):
    result, offset = [], 0
    for batch in batches:
        result.append(changed(batch, base_offset=offset, leader_epoch=0))
        offset = parse_header(result[-1]).next_offset
    return result


def logs(batches):
    return st.lists(st.sampled_from(batches), min_size=1, max_size=8).map(consecutive)


@pytest.mark.slow
@given(logs(ALL), FLAGS)
def test_a_run_summarizes_its_batches(batches, flags):
    data, headers = b"".join(batches), list(map(parse_header, batches))
    assert scan_run(data, 0, MAX_OFFSET, 0, True) == (
        len(data),
        headers[-1].next_offset,
        len(batches),
        sum(header.record_count for header in headers),
        reduce(or_, (1 << header.magic for header in headers))
        | MISLABELED * any(map(is_mislabeled, batches, headers))
        | BLOCK_CHECKSUMS * any(batch[HEADER_SIZE:] == CHECKSUMMED[HEADER_SIZE:] for batch in batches),
        reduce(or_, (header.attributes for header in headers)),
        max(header.max_timestamp for header in headers),
    )
    unflagged = next((number for number, header in enumerate(headers) if header.attributes & flags), len(headers))
    assert batch_scan.run_size(data, flags) == sum(map(len, batches[:unflagged]))
    assert batch_scan.count_batches(data, 4) == min(len(batches), 4)
    assert batch_scan.formats_in(data) == expected_run(data)[4]


@pytest.mark.slow
@given(logs(ALL), st.data())
def test_a_run_ends_at_the_first_batch_that_breaks_a_condition(batches, drawn):
    data = bytearray().join(batches)
    start = sum(map(len, batches[: drawn.draw(st.integers(0, len(batches) - 1))]))
    data[min(start + drawn.draw(st.integers(0, 70)), len(data) - 1)] ^= drawn.draw(st.sampled_from([0, 1, 128]))
    expected, limits = st.sampled_from([None, 0]), st.just(MAX_OFFSET) | st.integers(-1, 12)
    arguments = drawn.draw(st.tuples(expected, limits, expected, st.booleans(), limits, FLAGS))
    for view in (memoryview(data), memoryview(data)[:-1]):
        assert scan_run(view, *arguments) == expected_run(view, *arguments)


@pytest.mark.slow
@given(logs(UNCOMPRESSED), st.sampled_from(NATIVE[1:] + WRONG_MAGIC), st.integers(-1, 2000))
def test_a_converted_run_equals_its_converted_batches(batches, refused, max_bytes):
    data = b"".join(batches)
    assert compare_run_conversion(data + refused, 1 << 20) == len(data)
    assert compare_run_conversion(data, max_bytes) <= len(data)


def test_a_size_limit_admits_at_least_one_batch():
    data, size = b"".join(consecutive([NATIVE[0]] * 3)), len(NATIVE[0])
    assert [run_within(data, limit).batches for limit in (-1, 0, 2 * size - 1, 2 * size, 9 * size)] == [1, 1, 1, 2, 3]


def test_checksums_are_verified_at_every_size_and_alignment():
    for size in [*range(1, 20), *range(445, 460), *range(1980, 1995)]:
        batch = changed(NATIVE[0], random.Random(size).randbytes(size))
        data = memoryview(bytearray(size % 7) + batch)[size % 7 :]
        assert scan_run(data, check_crc=True).size == len(batch)
        data[-1] ^= 1
        assert scan_run(data, check_crc=True).size == 0


@pytest.mark.parametrize(
    ("field", "value"),
    [("base_offset", 3), ("leader_epoch", 1), ("magic", 4), ("last_offset_delta", -1), ("record_count", -1)],
)
def test_a_run_ends_at_a_wrong_header_field(field, value):
    first, second = consecutive([NATIVE[0]] * 2)
    assert scan_run(first + changed(second, **{field: value}), 0, epoch=0)[:3] == (len(first), 2, 1)


@pytest.mark.parametrize("magic", [2, 3])
def test_a_body_with_a_codec_is_never_converted_as_uncompressed(magic):
    assert convert_run(memoryview(changed(NATIVE[0], attributes=1)), magic, 1 << 20) is None
