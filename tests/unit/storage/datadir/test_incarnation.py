"""The state that one broker incarnation leaves for the next (B1, B3, B4)."""

from __future__ import annotations

import errno

import pytest

from flyq.model.ids import PartitionId
from flyq.storage.datadir.incarnation import CLEAN_FILE, INCARNATION_FILE, IncarnationTracker
from tests.support.sim_filesystem import SimFileSystem, SimulatedCrash

A, B = PartitionId(5, 0), PartitionId(5, 1)
NOBODY: frozenset[PartitionId] = frozenset()


def begin(fs: SimFileSystem) -> IncarnationTracker:
    return IncarnationTracker(fs, "/d", all_partitions=(A, B))


def directory(seed: int = 0) -> SimFileSystem:
    fs = SimFileSystem(seed)
    fs.make_dirs("/d")
    return fs


def test_the_first_incarnation_is_number_one_and_has_no_losses() -> None:
    life = begin(directory())
    assert (life.previous, life.incarnation, life.was_clean) == (0, 1, False)
    assert life.lossy.partitions == NOBODY and life.notes == []


def test_incarnations_rise_durably_and_above_what_the_cluster_knows() -> None:
    fs = directory()
    begin(fs)
    fs.crash("lose")
    life = begin(fs)
    assert (life.previous, life.incarnation) == (1, 2)
    assert life.raise_incarnation(above=10) == 11
    assert life.raise_incarnation(above=0) == 12
    fs.crash("lose")
    assert begin(fs).incarnation == 13


def test_a_clean_stop_loses_nothing_even_over_a_power_cut() -> None:
    life = begin(cleanly_stopped())
    assert life.was_clean and life.lossy.partitions == NOBODY
    assert life.unflushed.partitions == {A}  # its policy still leaves appends unflushed


def cleanly_stopped() -> SimFileSystem:
    """A data directory after a clean stop and a reboot."""
    fs = directory()
    life = begin(fs)
    life.unflushed.add([A])
    life.record_clean_shutdown()
    fs.crash("lose")
    return fs


@pytest.mark.parametrize("kind", ["create", "append", "sync", "rename", "sync_dir", "unlink"])
def test_a_clean_stop_still_counts_after_a_start_that_met_a_full_disk(kind: str) -> None:
    """Found in review: the clean file was gone before the new incarnation had found room."""
    fs = cleanly_stopped()
    fs.fail(kind, error=errno.ENOSPC)
    with pytest.raises(OSError, match="No space"):
        begin(fs)
    assert begin(fs).lossy.partitions == NOBODY


def test_a_clean_stop_still_counts_after_a_start_that_was_killed_at_any_step() -> None:
    stopped = cleanly_stopped()
    twin = stopped.fork(0)
    begin(twin)
    for step in range(1, twin.operations - stopped.operations + 1):
        fs = stopped.fork(step)
        fs.crash_at(step)
        with pytest.raises(SimulatedCrash):
            begin(fs)
        fs.kill()
        assert begin(fs).lossy.partitions == NOBODY, step


def test_the_clean_file_counts_once() -> None:
    """B4: deleted at start."""
    fs = directory()
    life = begin(fs)
    life.unflushed.add([A])
    life.record_clean_shutdown()
    begin(fs)
    assert not fs.exists(f"/d/{CLEAN_FILE}")
    fs.crash("lose")  # the second incarnation crashes
    life = begin(fs)
    assert not life.was_clean and life.lossy.partitions == {A}


def test_a_killed_process_loses_nothing_a_power_cut_loses_the_unflushed() -> None:
    fs = directory()
    begin(fs).unflushed.add([B])
    fs.kill()
    assert begin(fs).lossy.partitions == NOBODY
    fs.crash("lose")
    assert begin(fs).lossy.partitions == {B}


def test_the_lossy_set_stays_until_it_is_cleared() -> None:
    """A second crash must not wash the first one clean."""
    fs = directory()
    begin(fs).unflushed.add([A])
    fs.crash("lose")
    assert begin(fs).lossy.partitions == {A}
    fs.kill()
    life = begin(fs)
    assert life.lossy.partitions == {A}
    life.record_clean_shutdown()
    life = begin(fs)
    assert life.was_clean and life.lossy.partitions == {A}
    life.lossy.replace(NOBODY)
    fs.kill()
    assert begin(fs).lossy.partitions == NOBODY


def test_a_crash_at_any_step_of_starting_forgets_no_loss() -> None:
    start = directory()
    begin(start).unflushed.add([A])
    start.crash("lose")
    twin = start.fork(0)
    before = twin.operations
    begin(twin)
    steps = twin.operations - before
    assert steps > 8
    for step in range(1, steps + 1):
        for seed in range(20):
            fs = start.fork(seed)
            fs.crash_at(step)
            with pytest.raises(SimulatedCrash):
                begin(fs)
            if seed % 2:
                fs.kill()
            else:
                fs.crash()
            assert begin(fs).lossy.partitions == {A}


def test_a_crash_at_any_step_of_stopping_is_clean_or_not_but_never_half() -> None:
    outcomes = set()
    for step in range(1, 6):
        for seed in range(20):
            fs = directory(seed)
            life = begin(fs)
            life.unflushed.add([A])
            fs.crash_at(step)
            with pytest.raises(SimulatedCrash):
                life.record_clean_shutdown()
            fs.crash()
            life = begin(fs)
            outcomes.add((life.was_clean, life.lossy.partitions))
    assert outcomes == {(True, NOBODY), (False, frozenset({A}))}


@pytest.mark.parametrize("name", [INCARNATION_FILE, CLEAN_FILE])
def test_damaged_files_count_as_a_crash_of_the_machine(name: str) -> None:
    fs = directory()
    life = begin(fs)
    life.unflushed.add([A])
    life.record_clean_shutdown()
    fs.crash()
    fs.flip_bit(f"/d/{name}")
    life = begin(fs)
    assert not life.was_clean and life.lossy.partitions == {A}
    assert any(f"/d/{name}" in note for note in life.notes)


def test_a_damaged_marker_makes_every_partition_suspect() -> None:
    fs = directory()
    begin(fs).unflushed.add([A])
    fs.crash()
    fs.flip_bit("/d/unflushed")
    life = begin(fs)
    assert life.lossy.partitions == {A, B}
    assert any("/d/unflushed" in note for note in life.notes)


def test_every_incarnation_since_the_last_register_is_named_with_its_nonce() -> None:
    """B1: Register lists every incarnation that may be the one the cluster knows."""
    fs = directory()
    life = begin(fs)
    first = (1, life.nonce)
    assert life.tried == (first,) and len(life.nonce) == 16
    life.registered()
    fs.crash("lose")
    life = begin(fs)
    second = (2, life.nonce)
    assert life.tried == (first, second), "the life that was registered, and this one"
    life.raise_incarnation(above=7)
    assert life.tried == (first, second, (8, life.nonce))
    life.registered()
    assert life.tried == ((8, life.nonce),)
    assert begin(fs).tried[0] == (8, life.nonce)
