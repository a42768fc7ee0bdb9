"""The append journal survives crashes, and its simulation notices each broken rule."""

from __future__ import annotations

import pytest

from flyq.storage.journal import placement, replay
from flyq.storage.journal.file import JournalFile
from flyq.storage.journal.format import decode_journal
from flyq.storage.journal.router import FlushRouter
from flyq.storage.journal.space import JournalSpace
from flyq.storage.log.journal_copy import JournalCopy
from flyq.storage.log.log import Log
from flyq.storage.log.recovery import Recovery
from flyq.storage.manager import LogManager
from tests.sim.journal_sim import JournalSim
from tests.sim.run_storage import run_seed
from tests.support.mutation import FunctionEdit, check_detection
from tests.support.seed import SEED
from tests.support.storage.journaled_logs import PARTITIONS

pytestmark = [pytest.mark.slow, pytest.mark.interpreted]

SEEDS = 20
MUTANT_SEEDS = 2000
MUTANTS = {
    "S9-group-not-flushed": (JournalFile.write, "self._file.sync()", "pass"),
    "S9-entry-after-a-gap": (JournalCopy.covers, "self._entry_offset <= flushed", "True"),
    "S9-entry-after-a-failed-append": (JournalCopy.covers, "self.failed_writes == self.synced_failed_writes", "True"),
    "S9-later-appends-acknowledged": (FlushRouter._written, "callback(end)", "callback(_.log_end_offset)"),
    "S10-released-without-a-sync": (FlushRouter._write_group, "self._in_current_half[log] = None", "pass"),
    "S10-reused-before-the-release": (FlushRouter._write_group, " and space.may_switch", ""),
    "S10-both-halves-released": (JournalSpace.release, "self._first_in_half", "self._next_number"),
    "S10-refused-group-acknowledged": (FlushRouter._written, "if stored:", "if stored := True:"),
    "S11-truncated-without-a-sync": (Log.truncate_to, "self.sync_journaled()", "pass"),
    "S11-closed-without-a-sync": (LogManager._close_log, "log.sync_journaled()", "pass"),
    "S11-generation-reused": (LogManager._close_log, "generation + 1", "generation"),
    "S11-old-generation-replayed": (placement._is_outdated, "entry.generation < state.generation", "False"),
    "S11-sealed-segment-replayed": (placement._is_outdated, "is_sealed or ", ""),
    "S11-accepted-loss-replayed": (LogManager.accept_loss, "log.invalidate_journal_entries()", "pass"),
    "S12-replay-not-flushed": (placement._write, "file.sync()", "pass"),
    "S12-page-cache-trusted": (
        placement._write,
        "in entries:",
        "in absent_entries(fs, path.rpartition('/')[0], entries):",
    ),
    "S12-journal-kept": (replay.replay, "journal.remove()", "pass"),
    "S12-loss-stored-late": (replay.replay, "lossy.add({", "journal.remove(); lossy.add({"),
    "S13-size-ignored": (decode_journal, "len(view) != size", "False"),
    "S13-missing-file-ignored": (JournalFile.read, "if missing else", "if False else"),
    "S14-not-announced": (JournalFile.create, "self.data_dir, True", "self.data_dir, False"),
    "S14-new-file-not-flushed": (JournalFile.create, "file.sync()", "pass"),
    "S14-name-not-flushed": (JournalFile._rename, "self._fs.sync_dir(self.data_dir)", "pass"),
    "S14-kept-at-a-clean-stop": (LogManager.close_all, "self.journal.remove()", "pass"),
}
FIRST_SEEDS = {
    "S10-refused-group-acknowledged": 64,
    "S11-sealed-segment-replayed": 13,
    "S11-truncated-without-a-sync": 39,
    "S12-page-cache-trusted": 23,
    "S12-loss-stored-late": 13,
    "S13-missing-file-ignored": 51,
    "S13-size-ignored": 71,
}
"""The first seed to try for mutants that few seeds detect."""


def test_acknowledged_records_survive():
    assert sum(run_seed(SEED * SEEDS + seed, simulation="journal") for seed in range(SEEDS)) > SEEDS


def recover_a_truncated_log_without_its_state():
    """Few seeds reach this case, in which a replica is damaged but not lossy."""
    sim, partition = JournalSim(0), PARTITIONS[0]
    sim.write_and_wait(partition, 8)
    sim.checkpoint(partition)
    sim.broker.logs[partition].truncate_to(3)
    sim.models[partition].truncated(3)
    sim.fs.crash()
    sim.fs.unlink("/data/t-0/log.state")
    sim.without_state = partition
    sim.start()
    assert partition in sim.broker.report.damaged


def test_a_damaged_replica_keeps_its_records():
    recover_a_truncated_log_without_its_state()
    empties_the_file = FunctionEdit(
        Recovery._recover_active, "raise corrupt(", "self._fs.open_append(segment.path).truncate(0); raise corrupt("
    )
    with empties_the_file.applied(), pytest.raises(AssertionError, match=r"lack the acknowledged offsets \[0, 1, 2\]"):
        recover_a_truncated_log_without_its_state()


@pytest.mark.parametrize("name", MUTANTS)
def test_every_mutant_applies_to_the_current_source(name):
    edit = FunctionEdit(*MUTANTS[name])
    original = edit.function.__code__
    with edit.applied():
        assert edit.function.__code__ is not original


@pytest.mark.heavy
@pytest.mark.parametrize("name", MUTANTS)
def test_a_broken_rule_is_detected(name):
    first = SEED * MUTANT_SEEDS + FIRST_SEEDS.get(name, 0)
    with FunctionEdit(*MUTANTS[name]).applied(), pytest.raises(AssertionError, match="replay: python") as failure:
        for seed in range(first, first + MUTANT_SEEDS):
            run_seed(seed, simulation="journal")
    check_detection(failure.value)
    print(name, str(failure.value).partition("\n")[0][:150])
