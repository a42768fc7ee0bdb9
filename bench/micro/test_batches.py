"""Record batches: encoding in the producer, validation in the broker and decoding in the consumer."""

from __future__ import annotations

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from bench.micro.material import NOW, PLAIN, SMALL, Shape, batch_of, texts
from flyq.records.builder import encode_batch
from flyq.records.compression import codec_number
from flyq.records.header import check_batch
from flyq.records.reader import decode_records
from flyq.records.validation import check_produced

shapes = pytest.mark.parametrize("shape", [SMALL, PLAIN], ids=str)
codecs = pytest.mark.parametrize("codec", ["none", "lz4"])


@shapes
@codecs
def test_encode(benchmark: BenchmarkFixture, shape: Shape, codec: str) -> None:
    values = texts(shape)
    benchmark.extra_info["round"] = shape.words
    batch = benchmark(encode_batch, [NOW] * shape.records, None, values, codec=codec_number(codec))
    assert (len(batch) < shape.value * shape.records) == (codec != "none")
    records = decode_records(batch, check_batch(batch, 0, len(batch)))
    assert [record.value for record in records] == values


@shapes
@codecs
def test_decode(benchmark: BenchmarkFixture, shape: Shape, codec: str) -> None:
    values = texts(shape)
    batch = encode_batch([NOW] * shape.records, None, values, codec=codec_number(codec))
    benchmark.extra_info["round"] = shape.words
    records = benchmark(lambda: decode_records(batch, check_batch(batch, 0, len(batch))))
    assert [record.value for record in records] == values


@shapes
def test_check_produced(benchmark: BenchmarkFixture, shape: Shape) -> None:
    """The broker's look at a batch that is to be appended."""
    batch = memoryview(batch_of(shape))
    benchmark.extra_info["round"] = f"1 batch of {len(batch)} B"
    [(at, header)] = benchmark(check_produced, batch)
    assert (at, header.size, header.record_count) == (0, len(batch), shape.records)
