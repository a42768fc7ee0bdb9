"""Checkpoints limit the batches that a restart or truncation replays, and the size of each file written (S4, T8)."""

from __future__ import annotations

from pathlib import Path

import pytest

from flyq.host.os_filesystem import OsFileSystem
from flyq.records.builder import encode_batch
from flyq.storage.log import producer_state, transactions
from flyq.storage.log.log import Log
from flyq.storage.log.transactions import TransactionLoader
from flyq.storage.tools.verify import verify
from tests.support.storage.log_inspection import aborted_ranges, replicated_state
from tests.unit.storage.log_helpers import NOW, config, marker, new_log, put, reopen, transactional


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(producer_state, "SNAPSHOT_BATCHES", 10)
    monkeypatch.setattr(producer_state, "SNAPSHOT_BATCHES_WITHOUT_FLUSHES", 50)
    monkeypatch.setattr(transactions, "RANGES_PER_FILE", 16)


@pytest.fixture
def log(tmp_path: Path) -> Log:
    return new_log(tmp_path, config(segment_bytes=1 << 20))


@pytest.fixture
def replayed(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, int]]:
    """The offset ranges from which transactions were rebuilt."""
    ranges: list[tuple[int, int]] = []
    replay = TransactionLoader._replay

    def record(*arguments: object) -> None:
        ranges.append(arguments[2:4])
        replay(*arguments)

    monkeypatch.setattr(TransactionLoader, "_replay", record)
    return ranges


def abort(log: Log, count: int) -> None:
    for _ in range(count):
        put(log, transactional(1, b"a", sequence=log.log_end_offset // 2), marker(1, commit=False))


def checkpoint(log: Log) -> None:
    log.high_watermark = log.log_end_offset
    assert log.prepare_checkpoint()
    log.checkpoint()


def grow(log: Log, checkpoints: int) -> None:
    for _ in range(checkpoints):
        abort(log, 10)
        checkpoint(log)


def test_verify_checks_every_transaction_file_of_a_segment(log: Log) -> None:
    grow(log, 5)
    assert not list(verify(OsFileSystem(), log.directory))
    paths = sorted(Path(log.directory).glob("*.txn"))
    assert len(paths) == 3
    for path in paths:
        path.write_bytes(path.read_bytes()[:-1])
    found = [(problem.kind, problem.path) for problem in verify(OsFileSystem(), log.directory)]
    assert found == [("transactions", str(path)) for path in paths]


def offsets(log: Log, suffix: str) -> list[int]:
    return sorted(int(path.stem) for path in Path(log.directory).glob(f"*{suffix}"))


def state(log: Log) -> object:
    return aborted_ranges(log, 0, log.log_end_offset), dict(log.open_transactions), replicated_state(log.producers)


def test_a_restart_replays_only_the_batches_after_the_checkpoint(log: Log, replayed: list[tuple[int, int]]) -> None:
    grow(log, 5)
    abort(log, 2)
    put(log, transactional(2, b"open"))
    again = reopen(log)
    assert state(again) == state(log)
    assert (replayed, again.producers.replayed_batches, again.report.recovery_offset) == ([(100, 105)], 5, 100)
    assert (offsets(log, ".txn"), offsets(log, ".psnap")) == ([0, 40, 80], [100])


@pytest.mark.parametrize(("policy", "due"), [("group", 11), ("interval", 11), ("os", 51)])
def test_idempotent_batches_get_checkpoints_too(tmp_path: Path, policy: str, due: int) -> None:
    log = new_log(tmp_path, config(segment_bytes=1 << 20, flush_policy=policy))
    for sequence in range(due):
        assert not log.prepare_checkpoint()
        log.high_watermark = put(log, encode_batch([NOW], None, [b"v"], producer=(1, 0, sequence))).next_offset
    checkpoint(log)
    log.checkpoint()  # a later save must not lower the recovery point to the owner's flushed offset
    again = reopen(log)
    assert state(again) == state(log) and not offsets(log, ".txn")
    assert (again.producers.replayed_batches, again.report.recovery_offset) == (0, due)


def test_a_snapshot_waits_for_the_high_watermark_and_ignores_later_appends(log: Log) -> None:
    abort(log, 10)
    put(log, transactional(2, b"open"))
    assert not log.prepare_checkpoint()
    expected = state(log)
    put(log, marker(2, commit=False), transactional(3, b"later"))
    log.checkpoint()
    assert not offsets(log, ".psnap")
    log.high_watermark = 21
    assert log.prepare_checkpoint()
    log.checkpoint()
    log.truncate_to(21)
    assert state(log) == expected and offsets(log, ".psnap") == [21]


def test_a_truncation_discards_a_waiting_snapshot(log: Log) -> None:
    abort(log, 10)
    assert not log.prepare_checkpoint()
    log.truncate_to(1)
    put(log, *[marker(1, commit=True)] * 19)
    checkpoint(log)
    assert not aborted_ranges(reopen(log), 0, 20)


def test_a_truncation_starts_from_the_checkpoint_and_keeps_it(log: Log, replayed: list[tuple[int, int]]) -> None:
    grow(log, 5)
    abort(log, 5)
    log.truncate_to(103)
    assert state(reopen(log)) == state(log)
    assert (replayed, log.producers.replayed_batches) == ([(100, 103)] * 2, 3)


def test_a_truncation_removes_the_files_beyond_it(log: Log) -> None:
    grow(log, 5)
    log.truncate_to(51, below_high_watermark=True)
    assert offsets(log, ".txn") == [0]
    put(log, *[marker(1, commit=True)] * 60)
    assert len(aborted_ranges(reopen(log), 0, 200)) == 25


@pytest.mark.parametrize("lost", [0, 40, 80])
def test_a_lost_file_is_rebuilt_in_parts(log: Log, replayed: list[tuple[int, int]], lost: int) -> None:
    grow(log, 5)
    log.roll()
    Path(f"{log.directory}/{lost:020d}.txn").unlink()
    assert state(reopen(log)) == state(reopen(log)) == state(log)
    assert replayed == [(lost, 100)]
    assert max(path.stat().st_size for path in Path(log.directory).glob("*.txn")) < 1000


def test_a_long_replay_makes_a_checkpoint_due(log: Log) -> None:
    abort(log, 10)
    checkpoint(reopen(log))
    assert not reopen(log).prepare_checkpoint()


def test_retention_removes_all_files_of_a_segment(log: Log) -> None:
    grow(log, 5)
    log.roll()
    grow(log, 1)
    log.delete_segments(1)
    assert offsets(log, ".txn") == [100]


def test_trimming_does_not_leave_a_transaction_open(log: Log) -> None:
    abort(log, 20)
    put(log, transactional(2, b"open at the end of the first file"))
    checkpoint(log)
    put(log, marker(2, commit=True), *[encode_batch([NOW], None, [bytes(400_000)])] * 2)
    log.apply_config(config(segment_bytes=1 << 22))
    put(log, *[encode_batch([NOW], None, [bytes(400_000)])] * 2)
    log.roll()
    log.high_watermark = log.log_end_offset
    log.advance_log_start(log.log_end_offset - 1)
    prepared = log.compaction.prepare_trim(lambda size: None)
    assert prepared is not None and log.swap(prepared)
    assert not reopen(log).open_transactions
