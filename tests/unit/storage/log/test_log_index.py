"""A log's indexes: reporting of missing or corrupt ones, rebuilding on request, and checks against the log."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import CorruptLog, LogClosed
from flyq.storage.log.log import Log
from flyq.storage.segment.active_index import ActiveIndex
from flyq.storage.segment.index_format import OFFSETS, TIMES, Footer, encode_sealed
from flyq.storage.segment.segment import Segment
from flyq.storage.segment.verification import index_fault
from tests.unit.storage.log_helpers import NOW, check_dense, config, fill, new_log, reopen

FS = OsFileSystem()
ALL = 1 << 40


@pytest.fixture
def log(tmp_path: Path) -> Log:
    made = new_log(tmp_path)
    fill(made, 200)
    assert len(made.segments) > 4
    return made


def replaced(segment: Segment, offsets: bytes, times: bytes) -> None:
    """Write an index whose checksums are right and whose entries are these."""
    segment.index.forget()  # type: ignore[union-attr]
    footer = Footer(segment.base_offset, segment.next_offset, segment.size, segment.max_timestamp, 0, 0, "per-batch")
    segment.index.footer = footer  # type: ignore[union-attr]
    for kind, data in ((OFFSETS, offsets), (TIMES, times)):
        Path(segment.stem + kind.suffix).write_bytes(encode_sealed(kind, data, footer))


def test_good_indexes(log: Log) -> None:
    state = log.index_state()
    assert (state.tag, state.gaps, state.since_ms, state.built_ms) == ("sparse-bytes:256", (), -1, -1)
    assert log.verify_indexes(0, ALL) == ([], -1)


def test_in_pages(log: Log) -> None:
    at, pages = 0, 0
    while at >= 0:
        found, following = log.verify_indexes(at, 5_000)
        assert not found and (following > at or following == -1)
        at, pages = following, pages + 1
    assert pages == len(log.segments)
    assert log.verify_indexes(log.log_end_offset, ALL) == ([], -1)


def test_a_missing_and_a_damaged_file(log: Log) -> None:
    first, second = log._segments.all[:2]
    FS.unlink(first.stem + OFFSETS.suffix)
    damaged = Path(second.stem + TIMES.suffix)
    damaged.write_bytes(bytes([damaged.read_bytes()[0] ^ 1]) + damaged.read_bytes()[1:])
    for segment in (first, second):
        segment.index.forget()  # type: ignore[union-attr]
    found, _ = log.verify_indexes(0, ALL)
    assert [(gap.base_offset, gap.next_offset, gap.size) for gap in found] == [
        (segment.base_offset, segment.next_offset, segment.size) for segment in (first, second)
    ]
    assert "is missing" in found[0].reason and "is damaged" in found[1].reason
    assert [gap.reason for gap in log.index_state().gaps] == [gap.reason for gap in found], "they are to be built anew"
    check_dense(log)  # a read mends it
    log.offset_for_timestamp(second.max_timestamp, ALL)
    assert log.verify_indexes(0, ALL) == ([], -1)


def test_an_invalid_index_is_rebuilt(log: Log) -> None:
    segment = log._segments.all[1]
    right = segment.index.raw()
    replaced(segment, OFFSETS.entry.pack(1, 5), b"")
    [fault], _ = log.verify_indexes(0, ALL)
    assert log.stale_segments() == 1 and fault.base_offset == segment.base_offset
    assert not log.reindex_step()
    assert log.verify_indexes(0, ALL) == ([], -1) and log.index_state().gaps == ()
    assert segment.index.raw() == right


@pytest.mark.parametrize(
    ("entry", "expected_message"),
    [((1, 5), "offset 1, byte 5, where no batch begins"), ((10**6, 10**7), "offset 1000000, byte 10000000")],
)
def test_entries_that_name_no_batch(log: Log, entry: tuple[int, int], expected_message: str) -> None:
    segment = log._segments.all[0]
    replaced(segment, OFFSETS.entry.pack(*entry), b"")
    assert expected_message in index_fault(segment)


def test_overstated_index_timestamps(log: Log) -> None:
    segment = log._segments.all[0]
    _, positions = segment.build_index(log._indexes.strategy).raw()
    relative = TIMES.entry.unpack_from(positions, len(positions) - TIMES.entry.size)[1]
    replaced(segment, b"", TIMES.entry.pack(NOW, relative))
    assert "newer than its time index entry" in index_fault(segment)
    replaced(segment, b"", TIMES.entry.pack(NOW + 10**6, relative))
    assert index_fault(segment) == ""
    replaced(segment, b"", TIMES.entry.pack(NOW, 10**6))
    assert "the time index points to" in index_fault(segment)


def test_another_strategy_leaves_gaps_until_it_is_built(log: Log) -> None:
    log.apply_config(config(index_strategy="per-batch"))
    state = log.index_state()
    assert [(gap.base_offset, gap.next_offset) for gap in state.gaps] == [
        (segment.base_offset, segment.next_offset) for segment in log._segments.all
    ]
    assert {gap.reason for gap in state.gaps} == {"built with sparse-bytes:256, but the topic uses per-batch"}
    assert state.since_ms == NOW and state.built_ms == -1
    assert log.verify_indexes(0, ALL) == ([], -1), "an old index says the truth"
    log.apply_index_strategy_to_active_segment()
    log.reindex_step(100)
    assert log.index_state().gaps == () and log.index_state().built_ms == NOW


def reported(log: Log) -> tuple[int, int, int]:
    """The stale segments according to each way in which a log reports them."""
    described = log.describe()
    flags = sum(segment.stale for segment in described.segments)
    return len(log.index_state().gaps), described.stale_segments, flags


def test_another_strategy_holds_for_the_newest_segment_too(tmp_path: Path) -> None:
    log = new_log(tmp_path, config(segment_bytes=1 << 20))
    log.apply_config(config(segment_bytes=1 << 20, index_strategy="sparse-time"))
    log.apply_index_strategy_to_active_segment()
    fill(log, 20)
    assert [segment.index_tag for segment in log.describe().segments] == ["sparse-time:1000"], "it was empty"
    log.apply_config(config(segment_bytes=1 << 20, index_strategy="per-batch"))
    assert reported(log) == (1, 1, 1)
    log.apply_index_strategy_to_active_segment()
    fill(log, 20)
    log.reindex_step()
    assert reported(log) == (0, 0, 0)
    assert [(segment.index_tag, segment.index_entries) for segment in log.describe().segments] == [
        ("per-batch", 20)
    ] * 2
    check_dense(reopen(log))


@pytest.mark.interpreted
def test_without_room_for_a_new_segment_the_newest_one_is_stale(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    def full() -> None:
        raise OSError(errno.ENOSPC, "full")

    with monkeypatch.context() as patch:
        patch.setattr(log, "_roll", full)
        log.apply_config(config(index_strategy="per-batch"))
        log.apply_index_strategy_to_active_segment()
    log.reindex_step(100)
    assert reported(log) == (1, 1, 1)
    assert log.index_state().gaps[0].next_offset == log.log_end_offset
    assert log.index_state().since_ms == NOW and log.index_state().to_build == 0
    log.roll()
    log.reindex_step()
    assert reported(log) == (0, 0, 0)


def test_rebuilding_on_request(log: Log) -> None:
    sealed = len(log.segments) - 1
    before = [segment.index.raw() for segment in log._segments.all]
    assert log.rebuild_indexes() == sealed
    steps = 0
    while log.stale_segments():
        assert len(log.index_state().gaps) == sealed - steps
        assert {gap.reason for gap in log.index_state().gaps} == {"a rebuild was requested"}
        assert log.reindex_step() == (steps < sealed - 1)
        steps += 1
    assert steps == sealed
    assert [segment.index.raw() for segment in log._segments.all] == before


def test_a_segment_that_was_truncated_has_its_index_already(log: Log) -> None:
    log.rebuild_indexes()
    log.truncate_to(1)
    assert len(log.segments) == 1 and reported(log) == (0, 0, 0)


def test_without_space_the_index_stays_in_memory_and_is_reported(log: Log) -> None:
    segment = log._segments.all[0]
    segment.index = segment.build_index(log._indexes.strategy)
    assert isinstance(segment.index, ActiveIndex)
    assert log.index_state().gaps[0].reason == "the index files could not be written; the index is in memory only"
    log.reindex_step(9)
    assert log.index_state().gaps == ()


def test_a_damaged_log_is_not_an_index_fault(log: Log) -> None:
    path = Path(log._segments.all[0].path)
    data = bytearray(path.read_bytes())
    data[100] ^= 1
    path.write_bytes(data)
    with pytest.raises(CorruptLog):
        log.verify_indexes(0, ALL)


def test_index_of_a_closed_log(log: Log) -> None:
    log.close(True)
    for call in (lambda: log.verify_indexes(0, ALL), log.rebuild_indexes):
        with pytest.raises(LogClosed):
            call()


def test_lookups_in_a_segment_without_index_entries_map_no_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = new_log(tmp_path, config(index_interval_bytes=4096))
    fill(log, 3)
    log.roll()
    monkeypatch.setattr("flyq.host.os_filesystem.OsFileSystem.map_read", lambda _, path: pytest.fail(f"mapped {path}"))
    assert [log.offset_for_timestamp(NOW + ms) for ms in (-1, 5, 21)] == [(0, NOW), (1, NOW + 10), None]
    assert log.read(2, 1, 3).next_offset == 3
