"""Segment index lookups: in memory for an active segment, in memory-mapped files for a sealed one."""

from __future__ import annotations

from pathlib import Path

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from bench.micro.records import NOW
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.settings.topic_config import TopicConfig
from flyq.storage.files.file_cache import FileCache
from flyq.storage.segment.active_index import ActiveIndex
from flyq.storage.segment.index_strategy import resolve_index_strategy
from flyq.storage.segment.sealed_index import SealedIndex
from flyq.storage.segment.segment import Segment

BATCHES, BATCH_BYTES, RECORDS = 8_192, 16_384, 16
"""A segment of 128 MiB, with one record per millisecond."""
OFFSETS = range(0, BATCHES * RECORDS, BATCHES * RECORDS // 1000)


@pytest.fixture(params=["active", "sealed"])
def index(request: pytest.FixtureRequest, tmp_path: Path) -> ActiveIndex | SealedIndex:
    """The index of a segment that starts at offset 0, with the default topic settings."""
    choice = resolve_index_strategy(TopicConfig(), 0)
    segment = Segment.new_active(OsFileSystem(), FileCache(), str(tmp_path), 0, choice)
    for number in range(BATCHES):
        first = number * RECORDS
        segment.index_batch(number * BATCH_BYTES, first, NOW + first + RECORDS - 1)
    segment.grow(BATCHES * BATCH_BYTES, BATCHES * RECORDS)
    return segment.index if request.param == "active" else segment.seal_index()


def test_offset(benchmark: BenchmarkFixture, index: ActiveIndex | SealedIndex) -> None:
    benchmark.extra_info["round"] = f"{len(OFFSETS)} look-ups in {index.entries} entries"
    locations = benchmark(lambda: [index.locate(offset) for offset in OFFSETS])
    for offset, location in zip(OFFSETS, locations, strict=True):
        assert location.relative <= offset and location.position == location.relative // RECORDS * BATCH_BYTES
        assert location.next_position is None or offset < location.next_position // BATCH_BYTES * RECORDS


def test_time(benchmark: BenchmarkFixture, index: ActiveIndex | SealedIndex) -> None:
    benchmark.extra_info["round"] = f"{len(OFFSETS)} look-ups in {index.entries} entries"
    start_offsets = benchmark(lambda: [index.locate_time(NOW + offset) for offset in OFFSETS])
    records_per_entry = BATCHES * RECORDS // index.entries
    assert all(
        offset - 2 * records_per_entry <= start <= offset for offset, start in zip(OFFSETS, start_offsets, strict=True)
    )
    assert start_offsets[-1] > 0
