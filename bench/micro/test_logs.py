"""A partition log on real files. Nothing is flushed, so disk speed does not affect the results."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from bench.micro.material import NOW, PLAIN, batch_of
from flyq.host.allocator import reuse_freed_memory
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.topic_config import TopicConfig
from flyq.records.header import BatchHeader, iter_headers
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.files.log_types import ReadResult, RecoveryPoint
from flyq.storage.log.log import Log
from tests.support.clock import ManualClock

IDENTITY = PartitionIdentity("cluster", 7, "orders", 0)
MIB = 1 << 20
REQUESTS = 64
"""Of one batch each: about a MiB."""
FILLED = 8
"""MiB in a log that is read."""


def new_log(directory: Path) -> Log:
    """Led in epoch 1, ready for appends."""
    log = Log.create(OsFileSystem(), f"{directory}/orders-0", IDENTITY, TopicConfig(), ManualClock(NOW))
    log.begin_epoch(1)
    log.prepare_append(0, NOW)
    return log


def requests() -> list[tuple[memoryview, list[tuple[int, BatchHeader]]]]:
    """What connections hand over: each has its own bytes, which an append writes to."""
    batches = [memoryview(batch_of(PLAIN)) for _ in range(REQUESTS)]
    return [(batch, list(iter_headers(batch))) for batch in batches]


def append(log: Log, wanted: list[tuple[memoryview, list[tuple[int, BatchHeader]]]]) -> int:
    """Returns the log's end."""
    for data, batches in wanted:
        assert log.ready_to_append(len(data), NOW)
        log.append(data, batches, 1, NOW)
    return log.log_end_offset


@pytest.fixture
def log(tmp_path: Path) -> Iterator[Log]:
    """Filled."""
    reuse_freed_memory()  # as a broker does
    made, wanted = new_log(tmp_path), requests()
    for _ in range(FILLED):
        append(made, wanted)
    yield made
    made.close(clean=False)


def read(log: Log, offset: int, max_bytes: int) -> ReadResult:
    """As a partition reads for a fetch."""
    end = log.log_end_offset
    found = log.read(offset, max_bytes, end, cached_only=True) or log.read(offset, max_bytes, end)
    assert found is not None
    return found


def test_append(benchmark: BenchmarkFixture, tmp_path: Path) -> None:
    log, wanted = new_log(tmp_path), requests()
    size = len(wanted[0][0])
    benchmark.extra_info["round"] = f"{REQUESTS} appends of {size} B"
    end = benchmark.pedantic(append, (log, wanted), rounds=64, warmup_rounds=1)
    records = REQUESTS * PLAIN.records
    assert end and end % records == 0
    assert log.size_bytes == end // PLAIN.records * size == Path(log.directory, f"{0:020d}.log").stat().st_size
    assert read(log, end - 1, 1).data == wanted[-1][0]
    log.close(clean=False)


def test_fetch_at_the_head(benchmark: BenchmarkFixture, log: Log) -> None:
    """A consumer that keeps up: the newest batch."""
    start = log.log_end_offset - PLAIN.records
    read(log, start - PLAIN.records, 1)  # where it has read before
    found = benchmark(read, log, start, MIB)
    benchmark.extra_info["round"] = f"1 batch of {len(found.data)} B"
    assert (found.start_offset, found.next_offset) == (start, log.log_end_offset)


def test_fetch_in_the_middle(benchmark: BenchmarkFixture, log: Log) -> None:
    """A consumer that begins somewhere: the index is searched, and a batch may begin before the offset."""
    offset = log.log_end_offset // 2 + 5
    found = benchmark(read, log, offset, MIB)
    benchmark.extra_info["round"] = f"{len(found.data)} B"
    assert found.start_offset <= offset < found.start_offset + PLAIN.records
    assert MIB - 2 * len(batch_of(PLAIN)) < len(found.data) <= MIB


def test_recovery_scan(benchmark: BenchmarkFixture, tmp_path: Path) -> None:
    """Opening a log after a crash that left no recovery point."""
    log, wanted = new_log(tmp_path), requests()
    for _ in range(FILLED):
        end = append(log, wanted)
    size = log.size_bytes
    log.close(clean=False)

    def recover() -> Log:
        found = Log.open(
            OsFileSystem(), log.directory, IDENTITY, TopicConfig(), ManualClock(NOW), recovery=RecoveryPoint()
        )
        found.close(clean=False)
        return found

    benchmark.extra_info["round"] = f"{size} B in {REQUESTS * FILLED} batches"
    found = benchmark(recover)
    assert (found.log_end_offset, found.report.scanned_bytes, found.report.cut_bytes) == (end, size, 0)
