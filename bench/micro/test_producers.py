"""Sequence checks and duplicate detection for the batches of idempotent producers (P3)."""

from __future__ import annotations

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from bench.micro.records import TYPICAL, make_batch
from flyq.records.header import BatchHeader, parse_header
from flyq.storage.producers.sequence_check import check_sequences
from flyq.storage.producers.state import ProducerTable
from flyq.storage.producers.window import WINDOW

PRODUCERS = 1000


def header(producer: int, number: int) -> BatchHeader:
    """Return the header of a producer's batch number `number`, counting from 0."""
    return parse_header(make_batch(TYPICAL))._replace(
        producer_id=producer, producer_epoch=0, base_sequence=number * TYPICAL.records
    )


@pytest.fixture(scope="module")
def table() -> ProducerTable:
    """A table in which every producer's window of recent batches is full."""
    table = ProducerTable()
    for number in range(WINDOW):
        for producer in range(PRODUCERS):
            table.appended(producer, 0, number * TYPICAL.records, TYPICAL.records - 1, number * PRODUCERS + producer, 0)
    return table


def test_the_next_batch(benchmark: BenchmarkFixture, table: ProducerTable) -> None:
    template = header(0, WINDOW)
    requests = [[(0, template._replace(producer_id=producer))] for producer in range(PRODUCERS)]
    benchmark.extra_info["round"] = f"{PRODUCERS} batches, one per producer"
    results = benchmark(lambda: [check_sequences(table, request, 0) for request in requests])
    assert results == [None] * PRODUCERS


def test_a_repeated_batch(benchmark: BenchmarkFixture, table: ProducerTable) -> None:
    template = header(0, 1)
    requests = [[(0, template._replace(producer_id=producer))] for producer in range(PRODUCERS)]
    benchmark.extra_info["round"] = f"{PRODUCERS} batches, one per producer"
    results = benchmark(lambda: [check_sequences(table, request, 0) for request in requests])
    assert results == [[PRODUCERS + producer] for producer in range(PRODUCERS)]
