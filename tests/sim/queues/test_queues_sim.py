"""Fixed seeds and mutants of the share group simulation."""

from __future__ import annotations

import pytest

from tests.sim.queues.mutants import DRIVER_MUTANTS, DRIVER_TESTS, MUTANTS, hunt
from tests.sim.queues.run import STEPS, run_seed
from tests.support.seed import FIRST

QUICK = [
    "q1_locked_records_are_not_stored",
    "q3_repeats_do_not_wait",
    "q4_a_successor_does_not_wait",
    "q5_a_leader_change_ends_locks",
    "q5_late_accepts_are_refused",
    "q6_a_return_uses_an_attempt",
    "q10_recoveries_are_ignored",
    "q11_new_records_precede_retries",
    "q15_the_cursor_is_not_stored",
    "q19_undelivered_jobs_stay",
]
"""Mutants that a few seeds detect; `tests.sim.queues.mutants` runs them all."""


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(FIRST, FIRST + 40))
def test_no_rule_is_violated(seed: int) -> None:
    assert run_seed(seed).steps >= STEPS  # a violation raises


def test_a_released_job_that_a_late_accept_has_finished_is_not_a_due_retry() -> None:
    world = run_seed(20270111, 160, planned=False, faults=("stall_leader", "pause_client"), parks=False)
    assert world.counts["retry ended by a late accept"]


@pytest.mark.slow
def test_the_same_seed_gives_the_same_trace() -> None:
    first, second, other = (repr(run_seed(seed).trace) for seed in (4711, 4711, 4712))
    assert first == second != other


@pytest.mark.slow
@pytest.mark.parametrize("name", QUICK)
def test_a_mutant_is_detected(name: str) -> None:
    assert hunt(name, FIRST, 100) is not None


def test_every_rule_has_a_mutant() -> None:
    assert {name.partition("_")[0] for name in MUTANTS} == {"o12", *(f"q{number}" for number in (*range(1, 17), 19))}


def test_every_mutant_applies_to_the_current_source() -> None:
    for mutant in MUTANTS.values():
        with mutant.edit.applied():
            pass
    for edit, test in DRIVER_MUTANTS.values():
        with edit.applied():
            assert f"def {test}(" in DRIVER_TESTS.read_text()
