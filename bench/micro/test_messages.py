"""Encoding and decoding the CBOR metadata of frames."""

from __future__ import annotations

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from flyq.model.messages.core import (
    FetchPartition,
    FetchRequest,
    FetchResponse,
    FetchResult,
    Message,
    ProducePartition,
    ProduceRequest,
    ProduceResponse,
    ProduceResult,
)
from flyq.protocol.codec import decode_message, encode_message

MESSAGES = (
    ProduceRequest([ProducePartition(7, 0, 16_384, 1)], -1, 30_000),
    ProduceResponse([ProduceResult(topic_id=7, partition=0, base_offset=1_000_000, next_offset=1_000_016)]),
    FetchRequest([FetchPartition(7, partition, 1_000_000, 1 << 20, 1, 1) for partition in range(6)]),
    FetchResponse(
        [
            FetchResult(topic_id=7, partition=partition, size=1 << 20, high_watermark=2_000_000, log_start_offset=0)
            for partition in range(6)
        ]
    ),
)
messages = pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)


@messages
def test_encode(benchmark: BenchmarkFixture, message: Message) -> None:
    data = benchmark(encode_message, message)
    benchmark.extra_info["round"] = f"1 message of {len(data)} B"
    assert decode_message(type(message), data) == message


@messages
def test_decode(benchmark: BenchmarkFixture, message: Message) -> None:
    data = memoryview(encode_message(message))
    benchmark.extra_info["round"] = f"1 message of {len(data)} B"
    assert benchmark(decode_message, type(message), data) == message
