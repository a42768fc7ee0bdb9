"""A compacted log survives crashes: some seeds of `run_storage --simulation compaction`, regression seeds and mutants.

Set `FLYQ_SIM_SEEDS` and `FLYQ_SIM_STEPS` to run more seeds and steps.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import pytest

from flyq.storage.compaction import record_filter, swap
from flyq.storage.compaction.record_filter import CompactionFilter
from flyq.storage.log import compaction as log_compaction
from flyq.storage.log.log import Log
from flyq.storage.segment.segment import Segment
from tests.sim.compaction_sim import CompactionSim
from tests.sim.run_storage import STEPS, run_seed
from tests.support.mutation import check_detection
from tests.support.seed import SEED

SEEDS = int(os.environ.get("FLYQ_SIM_SEEDS", "40"))
FIRST = SEED * SEEDS
RUN_STEPS = int(os.environ.get("FLYQ_SIM_STEPS", str(STEPS)))
SHARDS = 2


def crashes(shard: int) -> int:
    return sum(run_seed(seed, RUN_STEPS, "compaction") for seed in range(FIRST + shard, FIRST + SEEDS, SHARDS))


@pytest.mark.slow
@pytest.mark.parametrize("shard", range(SHARDS))
def test_compaction_removes_only_eligible_records(shard: int) -> None:
    """S8, S4, P2, I3, I14 over many seeds; a failure prints how to replay it."""
    assert crashes(shard) >= SEEDS // SHARDS


@pytest.mark.slow
@pytest.mark.parametrize(
    ("seed", "bug"),
    [
        (1657, "the directory was not synced after a swap was committed, so the new files were lost"),
        (1422, "deleted segments were still read after the log was reset"),
    ],
)
def test_regression_seeds(seed: int, bug: str) -> None:
    assert run_seed(seed, simulation="compaction") > 0, bug


@pytest.mark.slow
def test_the_simulation_compacts() -> None:
    """The simulation completes passes and swaps segments, despite crashes."""
    swaps = passes = 0
    for seed in range(8):
        sim = CompactionSim(seed)
        sim.run(60)
        swaps += sim.swaps
        passes += sim.passes
    assert swaps > 8
    assert passes > 4


def no_op(*_: object, **__: object) -> None:
    """Replaces a function that a mutant disables."""


def _no_horizon(monkeypatch: pytest.MonkeyPatch) -> None:
    feed = CompactionFilter.feed_run

    def feed_without_horizon(self: CompactionFilter, run: memoryview) -> Any:
        result = feed(self, run)
        self.tombstone_horizon = 0
        return result

    monkeypatch.setattr(CompactionFilter, "feed_run", feed_without_horizon)


def _tombstones_expire_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_compaction, "expired_below", lambda marks, config, now_ms: 2**40)


def _producer_batches_are_not_protected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_compaction, "window_base_offsets", lambda rows: frozenset())


def _swap_is_not_committed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Log, "_commit_swap", no_op)


def _replaced_segments_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(swap, "_offset_of", lambda name: -1)


def _segments_are_not_retired(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Segment, "retire", no_op)


def _holes_across_epochs(monkeypatch: pytest.MonkeyPatch) -> None:
    extend_hole = CompactionFilter._extend_hole

    def ignore_epoch(self: CompactionFilter, header: Any, found: bytes | None = None) -> Any:
        return extend_hole(self, header._replace(leader_epoch=self._hole[2]) if self._hole else header, found)

    monkeypatch.setattr(CompactionFilter, "_extend_hole", ignore_epoch)


def _oldest_instead_of_newest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(record_filter.KeyMap, "latest_in_body", no_op)
    monkeypatch.setattr(record_filter.KeyMap, "filter_run", no_op)
    monkeypatch.setattr(
        record_filter.KeyMap, "newest", lambda self, keys: [0 if key is not None else -1 for key in keys]
    )


MUTANTS = {
    _no_horizon: 1,
    _tombstones_expire_immediately: 1,
    _producer_batches_are_not_protected: 1,
    _swap_is_not_committed: 1,
    _replaced_segments_are_kept: 1,
    _segments_are_not_retired: 7,
    _holes_across_epochs: 28,
    _oldest_instead_of_newest: 1,
}
"""Each mutant, and a seed that is known to detect it."""


@pytest.mark.interpreted
def test_every_mutant_applies_to_the_current_source(monkeypatch: pytest.MonkeyPatch) -> None:
    for apply_mutant in MUTANTS:
        apply_mutant(monkeypatch)  # raises AttributeError if the patched name no longer exists


@pytest.mark.slow
@pytest.mark.interpreted
@pytest.mark.parametrize(("apply_mutant", "known_seed"), MUTANTS.items())
def test_a_mutant_is_detected(
    monkeypatch: pytest.MonkeyPatch, apply_mutant: Callable[[pytest.MonkeyPatch], None], known_seed: int
) -> None:
    """`known_seed` has detected the mutant before, so it is tried first."""
    apply_mutant(monkeypatch)
    with pytest.raises(AssertionError, match="replay: python -m tests") as failure:
        for seed in (known_seed, *range(150)):
            run_seed(seed, simulation="compaction")
    check_detection(failure.value)
