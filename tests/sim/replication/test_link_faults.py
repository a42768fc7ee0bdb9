"""Partial network faults in the simulation (I21). `make sim` runs all of them."""

from __future__ import annotations

from random import Random

import pytest

from tests.sim.replication.link_faults import FAULTS, run_fault
from tests.sim.replication.link_mutants import MUTANTS, hunt
from tests.support.seed import FIRST, SEED

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "name", ["controller: raft slow out", "all: full, then a power cut", *Random(SEED).sample(list(FAULTS), 4)]
)
def test_the_cluster_serves_and_reports_the_link(name):
    assert run_fault(name, FIRST, writes=True).counts["idle"] == 1


@pytest.mark.extended_except(first=6)
@pytest.mark.interpreted
@pytest.mark.parametrize("name", MUTANTS)
def test_a_fault_is_survived_only_with_its_rule(name):
    run_fault(MUTANTS[name].fault, FIRST, writes=False)
    assert hunt(name, FIRST) is not None
