"""Tiered topics in the replication simulation: a few seeds, and mutants that are caught quickly."""

from __future__ import annotations

import pytest

from tests.sim.replication.tiered import run_tiered
from tests.sim.replication.tiered_mutants import MUTANTS, hunt
from tests.support.seed import FIRST

pytestmark = pytest.mark.slow

CAUGHT_QUICKLY = ("u3", "u6", "u7", "u9", "u15", "u18")


def test_no_invariant_is_violated() -> None:
    for seed in range(FIRST, FIRST + 2):
        assert run_tiered(seed, 1500).steps > 0


@pytest.mark.interpreted
def test_every_mutant_applies() -> None:
    for edit in MUTANTS.values():
        with edit.applied():
            assert edit.old != edit.new


@pytest.mark.heavy
@pytest.mark.interpreted
@pytest.mark.parametrize("name", [name for name in MUTANTS if name.startswith(CAUGHT_QUICKLY)])
def test_a_mutant_is_detected(name: str) -> None:
    assert hunt(name, 0, 60) is not None
