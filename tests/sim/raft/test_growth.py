"""Growing from three voters to five after a power cut loses no committed entry (RF21)."""

from __future__ import annotations

import dataclasses
import random

import pytest

from flyq.raft.store.offline import require_rejoin
from tests.sim.raft.checks import Violation
from tests.sim.raft.config import SECOND, quiet, swarm
from tests.sim.raft.faults import FaultyCluster
from tests.sim.raft.node import DIRECTORY
from tests.support.seed import FIRST

pytestmark = pytest.mark.slow


def grow(cluster: FaultyCluster, *, rejoin: bool = True) -> None:
    for node in cluster.nodes:
        cluster.stop(node, power=True)
    for node in cluster.nodes[3:] if rejoin else ():
        require_rejoin(node.fs, DIRECTORY)
        node.full_on_disk = False
    cluster.founders, cluster.checker.voters = cluster.nodes, (0, 1, 2, 3, 4)


def grow_with_a_stale_majority(*, rejoin: bool) -> FaultyCluster:
    cluster = FaultyCluster(1, world=dataclasses.replace(quiet(), observers=2))
    cluster.run_for(4000)
    for a in (0, 1):
        for b in (2, 3, 4):
            cluster.cut[a, b] = cluster.cut[b, a] = 100 * SECOND
    cluster.run_for(5000)
    grow(cluster, rejoin=rejoin)
    cluster.run_for(10_000)
    return cluster


def test_new_voters_cannot_elect_an_old_voter_that_is_behind() -> None:
    cluster = grow_with_a_stale_majority(rejoin=True)
    assert [node.machine.leader for node in cluster.nodes] == [None] * 5
    cluster.heal()


def test_without_the_rejoin_a_stale_voter_is_elected() -> None:
    with pytest.raises(Violation, match="leader completeness"):
        grow_with_a_stale_majority(rejoin=False)


@pytest.mark.parametrize("seed", range(FIRST, FIRST + 3))
def test_growth_between_random_faults(seed: int) -> None:
    faults = dict.fromkeys(("kill", "power_cut", "torn_write", "split", "isolate", "slow_disk"), 1.0)
    cluster = FaultyCluster(seed, world=dataclasses.replace(swarm(random.Random(seed), 2), nodes=3, faults=faults))
    cluster.begin()
    for step in range(3000):
        cluster.step()
        if step == 1500:
            grow(cluster)
    cluster.heal()
    assert all(node.full_on_disk for node in cluster.nodes)
