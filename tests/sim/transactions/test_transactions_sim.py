"""Fixed seeds and mutants of the transaction simulation."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest

from flyq.metadata.commands.commands import DeleteTopic
from flyq.records.isolation import visibility
from tests.sim.replication.faults import Faults
from tests.sim.transactions.mutants import MUTANTS, Mutant, applied, hunt
from tests.sim.transactions.run import run_seed
from tests.sim.transactions.workers import PROTOCOLS
from tests.support.mutation import FunctionEdit
from tests.support.seed import FIRST, SEED

pytestmark = pytest.mark.interpreted


QUICK = [
    "t2_init_leaves_the_transaction_open",
    "t6_any_native_member_commits",
    "t6_refused_offsets_do_not_stop_the_commit",
    "t7_open_transactions_are_stable",
    "t8_files_lose_aborts",
    "t9_aborted_batches_survive",
    "t10_native_readers_get_aborted_batches",
    "t11_nothing_is_swept",
]
"""Mutants that a few seeds detect; `tests.sim.transactions.mutants` runs them all."""


@pytest.mark.extended_except("native", "version-2")
@pytest.mark.slow
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_no_invariant_is_violated(protocol: str) -> None:
    counts: Counter[str] = Counter()
    for seed in range(FIRST, FIRST + 9):
        counts += run_seed(seed, protocol=protocol).counts
    assert all(counts[kind] for kind in ("transaction committed", "attempt aborted", "record hidden", "record read"))


@pytest.mark.slow
def test_abandoned_offsets_commit_with_no_transaction() -> None:
    runs = [run_seed(seed, protocol="original", trap="late_offsets") for seed in range(FIRST, FIRST + 4)]
    assert any(world.counts["offsets abandoned"] for world in runs)


@pytest.mark.slow
def test_a_sole_replica_that_proves_corrupt_after_a_failed_flush_is_recovered() -> None:
    """Any change to the disk operations changes which seeds reach this, so search for one."""
    runs = (run_seed(seed, 600, compact=False, trap="failed_flush", backups=False) for seed in range(200))
    assert any(world.counts["corrupt sole replica restarted"] for world in runs)


@pytest.mark.slow
def test_no_commit_is_expected_after_the_last_topic_was_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    heal = Faults.heal

    def heal_and_delete_topics(self: Faults) -> None:
        heal(self)
        for topic_id in self.world.consensus.image.topics_by_id:
            self.world.propose(0, DeleteTopic(topic_id))

    monkeypatch.setattr(Faults, "heal", heal_and_delete_topics)
    assert not run_seed(FIRST, 300).partitions()


@pytest.mark.slow
def test_the_same_seed_gives_the_same_trace() -> None:
    first, second = run_seed(4711, 600), run_seed(4711, 600)
    assert (first.digest, first.steps, first.counts) == (second.digest, second.steps, second.counts)
    assert first.digest != run_seed(4712, 600).digest


@pytest.mark.heavy
@pytest.mark.parametrize("name", Random(SEED).sample(QUICK, 3))
def test_a_mutant_is_detected(name: str) -> None:
    assert hunt(name, FIRST, 60) is not None, f"{name} is not detected in 60 seeds"


@pytest.mark.slow
def test_a_crash_is_not_a_detection(monkeypatch: pytest.MonkeyPatch) -> None:
    crash = FunctionEdit(visibility.with_holes, "copied = 0", "assert False, 'T10: a crash'")
    monkeypatch.setitem(MUTANTS, "crash", Mutant([crash]))
    with applied("crash"), pytest.raises(AssertionError, match="a crash"):
        run_seed(0)
    assert hunt("crash", 0, 1) is None


@pytest.mark.parametrize("name", MUTANTS)
def test_every_mutant_applies_to_the_current_source(name: str) -> None:
    originals = [edit.function.__code__ for edit in MUTANTS[name].edits]
    with applied(name):
        assert all(edit.function.__code__ not in originals for edit in MUTANTS[name].edits)
    assert [edit.function.__code__ for edit in MUTANTS[name].edits] == originals


def test_every_mutant_names_a_rule_and_every_rule_has_one() -> None:
    assert {name.partition("_")[0] for name in MUTANTS} >= {f"t{number}" for number in range(1, 13)}
    assert set(QUICK) <= set(MUTANTS)
