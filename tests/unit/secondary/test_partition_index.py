"""The index of a partition's fields, built over a real log."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from flyq.host.clock import SystemClock
from flyq.host.os_filesystem import OsFileSystem
from flyq.model.index_fields import index_fields
from flyq.model.limits import MIB
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import encode_batch
from flyq.records.decoding import slices
from flyq.records.header import iter_headers, parse_header
from flyq.secondary import fields, partition_index
from flyq.secondary.memory_part import MemoryPart
from flyq.secondary.partition_index import PartitionIndex
from flyq.secondary.search import Query, SearchResult, search
from flyq.storage.files.file_cache import FileCache
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.log.log import Log

KEY = index_fields("key")


@pytest.fixture
def log(tmp_path: Path) -> Iterator[Log]:
    identity = PartitionIdentity("c", 1, "t", 0)
    log = Log.create(OsFileSystem(), f"{tmp_path}/t-0", identity, TopicConfig(segment_bytes=8 * MIB), SystemClock())
    log.begin_epoch(1)
    yield log
    log.close(clean=False)


def append(log: Log, keys: list[bytes | None]) -> None:
    batch = encode_batch([1] * len(keys), keys, [b""] * len(keys))
    if not log.ready_to_append(len(batch), 1):
        log.prepare_append(len(batch), 1)
    log.append(batch, [(0, parse_header(batch))], 1, 1)
    log.high_watermark = log.log_end_offset


def no_pace(_: int) -> None:
    """Full speed."""


def index_of(log: Log) -> PartitionIndex:
    index = PartitionIndex(OsFileSystem(), log, FileCache(), SystemClock())
    assert index.configure(KEY) == []
    return index


def find(index: PartitionIndex, value: bytes, *, prefix: bool = False, limit: int = 100) -> SearchResult:
    return search(index, Query(KEY[0], value, prefix=prefix, limit=limit), no_pace, lambda: False)


@pytest.mark.slow
def test_a_million_distinct_values_are_indexed_in_bounded_memory(log: Log) -> None:
    budget, most = 4 * MIB, 0
    for start in range(0, 1_000_000, 10_000):
        append(log, [b"%016x" % (n * 0x9E3779B97F4A7C15 % 2**64) for n in range(start, start + 10_000)])
    index = index_of(log)
    while index.step(no_pace):
        most = max(most, index.memory)
        while index.memory > budget:
            index.spill(no_pace)
    while index.merge(no_pace):
        pass
    [key] = index.describe(KEY)
    assert (key.entries, key.gaps) == (1_000_000, ())
    assert most < budget + 10_000 * 250, "a batch more than the budget at most"
    assert 0 < key.size < 30 * 1_000_000
    for n in (0, 123_456, 999_999):
        found = find(index, b"%016x" % (n * 0x9E3779B97F4A7C15 % 2**64))
        assert found.offsets == [n]
        assert found.scanned <= len(found.batches[0]), "one batch is read"


def test_a_look_up_for_everything_is_bounded(log: Log) -> None:
    """It gives pages, and reads no more than they need."""
    for start in range(0, 50_000, 1_000):
        append(log, [b"%d" % n for n in range(start, start + 1_000)])
    index = index_of(log)
    while index.step(no_pace):
        pass
    found = find(index, b"", prefix=True, limit=1_000)
    assert found.offsets == list(range(1_000))
    assert found.next == 1_000
    assert found.scanned == sum(map(len, found.batches)) < 50_000


def test_lookups_scan_the_log_while_the_index_is_rebuilt(log: Log) -> None:
    append(log, [b"a", b"b", None])
    index = index_of(log)
    assert index.step(no_pace)
    assert not index.describe(KEY)[0].gaps
    assert index.rebuild(["key"]) == 1
    [key] = index.describe(KEY)
    assert [(gap.base_offset, gap.next_offset, gap.reason) for gap in key.gaps] == [(0, 3, "a rebuild was requested")]
    assert find(index, b"b").offsets == [1]
    assert index.step(no_pace)
    assert not index.describe(KEY)[0].gaps


@pytest.mark.parametrize("in_file", [False, True])
def test_a_batch_with_too_many_terms_is_found_without_indexing_them(log, monkeypatch, in_file) -> None:
    monkeypatch.setattr(slices, "SLICE_RECORDS", 10)
    monkeypatch.setattr(fields, "MAX_BATCH_TERM_BYTES", 5000)
    for count in (20, 1000, 5, 1000):
        append(log, [b"%d" % n for n in range(count)])
    index = index_of(log)
    while index.step(no_pace):
        pass
    assert index.memory < 10_000
    if in_file:
        index.spill(no_pace)
    assert find(index, b"3").offsets == [3, 23, 1023, 1028]
    assert find(index, b"999").offsets == [1019, 2024]
    assert search(index, Query(KEY[0], b"15", newest_first=True), no_pace, lambda: False).offsets == [1040, 35, 15]


@pytest.mark.parametrize("seed", range(20))
def test_runs_are_indexed_like_single_batches(log: Log, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    rng = Random(seed)
    for _ in range(100):
        keys = [None, b"a", b"%d" % rng.randrange(40), b"%300d" % rng.randrange(3)]
        append(log, rng.choices(keys, k=rng.choice([1] * 20 + [2, 3, 150])))
    data = memoryview(log.read(0, MIB, log.log_end_offset).data)
    limit, full = rng.randint(1, 2 * log.log_end_offset), rng.randrange(1, 20_000)
    expected, part, index = MemoryPart(0), MemoryPart(0), index_of(log)
    for position, header in iter_headers(data):
        if header.base_offset < limit and expected.size < full:
            [found] = fields.Extractor(KEY).extract_batch(data[position : position + header.size], header)
            expected.add([*found.terms] * 2, header.base_offset)  # avoids the shortcut for a single term
            expected.terms -= len(found.terms)
            expected.advance(min(header.next_offset, limit), 1, header.record_count, 0)
    monkeypatch.setattr(partition_index, "MAX_PART_BYTES", full)
    index._index_batches(data, limit, list(index._fields.values()), [part], no_pace)
    assert vars(part) == vars(expected)


def test_a_compressed_batch_is_indexed_alone_because_its_size_does_not_bound_its_terms() -> None:
    data = b"".join(
        encode_batch([1], [b"k"], [bytes(500)], codec=codec, base_offset=offset)
        for offset, codec in enumerate([0, 0, 1, 1, 0])
    )
    assert [len(run) for run in partition_index._runs(memoryview(data), 5)] == [2, 1, 1, 1]
