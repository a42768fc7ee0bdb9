"""A log with transactions survives crashes: some seeds of `run_storage --what transactions`, and mutants.

Set `FLYQ_SIM_SEEDS` and `FLYQ_SIM_STEPS` to run more seeds and steps.
"""

from __future__ import annotations

import os
from typing import Any

import pytest

from flyq.records.markers import is_marker
from flyq.storage.compaction.cleaner import CompactionPass
from flyq.storage.compaction.record_filter import CompactionFilter
from flyq.storage.log.log import Log
from flyq.storage.log.log_state import LogState
from flyq.storage.log.producer_state import ProducerStateManager
from flyq.storage.log.transactions import LogTransactions
from tests.sim.run_storage import STEPS, run_seed
from tests.sim.transaction_log_sim import TransactionLogSim
from tests.support.mutation import check_detection
from tests.support.seed import SEED
from tests.support.storage.log_inspection import overlapping

SEEDS = int(os.environ.get("FLYQ_SIM_SEEDS", "16"))
RUN_STEPS = int(os.environ.get("FLYQ_SIM_STEPS", str(STEPS)))


@pytest.mark.slow
def test_only_committed_records_are_visible() -> None:
    """T7, T8, T9 over many seeds; a failure prints how to replay it."""
    assert sum(run_seed(seed, RUN_STEPS, "transactions") for seed in range(SEED * SEEDS, (SEED + 1) * SEEDS)) >= SEEDS


@pytest.mark.slow
def test_the_simulation_hides_aborts_and_expires_markers() -> None:
    sim = TransactionLogSim(MUTANTS["markers do not raise the horizon"][2])
    sim.run(STEPS)
    assert sim.hidden and sim.swaps and sim.expired_markers


@pytest.mark.slow
def test_a_truncation_during_a_compaction_pass_changes_no_outcome() -> None:
    assert run_seed(1735180630, simulation="transactions")


def no_op(*_: object) -> None:
    """Replaces a function that a mutant disables."""


_filter_marker, _map_batch = CompactionFilter._filter_marker, CompactionPass._map_batch
_appended = ProducerStateManager.appended


def marker_without_horizon(self: CompactionFilter, header: Any, batch: memoryview) -> Any:
    horizon = self.tombstone_horizon
    written = _filter_marker(self, header, batch)
    self.tombstone_horizon = horizon
    return written


def map_aborted_keys(self: CompactionPass, header: Any, batch: memoryview) -> bool:
    return _map_batch(self, header._replace(attributes=header.attributes & 7), batch)


def sequence_markers(self: ProducerStateManager, header: Any, offset: int, now_ms: int) -> None:
    _appended(self, header, offset, now_ms)
    if is_marker(header):
        _appended(self, header._replace(attributes=0), offset, now_ms)


def save_without_state(self: Log, snapshot: Any, overwrite: bool = True) -> None:
    self._producer_state.save(snapshot, LogState(transactions_from=0 if self.has_transactions else -1), overwrite)
    self._producer_state.transactions_from = -1


def forget_by_first_offset(self: LogTransactions, offset: int) -> None:
    self.known_from = max(self.known_from, offset)
    for aborted in overlapping(self.aborted, 0, offset):
        self.aborted.forget_below(aborted.marker_offset + 1)


_LOG, _FILES = "flyq.storage.log.log.Log", "flyq.storage.log.transactions"
_PRODUCERS = "flyq.storage.log.producer_state.ProducerStateManager"
_PASS, _FILTER = "flyq.storage.compaction.cleaner.CompactionPass", "flyq.storage.compaction.record_filter"
MUTANTS: dict[str, tuple[str, Any, int]] = {
    "the LSO is the high watermark": (f"{_LOG}.last_stable_offset", Log.high_watermark, 0),
    "markers have sequence numbers": (f"{_PRODUCERS}.appended", sequence_markers, 0),
    "the state file omits transactions": (f"{_LOG}._save_snapshot", save_without_state, 1),
    "the flushed end is not saved": ("flyq.storage.log.flushed_end.FlushedEndWriter.write", no_op, 6),
    "lost files are not rebuilt": (f"{_FILES}.TransactionLoader._replay", no_op, 0),
    "open transactions are not restored": (f"{_FILES}.LogTransactions.resume", no_op, 1),
    "an abort is dropped with its first batch": (f"{_FILES}.LogTransactions.forget_below", forget_by_first_offset, 9),
    "a forgotten abort counts as a commit": (
        f"{_FILES}.LogTransactions.forget_below",
        lambda state, offset: state.aborted.forget_below(offset),
        4,
    ),
    "aborted batches survive compaction": (f"{_PASS}._is_discarded", no_op, 7),
    "aborted keys replace committed ones": (f"{_PASS}._map_batch", map_aborted_keys, 7),
    "survivors stay transactional": (
        f"{_FILTER}.CompactionFilter._resolve",
        lambda self, header, batch: self._emit(header, batch, unchanged=True),
        7,
    ),
    "markers expire at once": (
        f"{_FILTER}.CompactionFilter._filter_marker",
        lambda self, header, batch: self._extend_hole(header),
        7,
    ),
    "markers do not raise the horizon": (f"{_FILTER}.CompactionFilter._filter_marker", marker_without_horizon, 144),
}
"""What each mutant replaces, its replacement, and a seed that is known to detect it."""


@pytest.mark.interpreted
def test_every_mutant_applies_to_the_current_source(monkeypatch: pytest.MonkeyPatch) -> None:
    for target, replacement, _ in MUTANTS.values():
        monkeypatch.setattr(target, replacement)  # raises AttributeError if the name no longer exists


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize("name", MUTANTS)
def test_a_mutant_is_detected(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    target, replacement, known_seed = MUTANTS[name]
    monkeypatch.setattr(target, replacement)
    with pytest.raises(AssertionError, match="replay: python -m tests") as failure:
        for seed in (known_seed, *range(100)):
            run_seed(seed, simulation="transactions")
    check_detection(failure.value)
