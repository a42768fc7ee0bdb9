"""The log survives crashes: some seeds of `run_storage`, and regression seeds.

Set `FLYQ_SIM_SEEDS` and `FLYQ_SIM_STEPS` to run more seeds and steps (`make sim SEEDS=... STEPS=...`).
"""

from __future__ import annotations

import os

import pytest

from tests.sim.run_storage import STEPS, run_seed
from tests.sim.storage_sim import StorageSim
from tests.support.mutation import check_detection
from tests.support.seed import SEED

SEEDS = int(os.environ.get("FLYQ_SIM_SEEDS", "300"))
FIRST = SEED * SEEDS
RUN_STEPS = int(os.environ.get("FLYQ_SIM_STEPS", str(STEPS)))
SHARDS = 6


def crashes(simulation: str, shard: int) -> int:
    return sum(run_seed(seed, RUN_STEPS, simulation) for seed in range(FIRST + shard, FIRST + SEEDS, SHARDS))


@pytest.mark.extended_except(first=2)
@pytest.mark.slow
@pytest.mark.parametrize("shard", range(SHARDS))
def test_a_recovered_log_matches_the_written_records(shard: int) -> None:
    """I3, I14, I16 over many seeds; a failure prints how to replay it."""
    assert crashes("log", shard) >= SEEDS // SHARDS  # the faults took effect


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "bug"),
    [
        (4, "a truncation at an indexed batch left its entry beyond the end of the segment"),
        (27, "a crash between the two index files: the offset index was trusted without the time index"),
        (76, "a flipped delta made a batch reach beyond the log's end, and the reader waited for ever"),
        (33, "the same, in another byte"),
        (4630, "a high watermark beyond a lost tail came back after other records reused the offsets"),
        (584, "an append that failed came back after the log's start had moved"),
        (1974, "one of two failed appends came back"),
        (1797968792668, "model bug: a refused append came back after a kill, without the broker's startup sync"),
        (1795594442906, "model bug: a lost batch counted as the last use of an expired producer"),
    ],
)
def test_regression_seeds(seed: int, bug: str) -> None:
    assert run_seed(seed) > 0, bug


@pytest.mark.extended_except(first=2)
@pytest.mark.slow
@pytest.mark.parametrize("shard", range(SHARDS))
def test_a_broker_finds_its_partitions_and_reports_its_losses(shard: int) -> None:
    """B1, B3, B4 over many seeds."""
    assert crashes("manager", shard) >= SEEDS // SHARDS


@pytest.mark.slow
def test_a_run_is_repeatable() -> None:
    runs = []
    for _ in range(2):
        sim = StorageSim(11)
        sim.run(40)
        runs.append((sim.trace, sim.fs.all_files()))
    assert runs[0] == runs[1]


FIRST_SEEDS = {"flyq.storage.log.recovery.drop_snapshots": 300}
"""The first seed to try for mutants that few seeds detect."""


def no_op(*_: object, **__: object) -> None:
    """Replaces a function that a mutant disables."""


MUTANTS = [
    ("tests.support.storage.sim_disk.FileNode.sync", "log"),  # a disk that ignores fsync
    ("flyq.storage.segment.segment.Segment.sync", "log"),
    ("flyq.storage.segment.segment.Segment._undo_write", "log"),
    ("flyq.storage.segment.active_index.ActiveIndex.drop_from", "log"),
    ("flyq.storage.producers.snapshot.replay_batches", "log"),  # P2
    ("flyq.storage.log.recovery.drop_snapshots", "log"),  # P2
    ("flyq.storage.log.log.prepare_reset", "log"),  # F6
    ("flyq.storage.log.producer_state.write_snapshot", "log"),  # P2
    ("flyq.storage.manager.LogManager.mark_unflushed", "manager"),  # B3
    ("flyq.storage.datadir.manifest.Manifest.remove", "manager"),  # B1
    ("flyq.storage.datadir.markers.Marker.add", "manager"),  # B3
]
"""Each function that is replaced by a no-op, and the simulation that must detect it."""


@pytest.mark.interpreted
def test_every_mutant_applies_to_the_current_source(monkeypatch: pytest.MonkeyPatch) -> None:
    for function, _ in MUTANTS:
        monkeypatch.setattr(function, no_op)  # raises AttributeError if the function no longer exists


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(("function", "simulation"), MUTANTS)
def test_a_skipped_step_is_detected(monkeypatch: pytest.MonkeyPatch, function: str, simulation: str) -> None:
    """The simulation detects each disabled function."""
    monkeypatch.setattr(function, no_op)
    first = FIRST_SEEDS.get(function, 0)
    with pytest.raises(AssertionError, match="replay: python -m tests") as failure:
        for seed in range(first, first + 60):
            run_seed(seed, simulation=simulation)
    check_detection(failure.value)
