"""Slow and demoted brokers in the simulation (I25, I26). `make sim` runs every scenario."""

from __future__ import annotations

import pytest

from tests.sim.replication.run import run_seed
from tests.sim.replication.slow_brokers import SCENARIOS
from tests.sim.replication.slow_mutants import DEMOTED, MARKED, MUTANTS, UPDATED, hunt, run_scenario
from tests.support.seed import FIRST

pytestmark = pytest.mark.slow


@pytest.mark.extended_except("operator")
@pytest.mark.parametrize("name", [DEMOTED, MARKED, "operator of 3, then full"])
def test_the_cluster_serves_when_a_second_broker_fails(name):
    assert run_scenario(name, FIRST).counts["probe served"]


@pytest.mark.extended_except(first=2)
@pytest.mark.parametrize("name", [name for name, scenario in SCENARIOS.items() if not scenario.second])
def test_no_broker_is_named(name):
    assert run_scenario(name, FIRST).counts["idle"] == 1


@pytest.mark.extended_except("network")
@pytest.mark.parametrize("name", [UPDATED, "network of 3, with a kill", "hot of 3, with a move"])
def test_automatic_demotion_is_no_worse_than_doing_nothing(name):
    assert run_scenario(name, FIRST).counts["acked"]


@pytest.mark.extended
def test_a_demoted_broker_that_wins_the_election_completes_the_failover():
    assert run_scenario("network of 3, with a kill", 2745285532).counts["acked"]


def test_arbitrary_demotions_break_no_invariant():
    runs = (run_seed(seed, moves=True, disks=True, demotions=True) for seed in range(FIRST, FIRST + 20))
    assert any(world.counts["demoted"] for world in runs)


@pytest.mark.heavy
@pytest.mark.interpreted
@pytest.mark.parametrize("name", MUTANTS)
def test_a_scenario_passes_only_with_its_rule(name):
    run_scenario(MUTANTS[name].scenario, 0)
    assert hunt(name) is not None
