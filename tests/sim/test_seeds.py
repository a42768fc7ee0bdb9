"""A fixed range of seeds of the storage, Raft and replication simulations."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import pytest

from tests.sim.background import seed_calls
from tests.sim.raft.run import run_seed as run_raft
from tests.sim.replication.run import run_seed as run_replication
from tests.sim.run_storage import run_seed as run_storage

SIMULATIONS = {
    "storage": (run_storage, 200),
    "compaction": (partial(run_storage, what="compaction"), 60),
    "raft": (run_raft, 100),
    "replication": (run_replication, 120),
}


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.ahead(*seed_calls(*work))) for name, work in SIMULATIONS.items()]
)
def test_no_invariant_is_violated(name: str, ahead: Sequence[str]) -> None:
    assert not any(ahead), "\n".join(ahead)
