"""The contract of every index strategy, built-in or from a plugin.

Lookups are correct whichever batches were indexed, and the same bytes always produce the same entries.
"""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from flyq.host.os_filesystem import OsFileSystem
from flyq.model.settings.topic_config import TopicConfig
from flyq.storage.log.log import Log
from flyq.storage.segment.index_strategy import INDEX_STRATEGIES, MAX_TAG, resolve_index_strategy
from flyq.storage.segment.segment import Segment
from tests.unit.storage.log_helpers import NOW, batch, check_dense, fill, new_log, put, reopen

MAX_OFFSET = 1 << 60
FS = OsFileSystem()
SUFFIXES = (".index", ".timeindex")
OTHER = {"per-batch": "sparse-bytes"}


@pytest.fixture(params=INDEX_STRATEGIES.names())
def name(request: pytest.FixtureRequest) -> str:
    return str(request.param)


def settings(name: str) -> TopicConfig:
    """A configuration with dense index entries and 200 KB segments."""
    return TopicConfig(
        segment_bytes=200_000,
        index_strategy=name,
        index_interval_bytes=8_000,
        index_interval_records=20,
        index_interval_ms=100,
    )


@pytest.fixture
def log(name: str, tmp_path: Path) -> Log:
    """600 batches of one record and of up to 5 KB, in several segments."""
    created = new_log(tmp_path, settings(name))
    sizes = random.Random(7)
    for _ in range(600):
        fill(created, 1, sizes.choice((40, 900, 5_000)), NOW + 10 * created.log_end_offset)
    assert len(created.segments) > 3
    return created


def entries(log: Log) -> list[tuple[bytes, bytes]]:
    return [segment.index.raw() for segment in log._segments.all]


def rebuilt(segment: Segment, config: TopicConfig) -> tuple[bytes, bytes]:
    return segment.build_index(resolve_index_strategy(config, 0)).raw()


def test_the_tag_names_the_chosen_strategy(name: str) -> None:
    tag, _ = resolve_index_strategy(settings(name), 0)
    assert tag and tag.isascii() and len(tag) <= MAX_TAG
    others = {resolve_index_strategy(settings(other), 0)[0] for other in INDEX_STRATEGIES.names() if other != name}
    assert tag not in others


def test_every_offset_is_found(log: Log) -> None:
    check_dense(log)
    for offset in range(0, log.log_end_offset, 7):
        found = log.read(offset, 1, MAX_OFFSET)
        assert found is not None and found.start_offset == offset


def test_every_time_is_found(log: Log) -> None:
    for offset in range(0, log.log_end_offset, 7):
        assert log.offset_for_timestamp(NOW + 10 * offset - 3, MAX_OFFSET) == (offset, NOW + 10 * offset)


def test_there_are_entries_and_not_more_than_batches(log: Log) -> None:
    described = log.describe()
    assert 0 < described.index_entries <= log.log_end_offset


def test_the_same_bytes_give_the_same_entries(log: Log) -> None:
    assert entries(log) == [rebuilt(segment, log.config) for segment in log._segments.all]


@pytest.mark.parametrize("clean", [True, False])
def test_after_a_restart(log: Log, clean: bool) -> None:
    before = entries(log)
    reopened = reopen(log, clean=clean)
    assert entries(reopened) == before
    fill(reopened, 50, start_time=NOW + 10 * reopened.log_end_offset)
    check_dense(reopened)
    assert entries(reopened) == [rebuilt(segment, reopened.config) for segment in reopened._segments.all]


@pytest.mark.slow
@pytest.mark.parametrize("offset", [1, 2, 250, 599])
def test_after_a_truncation(log: Log, offset: int) -> None:
    log.truncate_to(offset)
    log.begin_epoch(2)
    fill(log, 300, start_time=NOW + 10 * offset)
    check_dense(log)
    assert entries(log) == [rebuilt(segment, log.config) for segment in log._segments.all]
    check_dense(reopen(log))


@pytest.mark.slow
def test_another_strategy_and_back(log: Log, name: str) -> None:
    """Old segments are reindexed online in steps, and stay readable throughout."""
    before = entries(log)[:-1]
    log.apply_config(settings(OTHER.get(name, "per-batch")))
    assert log.stale_segments() == len(log.segments) - 1
    while log.reindex_step():
        check_dense(log)
    assert log.stale_segments() == 0
    log.apply_config(settings(name))
    log.reindex_step(100)
    assert entries(log)[:-1] == before


def test_non_monotonic_timestamps_and_large_batches(name: str, tmp_path: Path) -> None:
    """A strategy may skip batches, but lookups must still find every record."""
    log = new_log(tmp_path, settings(name))
    for i in range(60):
        put(log, batch(3, 3_000, NOW - 50 * i))
    for offset in range(0, 180, 11):
        found = log.read(offset, 1, MAX_OFFSET)
        assert found is not None and found.start_offset == offset - offset % 3
    assert log.offset_for_timestamp(NOW - 100, MAX_OFFSET) == (0, NOW)
    assert entries(log) == [rebuilt(segment, log.config) for segment in log._segments.all]
