"""A partition log on real files. Nothing is flushed, so disk speed does not affect the results."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from pytest_benchmark.fixture import BenchmarkFixture

from bench.micro.records import NOW, TYPICAL, make_batch
from flyq.host.allocator import reuse_freed_memory
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.header import BatchHeader, iter_headers
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.files.log_types import ReadResult, RecoveryPoint
from flyq.storage.log.log import Log
from tests.support.clock import ManualClock

IDENTITY = PartitionIdentity("cluster", 7, "orders", 0)
MIB = 1 << 20
REQUESTS = 64
"""Each has one batch, which makes about 1 MiB in total."""
LOG_MIB = 8


def new_log(directory: Path) -> Log:
    """Return an empty log in leader epoch 1, ready for appends."""
    log = Log.create(OsFileSystem(), f"{directory}/orders-0", IDENTITY, TopicConfig(), ManualClock(NOW))
    log.begin_epoch(1)
    log.prepare_append(0, NOW)
    return log


def make_requests() -> list[tuple[memoryview, list[tuple[int, BatchHeader]]]]:
    """Return parsed produce payloads. Each has its own buffer, because an append writes offsets into it."""
    batches = [memoryview(make_batch(TYPICAL)) for _ in range(REQUESTS)]
    return [(batch, list(iter_headers(batch))) for batch in batches]


def append(log: Log, requests: list[tuple[memoryview, list[tuple[int, BatchHeader]]]]) -> int:
    """Append all requests and return the log end offset."""
    for data, batches in requests:
        assert log.ready_to_append(len(data), NOW)
        log.append(data, batches, 1, NOW)
    return log.log_end_offset


@pytest.fixture
def log(tmp_path: Path) -> Iterator[Log]:
    """A log of about `LOG_MIB` MiB."""
    reuse_freed_memory()  # as a broker does
    log, requests = new_log(tmp_path), make_requests()
    for _ in range(LOG_MIB):
        append(log, requests)
    yield log
    log.close(clean=False)


def read(log: Log, offset: int, max_bytes: int) -> ReadResult:
    """Read as a fetch does: from the page cache first, and otherwise with a blocking read."""
    end = log.log_end_offset
    result = log.read(offset, max_bytes, end, cached_only=True) or log.read(offset, max_bytes, end)
    assert result is not None
    return result


def test_append(benchmark: BenchmarkFixture, tmp_path: Path) -> None:
    log, requests = new_log(tmp_path), make_requests()
    size = len(requests[0][0])
    benchmark.extra_info["round"] = f"{REQUESTS} appends of {size} B"
    end = benchmark.pedantic(append, (log, requests), rounds=64, warmup_rounds=1)
    records = REQUESTS * TYPICAL.records
    assert end and end % records == 0
    assert log.size_bytes == end // TYPICAL.records * size == Path(log.directory, f"{0:020d}.log").stat().st_size
    assert read(log, end - 1, 1).data == requests[-1][0]
    log.close(clean=False)


def test_fetch_at_the_head(benchmark: BenchmarkFixture, log: Log) -> None:
    """A caught-up consumer reads the newest batch."""
    start = log.log_end_offset - TYPICAL.records
    read(log, start - TYPICAL.records, 1)  # the consumer's previous fetch
    result = benchmark(read, log, start, MIB)
    benchmark.extra_info["round"] = f"1 batch of {len(result.data)} B"
    assert (result.start_offset, result.next_offset) == (start, log.log_end_offset)


def test_fetch_in_the_middle(benchmark: BenchmarkFixture, log: Log) -> None:
    """A consumer starts inside a batch in the middle of the log, which needs an index lookup."""
    offset = log.log_end_offset // 2 + 5
    result = benchmark(read, log, offset, MIB)
    benchmark.extra_info["round"] = f"{len(result.data)} B"
    assert result.start_offset <= offset < result.start_offset + TYPICAL.records
    assert MIB - 2 * len(make_batch(TYPICAL)) < len(result.data) <= MIB


def test_recovery_scan(benchmark: BenchmarkFixture, tmp_path: Path) -> None:
    """Opening a log after a crash that left no recovery point."""
    log, requests = new_log(tmp_path), make_requests()
    for _ in range(LOG_MIB):
        end = append(log, requests)
    size = log.size_bytes
    log.close(clean=False)

    def recover() -> Log:
        result = Log.open(
            OsFileSystem(), log.directory, IDENTITY, TopicConfig(), ManualClock(NOW), recovery=RecoveryPoint()
        )
        result.close(clean=False)
        return result

    benchmark.extra_info["round"] = f"{size} B in {REQUESTS * LOG_MIB} batches"
    result = benchmark(recover)
    assert (result.log_end_offset, result.report.scanned_bytes, result.report.truncated_bytes) == (end, size, 0)
