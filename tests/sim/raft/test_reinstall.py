"""A node that is reinstalled from the directory of `cluster init` behaves like one that lost its disk (RF22)."""

from __future__ import annotations

import pytest

from flyq.raft.core.first_election import FirstElectionGuard
from flyq.raft.core.machine import Machine
from flyq.raft.machine_types import LoadedState, PeerUp, RaftConfig, Received
from flyq.raft.messages import VoteReply, VoteRequest
from flyq.raft.store.member_store import ACCEPT_LOSS_FILE
from tests.sim.raft.checks import Violation
from tests.sim.raft.config import SECOND, quiet
from tests.sim.raft.faults import FaultyCluster
from tests.sim.raft.mutants import EDITS
from tests.sim.raft.node import DIRECTORY
from tests.support.mutation import Edit

pytestmark = pytest.mark.slow


def isolate(cluster, node, seconds):
    for other in cluster.nodes:
        cluster.cut[node.number, other.number] = cluster.cut[other.number, node.number] = cluster.now + seconds * SECOND


def running_cluster():
    cluster = FaultyCluster(1, world=quiet())
    cluster.run_for(2000)
    return cluster


def reinstall_beside_a_stale_voter():
    cluster = running_cluster()
    stale, lost, intact = cluster.nodes
    isolate(cluster, stale, 5)
    cluster.run_for(4900)
    for node in cluster.nodes:
        cluster.stop(node, power=True)
    isolate(cluster, intact, 1000)
    cluster.reinstall(lost)
    cluster.run_for(12_000)
    return cluster


def test_a_reinstalled_voter_does_not_elect_a_stale_one():
    cluster = reinstall_beside_a_stale_voter()
    assert [node.machine.leader for node in cluster.nodes] == [None] * 3
    assert not cluster.nodes[1].full_on_disk
    cluster.heal()


def test_without_the_check_a_stale_voter_is_elected():
    with EDITS["ReinstalledVotes"].applied(), pytest.raises(Violation, match="leader completeness"):
        reinstall_beside_a_stale_voter()


def reinstall_two():
    """The intact voter restarts too, and is the last to connect."""
    cluster = running_cluster()
    cluster.stop(cluster.nodes[2], power=True)
    isolate(cluster, cluster.nodes[2], 5)
    for node in cluster.nodes[:2]:
        cluster.reinstall(node)
    cluster.run_for(15_000)
    return cluster


def test_two_reinstalled_voters_do_not_bootstrap_a_second_cluster_beside_the_third():
    cluster = reinstall_two()
    assert [node.full_on_disk for node in cluster.nodes] == [False, False, True]
    assert len(cluster.checker.leaders) == 1


def test_without_the_wait_a_second_cluster_is_bootstrapped():
    no_wait = Edit(FirstElectionGuard, "may_campaign", "not self._state.is_new_node", "True")
    with no_wait.applied(), pytest.raises(Violation):
        reinstall_two()


def test_an_operator_can_accept_the_loss_in_a_reinstalled_directory():
    cluster = running_cluster()
    isolate(cluster, cluster.nodes[2], 1000)
    cluster.run_for(3000)
    cluster.reinstall(cluster.nodes[1])
    cluster.nodes[1].fs.open_append(f"{DIRECTORY}/{ACCEPT_LOSS_FILE}").close()
    cluster.run_for(25_000)
    assert not cluster.nodes[1].full_on_disk
    cluster.run_for(15_000)
    assert cluster.nodes[1].full_on_disk


@pytest.mark.parametrize("voters", [3, 5])
def test_a_majority_bootstraps_a_cluster_and_the_others_join_later(voters):
    cluster = FaultyCluster(1, world=quiet(voters))
    for node in cluster.nodes[voters // 2 + 1 :]:
        isolate(cluster, node, 1000)
    cluster.run_for(8000)
    assert cluster.checker.acknowledged
    cluster.heal()


def test_all_voters_bootstrap_a_cluster_without_waiting_or_rejoining():
    cluster = running_cluster()
    assert cluster.checker.acknowledged
    assert "markers" not in cluster.counts


@pytest.mark.parametrize(("pre_voted", "term"), [(True, 1), (False, 0)])
def test_the_first_vote_follows_a_pre_vote_and_nothing_else_changes_the_term(pre_voted, term):
    machine = Machine(RaftConfig(node_id=0, voters=(0, 1, 2)), LoadedState(is_new_node=True), 0, lambda: 0.5)
    machine.handle(PeerUp(1, 1, b"process1", False), 0)
    messages = [
        VoteReply(7, 0, True, False),
        VoteRequest(0, 1, True, False, 0, 0),
        VoteRequest(1, 2, False, False, 0, 0),
    ]
    for message in messages if pre_voted else messages[::2]:
        machine.handle(Received(1, b"process1", message), 0)
    assert (machine.term, machine.vote) == (term, 1 if pre_voted else None)
