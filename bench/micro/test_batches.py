"""Record batches: encoding in the producer, validation in the broker and decoding in the consumer."""

from __future__ import annotations

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from bench.micro.records import NOW, SMALL_RECORDS, TYPICAL, Shape, make_batch, text_values
from flyq.records.builder import encode_batch
from flyq.records.checks.validation import check_produced
from flyq.records.formats.compression import codec_number
from flyq.records.header import check_batch
from flyq.records.reader import decode_records

shapes = pytest.mark.parametrize("shape", [SMALL_RECORDS, TYPICAL], ids=str)
codecs = pytest.mark.parametrize("codec", ["none", "lz4"])


@shapes
@codecs
def test_encode(benchmark: BenchmarkFixture, shape: Shape, codec: str) -> None:
    values = text_values(shape)
    benchmark.extra_info["round"] = shape.description
    batch = benchmark(encode_batch, [NOW] * shape.records, None, values, codec=codec_number(codec))
    assert (len(batch) < shape.value_bytes * shape.records) == (codec != "none")
    records = decode_records(batch, check_batch(batch, 0, len(batch)))
    assert [record.value for record in records] == values


@shapes
@codecs
def test_decode(benchmark: BenchmarkFixture, shape: Shape, codec: str) -> None:
    values = text_values(shape)
    batch = encode_batch([NOW] * shape.records, None, values, codec=codec_number(codec))
    benchmark.extra_info["round"] = shape.description
    records = benchmark(lambda: decode_records(batch, check_batch(batch, 0, len(batch))))
    assert [record.value for record in records] == values


@shapes
def test_check_produced(benchmark: BenchmarkFixture, shape: Shape) -> None:
    """The broker's check of a batch before it is appended."""
    batch = memoryview(make_batch(shape))
    benchmark.extra_info["round"] = f"1 batch of {len(batch)} B"
    [(position, header)] = benchmark(check_produced, batch)
    assert (position, header.size, header.record_count) == (0, len(batch), shape.records)
