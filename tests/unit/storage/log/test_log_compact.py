"""A compaction pass on a real log, its segment swap, and interruptions of both (S8, S4)."""

from __future__ import annotations

import errno
import threading
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import CorruptLog, CorruptState, RecordTooLarge, StorageFailed, StorageFull
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.builder import encode_batch
from flyq.records.header import iter_headers, parse_header
from flyq.records.reader import read_records
from flyq.records.rewriting import rewrite
from flyq.storage.compaction.cleaner import CompactionAborted, CompactionPass, PreparedSwap
from flyq.storage.files.log_types import RecoveryPoint
from flyq.storage.log.log import Log
from flyq.storage.log.log_state import read_state
from flyq.storage.log.segments import LogSegments
from flyq.storage.segment.retention import segments_to_delete
from tests.support.clock import ManualClock
from tests.support.storage.compacted_log import CONFIG, DIRECTORY, IDENTITY, NOW, append, begin, compact, fill
from tests.support.storage.log_inspection import replicated_state
from tests.support.storage.sim_filesystem import SimFileSystem


@pytest.fixture
def fs() -> SimFileSystem:
    made = SimFileSystem(1)
    made.make_dirs("/data")
    return made


@pytest.fixture
def log(fs: SimFileSystem) -> Log:
    return Log.create(fs, DIRECTORY, IDENTITY, CONFIG, ManualClock())


def opened(fs: SimFileSystem) -> Log:
    return Log.open(fs, DIRECTORY, IDENTITY, CONFIG, ManualClock(), recovery=RecoveryPoint())


def offsets(log: Log) -> list[int]:
    pieces = log.stream_from_offset(log.log_start_offset)
    return [record.offset for piece in pieces for record in read_records(piece)]


def prepared_of(log: Log) -> tuple[CompactionPass, Iterator[PreparedSwap], PreparedSwap]:
    done = begin(log)
    done.build_key_map()
    rewritten = done.rewrite()
    return done, rewritten, next(rewritten)


def test_a_compaction_pass(log: Log) -> None:
    fill(log)
    before = len(log.segments)
    done = compact(log)
    assert offsets(log) == [96, 97, 98, 99]
    assert len(log.segments) == 2 < before
    assert log.compacted_to == 100 == done.end_offset
    assert (done.report.records_before, done.report.records_after, done.report.keys) == (100, 4, 4)
    assert done.report.size_after < done.report.size_before / 10
    assert not log.compaction.view(NOW).dirty_bytes


def test_a_read_returns_no_old_records_once_the_segment_has_a_new_identity(log, monkeypatch):
    fill(log)
    _, _, prepared = prepared_of(log)
    offset = log.read(0, 1, 100).next_offset  # the position of the next read is now cached
    old_identity, replace, found = log.segment_identity(offset), LogSegments.replace, []

    def replace_and_read(segments, new):
        replace(segments, new)
        found.append((log.segment_identity(offset) != old_identity, list(read_records(log.read(offset, 1, 100).data))))

    monkeypatch.setattr(LogSegments, "replace", replace_and_read)
    assert log.swap(prepared)
    assert found == [(True, [])]


def test_an_unchanged_segment_is_not_rewritten(log: Log) -> None:
    for number in range(60):
        append(log, b"k%d" % number, bytes(200))
    log.roll()
    log.high_watermark = log.log_end_offset
    assert len(log.segments) > 3
    done = compact(log)
    assert (done.report.written_bytes, done.report.segments_after, log.compacted_to) == (0, 0, 60)


def test_small_segments_are_merged(log: Log) -> None:
    fill(log)
    compact(log)
    append(log, b"other", b"1")
    log.roll()
    log.high_watermark = log.log_end_offset
    done = begin(log)
    done.build_key_map()
    assert [len(prepared.sources) for prepared in done.rewrite()] == [2]


def test_only_records_below_the_high_watermark_are_compacted(log: Log) -> None:
    fill(log)
    log.roll()
    append(log, b"k0", b"new")
    assert begin(log).source.segments[-1].next_offset == 100
    compact(log)
    assert offsets(log) == [96, 97, 98, 99, 100]


def test_a_retention_of_time_does_nothing_to_a_compacted_log(log: Log) -> None:
    fill(log)
    log.apply_config(TopicConfig(cleanup_policy="compact", retention_ms=1))
    assert segments_to_delete(log, NOW + 10**9).segments == 0
    log.apply_config(TopicConfig(cleanup_policy="compact,delete", retention_ms=1))
    assert segments_to_delete(log, NOW + 10**9).segments > 0


def test_the_longest_lag_closes_segments() -> None:
    fs = SimFileSystem(1)
    fs.make_dirs("/data")
    config = TopicConfig(cleanup_policy="compact", max_compaction_lag_ms=1000)
    log = Log.create(fs, DIRECTORY, IDENTITY, config, ManualClock())
    append(log, b"k", b"v")
    assert not log.roll_due(NOW + 999)
    assert log.roll_due(NOW + 1000)
    log.roll()
    log.high_watermark = 1
    assert log.compaction.view(NOW).dirty_since_ms == NOW


def test_tombstones_and_the_horizon_over_a_restart(log: Log, fs: SimFileSystem) -> None:
    append(log, b"gone", b"v")
    append(log, b"gone", None)
    fill(log, 20)
    compact(log)
    assert 0 not in offsets(log) and 1 in offsets(log)
    assert log.tombstone_horizon == 0
    assert not log.compaction.view(NOW + 999).tombstones_due
    assert log.compaction.view(NOW + 1000).tombstones_due
    log.close(clean=True)
    log = opened(fs)
    assert log.compaction.view(NOW + 1000).tombstones_due
    compact(log, NOW + 1000)
    assert 1 not in offsets(log) and log.tombstone_horizon == 2
    assert not log.compaction.view(NOW + 10**6).tombstones_due
    fs.crash()
    assert opened(fs).tombstone_horizon == 2


def test_a_producers_last_five_batches_stay(log: Log) -> None:
    for number in range(8):
        append(log, b"k", b"%d" % number, pid=7, first=number)
    fill(log, 20)
    known = replicated_state(log.producers)
    compact(log)
    pieces = b"".join(bytes(piece) for piece in log.stream_from_offset(0))
    left = [h.base_offset for _, h in iter_headers(pieces) if h.producer_id == 7]
    assert left == [3, 4, 5, 6, 7]
    assert replicated_state(log.producers) == known


def test_the_high_watermark_covers_the_compacted_part_at_start(log: Log, fs: SimFileSystem) -> None:
    """S4: no checkpoint has recorded it."""
    fill(log)
    compact(log)
    fs.crash(unsynced="lose")
    assert opened(fs).high_watermark == 100


def test_a_lost_state_file_forgets_no_horizon(log: Log, fs: SimFileSystem) -> None:
    fill(log)
    compact(log)
    log.close(clean=True)
    fs.unlink(f"{DIRECTORY}/log.state")
    found = opened(fs)
    assert (found.high_watermark, found.tombstone_horizon, found.compacted_to) == (99 - 3, 96, 0)
    assert offsets(found) == [96, 97, 98, 99]


def test_a_committed_swap_is_completed_at_the_next_start(log: Log, fs: SimFileSystem) -> None:
    fill(log)
    _, _, prepared = prepared_of(log)
    log._commit_swap(prepared)
    fs.kill()
    found = opened(fs)
    assert [s.base_offset for s in found.segments][:2] == [0, prepared.segment.next_offset]
    assert read_state(fs, DIRECTORY).pending == ""
    assert not [path for path in fs.all_files() if path.endswith(".swap")]


def test_an_uncommitted_swap_leaves_nothing(log: Log, fs: SimFileSystem) -> None:
    fill(log)
    before = offsets(log)
    prepared_of(log)
    fs.kill()
    assert offsets(opened(fs)) == before
    assert not [path for path in fs.all_files() if path.endswith(".swap")]


@pytest.mark.parametrize("change", ["reset", "delete", "cut"])
def test_a_log_that_has_changed_takes_no_swap(log: Log, fs: SimFileSystem, change: str) -> None:
    fill(log)
    append(log, b"tail", b"1")
    _, _, prepared = prepared_of(log)
    if change == "reset":
        log.reset_to(0)
    elif change == "delete":
        log.delete_segments(1)
    else:
        log.truncate_to(100)
    before = offsets(log)
    assert not log.swap(prepared)
    assert prepared.swapped is False
    assert offsets(log) == before
    assert not [path for path in fs.all_files() if path.endswith(".swap")]


def test_a_pass_over_deleted_segments_is_abandoned(log: Log) -> None:
    fill(log)
    done = begin(log)
    done.build_key_map()
    log.reset_to(200)
    with pytest.raises(CompactionAborted):
        next(done.rewrite())
    log.compaction.save_progress(done, NOW)
    assert log.compacted_to == 0


def test_a_full_disk_changes_nothing(log: Log, fs: SimFileSystem) -> None:
    fill(log)
    before = offsets(log)
    with pytest.raises(StorageFull, match="plus a reserve"):
        done = begin(log, keep_free=2**50)
        done.build_key_map()
        next(done.rewrite())
    _, _, prepared = prepared_of(log)
    fs.limit_space(0)
    with pytest.raises(StorageFull):
        log.swap(prepared)
    assert offsets(log) == before and read_state(fs, DIRECTORY).pending == ""
    assert not [path for path in fs.all_files() if path.endswith(".swap")]
    fs.heal()
    compact(log)
    assert offsets(log) == [96, 97, 98, 99]


@pytest.mark.interpreted
def test_an_unfinished_swap_state_is_resolved_before_the_next_pass(
    log: Log, fs: SimFileSystem, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(log)
    with monkeypatch.context() as patch:
        patch.setattr(Log, "_clear_pending_swap", lambda self: None)  # as a full disk does
        compact(log)
    log.compaction.save_progress(begin(log), NOW)
    assert read_state(fs, DIRECTORY).pending == ""


def test_damage_is_reported(log: Log, fs: SimFileSystem) -> None:
    fill(log)
    fs.flip_bit(f"{DIRECTORY}/{0:020d}.log", 100)
    with pytest.raises(CorruptLog, match="checksum"):
        begin(log).build_key_map()
    fs.fail("read", path=".log")
    with pytest.raises(CorruptLog):
        begin(log).build_key_map()


def test_a_batch_that_becomes_too_large_stops_the_pass(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    batch = encode_batch([NOW] * 2, [b"k", b"other"], [b"v" * 100] * 2)
    log.begin_epoch(1)
    log.prepare_append(len(batch), NOW)
    log.append(batch, [(0, parse_header(batch))], 1, NOW)
    fill(log, 5, keys=1)
    append(log, b"k", b"1")
    log.roll()
    log.high_watermark = log.log_end_offset
    monkeypatch.setattr(rewrite, "MAX_BATCH_BYTES", 80)
    done = begin(log)
    done.build_key_map()
    with pytest.raises(RecordTooLarge, match="99 bytes after compaction; the limit is 80"):
        list(done.rewrite())


def test_readers_in_other_threads_never_meet_damage(tmp_path: object) -> None:
    """They read, search by time and backwards while segment after segment is swapped under them."""
    log = Log.create(OsFileSystem(), f"{tmp_path}/t-0", IDENTITY, CONFIG, ManualClock())
    fill(log, 100)
    problems: list[BaseException] = []
    over = threading.Event()

    def read() -> None:
        try:
            while not over.is_set():
                found = offsets(log)
                assert found == sorted(set(found))
                assert log.offset_for_timestamp(NOW + 10) is None
                for _ in log.backwards(chunk_bytes=512):
                    pass
        except BaseException as error:
            problems.append(error)

    threads = [threading.Thread(target=read) for _ in range(2)]
    for thread in threads:
        thread.start()
    for number in range(6):
        fill(log, 40, keys=3 + number % 5)
        compact(log, NOW + 2000 * number)
    over.set()
    for thread in threads:
        thread.join()
    assert not problems
    log.close(clean=True)


@pytest.mark.parametrize("problem", [OSError(errno.EIO, "I/O error"), CorruptState("bad checksum")])
def test_a_swap_with_an_unknown_outcome_fails_the_log(
    log: Log, fs: SimFileSystem, monkeypatch: pytest.MonkeyPatch, problem: Exception
) -> None:
    fill(log)
    before = offsets(log)
    _, _, prepared = prepared_of(log)
    fs.limit_space(0)
    with monkeypatch.context() as patch, pytest.raises(StorageFailed):
        patch.setattr("flyq.storage.log.log.read_state", Mock(side_effect=problem))
        log.swap(prepared)
    assert [path for path in fs.all_files() if path.endswith(".swap")], "recovery may need them"
    fs.heal()
    with pytest.raises(StorageFailed):
        log.swap(prepared)
    fs.kill()
    assert offsets(opened(fs)) == before
