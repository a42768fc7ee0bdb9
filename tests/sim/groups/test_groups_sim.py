"""Fixed seeds and mutants of the consumer group simulation."""

from __future__ import annotations

from random import Random

import pytest

from tests.sim.groups.mutants import MUTANTS, applied, hunt
from tests.sim.groups.run import run_seed
from tests.support.seed import FIRST, SEED

QUICK = [
    "o1_member_commits_are_not_validated",
    "o1_previous_is_not_compared",
    "o2_no_barrier",
    "o4_restart_keeps_the_leader_epoch",
    "o4_release_is_not_awaited",
    "o4_stale_coordinator_commands_are_applied",
    "o4_partitions_have_many_owners",
]
"""Mutants that a few seeds detect; `tests.sim.groups.mutants` runs them all."""
QUICK_KAFKA = [
    "o6_responses_are_not_held",
    "o7_join_does_not_wait",
    "o8_null_means_nothing_owned",
    "o11_a_lost_race_is_fatal",
    "o11_an_empty_group_keeps_its_protocol",
    "o13_release_is_not_awaited",
]


@pytest.mark.extended_except(first=10)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(FIRST, FIRST + 30))
def test_no_invariant_is_violated(seed: int) -> None:
    run_seed(seed, steps=2000)


@pytest.mark.extended_except(first=2)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(FIRST, FIRST + 6))
def test_no_invariant_is_violated_with_kafka_clients(seed: int) -> None:
    run_seed(seed, steps=2000, kafka=True)


@pytest.mark.extended_except(first=2)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(FIRST, FIRST + 6))
def test_no_invariant_is_violated_with_pauses(seed: int) -> None:
    run_seed(seed, steps=2000, pauses=True)


@pytest.mark.extended_except("o6_", "o7_", "o13_")
@pytest.mark.slow
@pytest.mark.parametrize("name", QUICK_KAFKA)
def test_kafka_mutant_is_detected(name: str) -> None:
    assert hunt(name, FIRST, 40, 2000) is not None


@pytest.mark.slow
def test_regression_seeds() -> None:
    """A bug in the simulation: a second, shorter pause made a paused consumer count as running."""
    run_seed(279_000_808, 2000)


@pytest.mark.slow
def test_a_group_recovers_from_a_delayed_subscription_change() -> None:
    run_seed(91_271_972, 1500)


@pytest.mark.slow
def test_the_same_seed_gives_the_same_trace() -> None:
    first, second = run_seed(4711, 800), run_seed(4711, 800)
    assert (first.digest, first.steps, first.counts) == (second.digest, second.steps, second.counts)
    assert first.digest != run_seed(4712, 800).digest


@pytest.mark.slow
@pytest.mark.parametrize("name", Random(SEED).sample(QUICK, 2))
def test_a_mutant_is_detected(name: str) -> None:
    assert hunt(name, FIRST, 40, 2000) is not None, f"{name} is not detected in 40 seeds"


@pytest.mark.parametrize("name", MUTANTS)
def test_every_mutant_applies_to_the_current_source(name: str) -> None:
    """Patching raises AttributeError if a patched name no longer exists."""
    with applied(name):
        pass


def test_every_mutant_is_documented() -> None:
    assert len(MUTANTS) >= 25
    assert all(make.__doc__ for make in MUTANTS.values())
    assert set(QUICK) <= set(MUTANTS)
