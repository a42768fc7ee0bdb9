"""Determinism, regression seeds and mutants of the Raft simulation."""

from __future__ import annotations

import random

import pytest

from tests.sim.raft.mutants import EDITS, MUTANTS, hunt
from tests.sim.raft.run import run_seed
from tests.support.seed import FIRST

QUICK = (
    "OwnEntriesCountAtOnce",
    "GenerationsIgnored",
    "OldTermsCommitByCounting",
    "UndurableAcknowledged",
    "TermShownEarly",
    "StaleSnapshotInstalled",
    "TruncatesAfterEveryAppend",
    "NoConsistencyCheck",
    "CommitBeyondMatched",
    "ConflictsKept",
    "InstallCommitsAtOnce",
    "MarkerWithoutTarget",
    "RejoiningCounts",
    "ObserverCommits",
    "ObserverCampaigns",
    "ObserverAskedToVote",
    "VoteNotStored",
    "TermNotLoaded",
    "RejoinSkipped",
)
"""Mutants that a few seeds catch; `tests.sim.raft.mutants` runs them all."""


@pytest.mark.parametrize("seed", [5, 99])
def test_the_same_seed_gives_the_same_trace(seed: int) -> None:
    first, second = run_seed(seed, 1500), run_seed(seed, 1500)
    assert (first.digest, first.steps, first.counts) == (second.digest, second.steps, second.counts)
    assert first.digest != run_seed(seed + 1, 1500).digest


@pytest.mark.parametrize(
    ("seed", "story"),
    [
        (1797976593106, "an old leader's entry is acknowledged where a new one has committed another (the oracle)"),
    ],
)
def test_found(seed: int, story: str) -> None:
    assert run_seed(seed).checker.acknowledged, story


@pytest.mark.parametrize("name", EDITS)
def test_every_mutant_applies_to_the_current_source(name: str) -> None:
    edit = EDITS[name]
    original = getattr(edit.owner, edit.method)
    with edit.applied():
        assert getattr(edit.owner, edit.method) is not original


@pytest.mark.parametrize("name", random.Random(FIRST).sample(QUICK, 3))
def test_a_rule_switched_off_is_caught(name: str) -> None:
    assert name in MUTANTS
    assert hunt(name, FIRST, 400) is not None, f"{name} was not caught: python -m tests.sim.raft.mutants --only {name}"
