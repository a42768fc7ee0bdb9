"""Impaired brokers and quiet clusters in the replication simulation (I19, I20)."""

from __future__ import annotations

import pytest

from tests.sim.replication.mutants import hunt
from tests.sim.replication.run import run_seed
from tests.support.seed import FIRST

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("mode", [{"raft": False}, {"raft": True}, {"compact": True}], ids=["ideal", "raft", "compact"])
def test_the_cluster_serves_during_an_outage_and_then_goes_idle(mode):
    for seed in range(FIRST, FIRST + 20):
        counts = run_seed(seed, 600, moves=None, outage=True, **mode).counts
        if counts["probe served"] and counts["idle"] == 2:
            return
    pytest.fail("no seed had an outage")


def test_the_same_seed_gives_the_same_trace():
    first, second = (run_seed(4713, 400, raft=False, outage=True) for _ in range(2))
    assert (first.digest, first.counts) == (second.digest, second.counts)


@pytest.mark.extended_except("i19_")
@pytest.mark.interpreted
@pytest.mark.parametrize("name", ["i19_followers_are_polled", "i20_impaired_leaders_stay"])
def test_a_stall_is_detected(name):
    found = hunt(name, 100_000, 40)
    assert found is not None and ("I19" in found.violation or "I20" in found.violation)
