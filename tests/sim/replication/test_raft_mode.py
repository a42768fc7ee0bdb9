"""The replication simulation with real Raft: fixed seeds and determinism."""

from __future__ import annotations

import pytest

from tests.sim.replication.raft_world import RaftWorld
from tests.sim.replication.run import run_seed

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", [6, 11])
def test_the_same_seed_gives_the_same_trace(seed: int) -> None:
    first, second = run_seed(seed, 800, raft=True), run_seed(seed, 800, raft=True)
    assert (first.digest, first.steps, first.counts) == (second.digest, second.steps, second.counts)
    assert first.digest != run_seed(seed + 1, 800, raft=True).digest


def test_every_third_seed_has_the_real_raft() -> None:
    assert [isinstance(run_seed(seed, 1), RaftWorld) for seed in (0, 1, 2, 3)] == [True, False, False, True]


@pytest.mark.parametrize(
    ("seed", "description"),
    [
        (2123, "a follower was reset within a batch, after a push without records"),
        (400_001_030, "a bit flipped in a replica that an in-flight acknowledgement counted"),
        (300_001_105, "a power cut lost records that an in-flight acknowledgement counted"),
        (1078, "an ack waited for metadata while a bit of the leader's durable replica flipped"),
    ],
    ids=str,
)
def test_regression_seeds(seed: int, description: str) -> None:
    run_seed(seed, 1500, raft=True)
