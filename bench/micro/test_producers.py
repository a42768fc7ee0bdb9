"""Sequence checks and duplicate detection for the batches of idempotent producers (P3)."""

from __future__ import annotations

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from bench.micro.material import PLAIN, batch_of
from flyq.records.header import BatchHeader, parse_header
from flyq.storage.producers.sequence_check import check_sequences
from flyq.storage.producers.state import WINDOW, ProducerTable

PRODUCERS = 1000


def header(producer: int, number: int) -> BatchHeader:
    """Of a producer's batch with this number."""
    return parse_header(batch_of(PLAIN))._replace(
        producer_id=producer, producer_epoch=0, base_sequence=number * PLAIN.records
    )


@pytest.fixture(scope="module")
def table() -> ProducerTable:
    """All producers have sent as many batches as are remembered."""
    made = ProducerTable()
    for number in range(WINDOW):
        for producer in range(PRODUCERS):
            made.appended(producer, 0, number * PLAIN.records, PLAIN.records - 1, number * PRODUCERS + producer, 0)
    return made


def test_the_next_batch(benchmark: BenchmarkFixture, table: ProducerTable) -> None:
    template = header(0, WINDOW)
    requests = [[(0, template._replace(producer_id=producer))] for producer in range(PRODUCERS)]
    benchmark.extra_info["round"] = f"{PRODUCERS} batches of as many producers"
    verdicts = benchmark(lambda: [check_sequences(table, request, 0) for request in requests])
    assert verdicts == [None] * PRODUCERS


def test_a_repeated_batch(benchmark: BenchmarkFixture, table: ProducerTable) -> None:
    template = header(0, 1)
    requests = [[(0, template._replace(producer_id=producer))] for producer in range(PRODUCERS)]
    benchmark.extra_info["round"] = f"{PRODUCERS} batches of as many producers"
    verdicts = benchmark(lambda: [check_sequences(table, request, 0) for request in requests])
    assert verdicts == [[PRODUCERS + producer] for producer in range(PRODUCERS)]
