"""What the log start offset and sealed segments mean for deletions, compaction and the journal."""

from types import SimpleNamespace

import pytest

from flyq.records.header import TRANSACTIONAL, parse_header
from flyq.storage.journal.placement import absent_entries
from flyq.storage.log.log_state import read_state
from tests.support.replica.replicas import batch
from tests.support.storage.compacted_log import append, begin, fill
from tests.support.storage.journaled_logs import PARTITIONS, JournaledLogs
from tests.support.storage.sim_filesystem import SimFileSystem


@pytest.fixture
def fs():
    return SimFileSystem(1)


@pytest.fixture
def log(fs):
    """Two sealed segments of four records each, in epoch 1."""
    made = JournaledLogs(fs).create(PARTITIONS[0])
    for _ in range(2):
        fill(made, 4)
    return made


def test_the_log_is_flushed_only_if_its_start_would_pass_the_flushed_offset(log):
    append(log, b"k", b"v")
    log.advance_log_start(8)
    assert log.flushed_offset == 8
    log.advance_log_start(9)
    assert log.flushed_offset == 9


def test_deleting_a_segment_never_lowers_the_start(log):
    log.advance_log_start(6)
    log.delete_segments(1)
    assert log.log_start_offset == 6


def test_deleting_a_segment_advances_the_start_in_the_latest_epoch(log):
    log.delete_segments(1)
    assert (log.log_start_offset, log.log_start_advanced_in_epoch) == (4, 1)


def test_compaction_discards_transactional_batches_below_the_start_without_knowing_their_outcome(log):
    log.advance_log_start(2)
    plain = parse_header(batch(0, 1))
    compaction = begin(log)
    assert compaction._is_discarded(plain._replace(attributes=TRANSACTIONAL, producer_id=7))
    assert not compaction._is_discarded(plain)


@pytest.mark.parametrize(("segment", "is_needed"), [(4, False), (8, True)])
def test_a_journal_entry_is_needed_only_for_the_active_segment(fs, log, segment, is_needed):
    entry = SimpleNamespace(
        segment=segment, generation=read_state(fs, log.directory).generation, position=0, data=b"other bytes"
    )
    assert bool(absent_entries(fs, log.directory, [entry])) == is_needed
