"""Determinism and mutants of the replication simulation."""

from __future__ import annotations

import ast
import inspect
import re
from functools import reduce
from random import Random

import pytest

from tests.sim.replication.mutants import MUTANTS, TRAPS, hunt
from tests.sim.replication.run import run_seed
from tests.support.seed import FIRST, SEED

QUICK = [
    "f3_previous_record_is_not_checked",
    "f4_overlap_epochs_are_not_checked",
    "f6_unflushed_is_acknowledged",
    "f11_leader_policy_is_ignored",
    "l1_pending_writes_succeed",
    "l4_matched_counts_as_flushed",
    "l5_proposed_members_do_not_count",
    "l5_watermark_ignores_min_isr",
    "l5_leader_counts_unflushed_records",
    "c1_reads_beyond_the_watermark",
    "b2_incarnations_are_ignored",
    "l10_start_beyond_the_watermark",
    "m5_min_isr_change_skips_partitions",
    "p1_epochs_are_reused",
    "p2_startup_restores_nothing",
    "p2_truncation_keeps_producer_state",
    "p3_duplicates_are_appended",
    "p3_gaps_are_accepted",
    "p3_old_epochs_are_accepted",
    "p3_duplicates_are_acknowledged_early",
]
"""Mutants that are detected within a few seeds. `mutants.py` runs all of them."""


@pytest.mark.slow
def test_the_same_seed_gives_the_same_trace() -> None:
    first, second = run_seed(4711, 800, raft=False), run_seed(4711, 800, raft=False)
    assert (first.digest, first.steps, first.counts) == (second.digest, second.steps, second.counts)
    assert first.digest != run_seed(4712, 800, raft=False).digest


@pytest.mark.extended_except("p1_")
@pytest.mark.slow
@pytest.mark.parametrize("name", Random(SEED).sample(QUICK, 2))
def test_a_mutant_is_detected(name: str) -> None:
    assert hunt(name, FIRST, 100) is not None, f"{name} is not noticed in 100 seeds"


@pytest.mark.extended_except("l6_min_isr")
@pytest.mark.interpreted
@pytest.mark.slow
@pytest.mark.parametrize("name", ["l6_flushes_are_not_rechecked", "l6_min_isr_is_not_rechecked"])
def test_an_acknowledgement_under_outdated_settings_is_detected(name: str) -> None:
    found = hunt(name, 100_000, 60)
    assert found is not None and "I9" in found.violation
    run_seed(100_000 + found.seeds - 1, raft=False, trap=TRAPS[name])  # the trap alone violates nothing


@pytest.mark.slow
def test_every_mutant_is_documented() -> None:
    assert len(MUTANTS) >= 25
    assert all(make.__doc__ for make in MUTANTS.values())
    assert set(QUICK) <= set(MUTANTS)


@pytest.mark.interpreted
@pytest.mark.slow
def test_every_mutant_has_its_targets() -> None:
    for name, make in MUTANTS.items():
        for target, attribute, _ in make():
            assert isinstance(target, dict) or hasattr(target, attribute), f"{name} no longer applies"


@pytest.mark.interpreted
@pytest.mark.slow
def test_every_mutant_uses_existing_attributes() -> None:
    """After a rename, a replacement method would otherwise set an unused attribute or raise AttributeError."""
    for module in {inspect.getmodule(make) for make in MUTANTS.values()}:
        for function in ast.walk(ast.parse(inspect.getsource(module))):
            if not isinstance(function, ast.FunctionDef):
                continue
            match = re.match(r"self: (\w+)", ast.unparse(function.args))
            if match is None or match[1] == "Any":
                continue
            owner = ast.unparse(function.args.args[0].annotation)
            cls = reduce(getattr, owner.split("."), module)
            known = {*dir(cls), *re.findall(r"self\.(\w+)", inspect.getsource(cls))}
            missing = set(re.findall(r"self\.(\w+)", ast.unparse(function))) - known
            assert not missing, f"{module.__name__}: {function.name} uses {missing}, which {owner} does not have"


@pytest.mark.slow
def test_requests_wait_for_rounds() -> None:
    assert any(run_seed(seed, raft=False).counts["round with waiting requests"] for seed in range(8))


@pytest.mark.extended
@pytest.mark.slow
def test_evicting_producers_duplicates_nothing() -> None:
    assert sum(run_seed(seed, evict=True).counts["producer evicted"] for seed in range(8)) > 0


@pytest.mark.interpreted
@pytest.mark.slow
@pytest.mark.parametrize("name", ["p2_snapshots_omit_evicted_ids", "p3_evicted_producers_are_accepted"])
def test_an_unsafe_eviction_is_detected(name: str) -> None:
    assert hunt(name, 100_000, 30) is not None


@pytest.mark.extended
@pytest.mark.slow
def test_different_settings_on_each_broker_violate_nothing() -> None:
    assert all(run_seed(seed, settings=True).counts["broker settings"] for seed in range(8))


@pytest.mark.extended
@pytest.mark.slow
def test_reassignments_violate_nothing() -> None:
    worlds = [run_seed(seed, moves=True) for seed in range(8)]
    assert all(sum(world.counts[kind] for world in worlds) for kind in ("move completed", "replica deleted"))


@pytest.mark.interpreted
@pytest.mark.slow
@pytest.mark.parametrize("name", Random(SEED).sample([name for name in MUTANTS if name.startswith("a")], 2))
def test_an_unsafe_reassignment_is_detected(name: str) -> None:
    assert hunt(name, 100_000, 200) is not None
