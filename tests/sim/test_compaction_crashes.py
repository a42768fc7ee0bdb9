"""A compacted log survives crashes: some seeds of `run_storage --what compaction`, regression seeds and mutants.

Set `FLYQ_SIM_SEEDS` and `FLYQ_SIM_STEPS` to run more seeds and steps.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import pytest

from flyq.storage.compaction import record_filter, swap
from flyq.storage.compaction.record_filter import CompactionFilter
from flyq.storage.log import log as log_module
from flyq.storage.log.log import Log
from flyq.storage.segment.segment import Segment
from tests.sim.compaction_sim import CompactionSim
from tests.sim.run_storage import STEPS, run_seed
from tests.support.seed import SEED

SEEDS = int(os.environ.get("FLYQ_SIM_SEEDS", "40"))
FIRST = SEED * SEEDS
RUN_STEPS = int(os.environ.get("FLYQ_SIM_STEPS", str(STEPS)))
PIECES = 2


def crashes(piece: int) -> int:
    return sum(run_seed(seed, RUN_STEPS, "compaction") for seed in range(FIRST + piece, FIRST + SEEDS, PIECES))


@pytest.mark.parametrize("piece", range(PIECES))
def test_compaction_removes_only_eligible_records(piece: int) -> None:
    """S8, S4, P2, I3, I14 over many seeds; a failure prints how to replay it."""
    assert crashes(piece) >= SEEDS // PIECES


@pytest.mark.parametrize(
    ("seed", "what"),
    [
        (1657, "the state that promises a swap was renamed, its folder not synced: the new files were dropped"),
        (1422, "deleted segments were still read after the log was begun anew"),
    ],
)
def test_regression_seeds(seed: int, what: str) -> None:
    assert run_seed(seed, what="compaction") > 0, what


def test_the_simulation_compacts() -> None:
    """Passes end, segments are swapped, over crashes too."""
    swaps = passes = 0
    for seed in range(8):
        sim = CompactionSim(seed)
        sim.run(60)
        swaps += sim.swaps
        passes += sim.passes
    assert swaps > 8
    assert passes > 4


def nothing(*_: object, **__: object) -> None:
    """What a rule does that is switched off."""


def _no_horizon(monkeypatch: pytest.MonkeyPatch) -> None:
    feed = CompactionFilter.feed

    def without(self: CompactionFilter, header: Any, batch: memoryview) -> Any:
        result = feed(self, header, batch)
        self.horizon = 0
        return result

    monkeypatch.setattr(CompactionFilter, "feed", without)


def _tombstones_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_module, "expired_below", lambda marks, config, now_ms: 2**40)


def _no_batches_of_producers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_module, "window_base_offsets", lambda rows: frozenset())


def _no_promise(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Log, "_commit_swap", nothing)


def _nothing_behind_is_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(swap, "_offset_of", lambda name: -1)


def _readers_are_not_told(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Segment, "retire", nothing)


def _holes_across_epochs(monkeypatch: pytest.MonkeyPatch) -> None:
    dig = CompactionFilter._extend_hole

    def one(self: CompactionFilter, header: Any, found: bytes | None = None) -> Any:
        return dig(self, header._replace(leader_epoch=self._hole[2]) if self._hole else header, found)

    monkeypatch.setattr(CompactionFilter, "_extend_hole", one)


def _oldest_instead_of_newest(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        record_filter.KeyMap, "newest", lambda self, keys: [0 if key is not None else -1 for key in keys]
    )


MUTANTS = {
    _no_horizon: 1,
    _tombstones_at_once: 1,
    _no_batches_of_producers: 1,
    _no_promise: 1,
    _nothing_behind_is_removed: 1,
    _readers_are_not_told: 7,
    _holes_across_epochs: 28,
    _oldest_instead_of_newest: 1,
}
"""Each mutant, and a seed that is known to detect it."""


def test_every_mutant_applies_to_the_current_source(monkeypatch: pytest.MonkeyPatch) -> None:
    for apply_mutant in MUTANTS:
        apply_mutant(monkeypatch)  # raises AttributeError if the patched name no longer exists


@pytest.mark.parametrize(("switch_off", "likely"), MUTANTS.items())
def test_a_mutant_is_detected(
    monkeypatch: pytest.MonkeyPatch, switch_off: Callable[[pytest.MonkeyPatch], None], likely: int
) -> None:
    """`likely`: a seed that noticed it once, so it is asked first."""
    switch_off(monkeypatch)
    with pytest.raises(AssertionError, match="replay: python -m tests"):
        for seed in (likely, *range(150)):
            run_seed(seed, what="compaction")
