"""Transactions in a log: the last stable offset, recovery, producer state and compaction (T7, T8, T9)."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from flyq.host.os_filesystem import OsFileSystem
from flyq.model.errors import CorruptLog, FencedProducer, NotReady, UnknownProducer
from flyq.model.limits import PRODUCER_EXPIRY_MS
from flyq.records.builder import encode_batch
from flyq.records.header import BatchHeader, iter_headers, parse_header
from flyq.records.isolation.transactions import OpenTransaction
from flyq.records.markers import is_marker, is_transactional_data
from flyq.records.reader import decode_records
from flyq.storage.compaction.backlog import OPEN_TRANSACTION, compaction_status
from flyq.storage.files.log_types import RecoveryPoint
from flyq.storage.log import recovery
from flyq.storage.log.accepted_loss import open_intact_prefix
from flyq.storage.log.log import Log
from flyq.storage.log.transactions import TransactionLoader, decode_transactions
from flyq.storage.producers.resuming import ResumingBatches
from flyq.storage.tools.verify import verify
from tests.support.clock import ManualClock
from tests.support.storage.log_inspection import AbortedRange, aborted_ranges, made_repairs
from tests.unit.storage.log_helpers import (
    IDENTITY,
    NOW,
    batch,
    config,
    fill,
    marker,
    new_log,
    put,
    reopen,
    transactional,
)

COMPACTED = config(cleanup_policy="compact", delete_retention_ms=1000)


def replicate(log: Log, *batches: bytearray, roll: bool = False) -> None:
    if batches:
        put(log, *batches)
    log.high_watermark = log.log_end_offset
    if roll:
        log.roll()


def batches_of(log: Log) -> list[tuple[BatchHeader, memoryview]]:
    chunks = log.stream_from_offset(log.log_start_offset)
    return [(header, chunk[at : at + header.size]) for chunk in chunks for at, header in iter_headers(chunk)]


def committed(log: Log) -> list[bytes | None]:
    stable = [(header, data) for header, data in batches_of(log) if header.next_offset <= log.last_stable_offset]
    return [r.value for header, data in stable if not log.is_aborted(header) for r in decode_records(data, header)]


def files(log: Log, pattern: str = "*.txn") -> list[Path]:
    return sorted(Path(log.directory).glob(pattern))


def compact(log: Log, now_ms: int = NOW) -> None:
    count = len(log.compaction.view(now_ms).segments)
    compaction = log.compaction.begin_pass(
        count, now_ms, budget=10**6, salt=bytes(16), pace=lambda _: None, keep_free=0
    )
    compaction.build_key_map()
    for prepared in compaction.rewrite():
        assert log.swap(prepared)
    log.compaction.save_progress(compaction, now_ms)


@pytest.fixture
def log(tmp_path: Path) -> Log:
    """Three segments. Producer 1 aborts offsets 0 and 2, producer 2 commits 1, and producer 3 is open from 5."""
    log = new_log(tmp_path)
    replicate(log, transactional(1, b"a"), transactional(2, b"b"), roll=True)
    replicate(log, transactional(1, b"c", sequence=1), marker(1, commit=False), marker(2, commit=True), roll=True)
    replicate(log, transactional(3, b"d"))
    return log


def check_fixture(log: Log) -> None:
    replicate(log)
    assert log.open_transactions == {3: OpenTransaction(5, 0, 1)}
    assert (log.has_transactions, log.last_stable_offset, committed(log)) == (True, 5, [b"b"])
    assert aborted_ranges(log, 0, 6) == [AbortedRange(1, 0, 3)]


def test_a_marker_counts_before_it_is_replicated_and_truncating_it_reopens_the_transaction(log: Log) -> None:
    put(log, marker(3, commit=False))
    assert log.last_stable_offset == log.high_watermark == 6
    read_earlier = batches_of(log)[5][0]
    log.truncate_to(6)
    check_fixture(log)
    with pytest.raises(NotReady):
        log.is_aborted(read_earlier)


def test_an_abort_hides_the_batches_that_retention_leaves(log: Log) -> None:
    log.delete_segments(1)
    assert committed(log) == committed(reopen(log)) == []
    for path in files(log):
        path.unlink()
    assert committed(reopen(log)) == []


def test_retention_may_pass_an_open_transaction(log: Log) -> None:
    aborted = batches_of(log)[0][0]
    replicate(log, batch(), batch())
    log.advance_log_start(7)
    assert (log.last_stable_offset, aborted_ranges(log, 0, 8)) == (7, [])
    with pytest.raises(NotReady):
        log.is_aborted(aborted)


def test_a_reset_forgets_all_transactions(log: Log) -> None:
    log.reset_to(20)
    assert (log.open_transactions, aborted_ranges(log, 0, 30), files(log)) == ({}, [], [])
    assert not reopen(log).has_transactions


def test_time_lookups_skip_markers_and_aborted_batches(tmp_path: Path) -> None:
    log = new_log(tmp_path)
    replicate(log, transactional(1, b"a"), marker(1, commit=False), batch(), transactional(1, b"b", time=NOW + 9))
    assert log.offset_for_timestamp(NOW) == (2, NOW)
    assert log.offset_for_timestamp(NOW, committed=False) == (0, NOW)
    assert log.offset_for_timestamp(NOW + 1) is None
    assert log.offset_for_timestamp(NOW + 1, committed=False) == (3, NOW + 9)


def test_markers_are_not_counted_as_records(log: Log) -> None:
    assert [details.records for details in log.segment_details(60).values()] == [2, 1, 1]


# -- recovery ---------------------------------------------------------------------------------------------------


def forbid_scans(monkeypatch: pytest.MonkeyPatch) -> None:
    def scanned(*_: object) -> None:
        raise AssertionError("a segment was scanned")

    monkeypatch.setattr(TransactionLoader, "_replay", scanned)
    monkeypatch.setattr(recovery, "any_transactional", scanned)


def test_a_log_without_transactions_gets_no_file_and_no_scan(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = new_log(tmp_path)
    fill(log, 100)
    forbid_scans(monkeypatch)
    log = reopen(reopen(log), clean=True)
    assert len(log.segments) > 1 and not log.has_transactions and not files(log)
    assert b"transactions" not in files(log, "log.state")[0].read_bytes()


def test_a_clean_start_scans_neither_old_nor_new_segments(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    log = new_log(tmp_path)
    fill(log, 100)
    replicate(log, transactional(1, b"a"), roll=True)
    replicate(log, marker(1, commit=False))
    forbid_scans(monkeypatch)
    log = reopen(log, clean=True)
    assert (aborted_ranges(log, 0, 102), len(files(log))) == ([AbortedRange(1, 100, 101)], 2)


def test_the_first_transaction_is_found_below_the_recovery_point(tmp_path: Path) -> None:
    log = new_log(tmp_path)
    replicate(log, transactional(1, b"a"), marker(1, commit=False))
    fill(log, 20)
    log.mark_flushed(log.sync())
    assert aborted_ranges(reopen(log, point=log.recovery_point), 0, 1) == [AbortedRange(1, 0, 1)]


DAMAGE: dict[str, Callable[[Path], object]] = {
    "missing": Path.unlink,
    "empty": lambda path: path.write_bytes(b""),
    "torn": lambda path: path.write_bytes(path.read_bytes()[:-5]),
    "corrupt": lambda path: path.write_bytes(path.read_bytes()[:-1] + b"\xff"),
}


@pytest.mark.parametrize("damage", DAMAGE)
@pytest.mark.parametrize("pattern", ["*0.txn", "*2.txn", "*5.txn", "*.txn", "log.state", "*[en]"])
def test_damaged_files_are_rebuilt(log: Log, pattern: str, damage: str) -> None:
    log.close(clean=True)
    assert files(log, pattern)
    for path in files(log, pattern):
        DAMAGE[damage](path)
    check_fixture(reopen(log))
    log = reopen(log)
    check_fixture(log)
    assert not made_repairs(log.report)


def test_the_format_stays(tmp_path: Path) -> None:
    """docs/reference/file-formats.md; the golden file is never edited."""
    golden = (Path(__file__).parents[3] / "formats" / "transactions.bin").read_bytes()
    log = new_log(tmp_path)
    replicate(log, transactional(1, b"a"), transactional(2**40, b"b"), marker(1, commit=False), roll=True)
    assert files(log)[0].read_bytes() == golden
    saved = decode_transactions(golden, "golden")
    assert (saved.base_offset, saved.end_offset, saved.leader_epoch, saved.open) == (0, 3, 1, [(2**40, 1, 0, 1)])
    assert saved.aborted == b"".join(number.to_bytes(8) for number in (1, 0, 2, 1))


def test_the_file_of_replaced_batches_is_not_trusted(log: Log) -> None:
    put(log, marker(3, commit=True))
    log.roll()
    path = files(log)[-1]
    stale = path.read_bytes()
    log.truncate_to(6)
    log.begin_epoch(2)
    replicate(log, marker(3, commit=False), roll=True)
    path.write_bytes(stale)
    assert committed(reopen(log)) == [b"b"]


def test_a_damaged_marker_is_never_skipped(log: Log) -> None:
    """Without the file, the log is corrupt. If the loss is accepted, the transaction is open again for T11 to abort."""
    log.close(clean=True)
    segment = files(log, "*2.log")[0]
    segment.write_bytes(segment.read_bytes()[:-70] + bytes(70))
    files(log)[1].unlink()
    with pytest.raises(CorruptLog):
        reopen(log)
    log = open_intact_prefix(OsFileSystem(), log.directory, lambda: reopen(log))
    assert (log.log_end_offset, list(log.open_transactions), log.last_stable_offset) == (3, [1, 2], 0)


def test_an_accepted_loss_discards_the_file_of_the_lost_batches(log: Log) -> None:
    log.close(clean=True)
    segment = files(log, "*2.log")[0]
    segment.write_bytes(segment.read_bytes()[:-70] + bytes(70))
    log = open_intact_prefix(OsFileSystem(), log.directory, lambda: reopen(log))
    replicate(log, batch(), batch(), batch())
    assert list(reopen(log).open_transactions) == [1, 2]


def test_transactions_below_a_lost_first_one_are_found(tmp_path: Path) -> None:
    log = new_log(tmp_path)
    replicate(log, batch(), batch(), roll=True)
    replicate(log, transactional(1, b"a"))
    log.close(clean=True)
    segment = files(log, "*0.log")[0]
    segment.write_bytes(segment.read_bytes()[:-5] + bytes(5))
    log = open_intact_prefix(OsFileSystem(), log.directory, lambda: reopen(log))
    put(log, transactional(2, b"b"))
    assert reopen(log).open_transactions == {2: OpenTransaction(1, 0, 1)}


def test_a_marker_is_no_evidence_of_compaction_when_the_state_file_is_lost(log: Log) -> None:
    files(log, "log.state")[0].unlink()
    log = reopen(log)
    assert (log.high_watermark, log.tombstone_horizon) == (0, 0)


def test_verify_accepts_markers_and_reports_a_damaged_file(log: Log) -> None:
    log.close(clean=True)
    assert not list(verify(OsFileSystem(), log.directory, deep=True))
    files(log)[0].write_bytes(files(log)[1].read_bytes())
    (problem,) = verify(OsFileSystem(), log.directory)
    assert (problem.kind, problem.path) == ("transactions", str(files(log)[0]))


# -- producers --------------------------------------------------------------------------------------------------


def check(log: Log, data: bytearray) -> list[int] | None:
    return log.check_sequences([(0, parse_header(data))])


@pytest.mark.parametrize("restart", [False, True])
def test_markers_do_not_disturb_sequences(log: Log, restart: bool) -> None:
    log = reopen(log) if restart else log
    assert check(log, transactional(1, b"c", sequence=1)) == [2]
    assert check(log, transactional(1, b"version 1", sequence=2)) is None
    assert check(log, transactional(1, b"version 2", epoch=1)) is None


def test_a_producer_with_an_open_transaction_does_not_expire(log: Log) -> None:
    clock = ManualClock(NOW)
    log = Log.open(OsFileSystem(), log.directory, IDENTITY, log.config, clock, recovery=RecoveryPoint())
    clock.advance(PRODUCER_EXPIRY_MS / 1000 + 1)
    assert log.expire_producers() == 2
    assert check(log, transactional(3, b"d")) == [5]
    assert [producer[0] for producer in log.active_producers()] == [3]
    put(log, marker(3, commit=True))
    assert log.expire_producers() == 1


def test_eviction_keeps_open_transactions_and_does_not_fence_transactional_producers(log: Log) -> None:
    log.producers.limit = 2
    for producer_id in (4, 5):
        put(log, encode_batch([NOW], None, [b"v"], producer=(producer_id, 0, 0)))
    assert list(log.producers) == [3, 5]
    assert check(log, transactional(1, b"version 2", epoch=1)) is None
    continued = transactional(1, b"version 1", sequence=2)
    with pytest.raises(UnknownProducer):
        check(log, continued)
    assert log.check_sequences(ResumingBatches([(0, parse_header(continued))])) is None
    with pytest.raises(FencedProducer):
        check(log, encode_batch([NOW], None, [b"v"], producer=(4, 0, 0)))
    put(log, transactional(6, b"e"), transactional(7, b"f"))
    assert list(log.producers) == [3, 6, 7]


# -- compaction -------------------------------------------------------------------------------------------------


def test_compaction_waits_for_an_open_transaction(tmp_path: Path) -> None:
    log = new_log(tmp_path, COMPACTED)
    replicate(log, transactional(1, b"a"), roll=True)
    assert not log.compaction.view(NOW).segments
    assert compaction_status(log.compaction.backlog(NOW), log.config)[0] == OPEN_TRANSACTION
    put(log, marker(1, commit=True))
    assert log.compaction.backlog(NOW).due


@pytest.mark.parametrize("truncates_marker", [False, True])
def test_an_earlier_read_never_takes_an_abort_for_a_commit_during_a_pass(tmp_path, truncates_marker):
    """A truncation derives the outcomes from the log, and a merged segment has neither the batch nor its file."""
    log = new_log(tmp_path, COMPACTED)
    replicate(log, transactional(3, b"kept"), marker(3, commit=True), roll=True)
    replicate(log, transactional(1, b"aborted"), roll=True)
    put(log, marker(1, commit=False), transactional(2, b"open"))
    read_earlier = batches_of(log)[2][0]
    compaction = log.compaction.begin_pass(2, NOW, budget=10**6, salt=bytes(16), pace=lambda _: None, keep_free=0)
    compaction.build_key_map()
    assert [log.swap(prepared) for prepared in compaction.rewrite()] == [True]
    log.truncate_to(3 if truncates_marker else 4)
    with pytest.raises(NotReady):
        log.is_aborted(read_earlier)


def test_compaction_resolves_batches_and_later_expires_their_markers(tmp_path: Path) -> None:
    log = new_log(tmp_path, COMPACTED)
    replicate(log, transactional(1, b"kept"), marker(1, commit=True))
    replicate(log, transactional(1, b"aborted", sequence=1), marker(1, commit=False), roll=True)
    read_earlier = batches_of(log)[2][0]
    compact(log)
    assert not any(is_transactional_data(header) for header, _ in batches_of(log))
    assert (committed(log), aborted_ranges(log, 0, 4), log.tombstone_horizon) == ([b"kept"], [], 0)
    assert check(log, transactional(1, b"aborted", sequence=1)) == [2]
    with pytest.raises(NotReady):
        log.is_aborted(read_earlier)
    assert not log.compaction.view(NOW + 999).tombstones_due

    compact(log, NOW + 1000)
    assert [header.base_offset for header, _ in batches_of(log) if is_marker(header)] == [3]
    assert log.tombstone_horizon == 2
    assert not log.compaction.backlog(NOW + 10**9).has_work
    assert committed(reopen(log)) == [b"kept"]


@pytest.mark.slow
def test_a_compacted_log_of_one_key_stays_small(tmp_path: Path) -> None:
    log = new_log(tmp_path, COMPACTED)
    for number in range(600):
        replicate(log, transactional(1, b"%d" % number, epoch=number), marker(1, commit=number % 3 != 2))
        if number % 100 == 99:
            log.roll()
            compact(log, NOW + number * 10)
    compact(log, NOW + 10**6)
    assert committed(log) == [b"598"]
    assert len(batches_of(log)) <= 5
    assert len(files(log)) <= len(log.segments)
