"""Failure scenarios for clusters of three or five real Raft machines and stores on simulated disks.

After every step, the simulation's checker looks for two leaders, lost or duplicated commands, and votes or
acknowledgements that are not durable.
"""

from __future__ import annotations

import copy
import errno

import pytest

from flyq.raft.machine_types import Received, Role, TransferRequest
from flyq.raft.messages import AppendReply
from tests.sim.raft.cluster import Cluster
from tests.sim.raft.config import MS, quiet
from tests.sim.raft.mutants import EDITS, OLD_REPLIES_COUNT
from tests.sim.raft.node import DIRECTORY, Node

pytestmark = pytest.mark.slow


def cluster(nodes: int = 3, **changes: int) -> Cluster:
    world = quiet(nodes)
    for name, value in changes.items():
        setattr(world, name, value)
    made = Cluster(7, world=world)
    made.run_for(6000)
    assert leader(made) is not None
    return made


def leader(c: Cluster) -> Node | None:
    """Who leads for certain."""
    for node in c.nodes:
        if node.machine is not None and node.machine.has_lease(node.clock(c.now)):
            return node
    return None


def leading(c: Cluster) -> Node:
    found = leader(c)
    assert found is not None, c.describe()
    return found


def followers(c: Cluster) -> list[Node]:
    first = leading(c)
    return [node for node in c.nodes if node is not first]


def acknowledged(c: Cluster) -> int:
    return len(c.checker.acknowledged)


def cut(c: Cluster, a: Node, b: Node, ms: int, *, both: bool = True) -> None:
    c.cut[a.number, b.number] = c.now + ms * MS
    if both:
        c.cut[b.number, a.number] = c.now + ms * MS


def term(c: Cluster) -> int:
    return max(c.checker.leaders)


def test_a_cluster_elects_once_and_commits() -> None:
    c = cluster()
    c.run_for(10_000)
    assert (len(c.checker.leaders), acknowledged(c) > 150) == (1, True)
    c.heal()


def test_only_a_restarted_cluster_waits_for_a_previous_leader() -> None:
    """RF8: a lease that a node helped to give may still run; in term 0 there was none."""
    c = Cluster(7, world=quiet(3))
    c.run_for(700)
    assert term(c) == 1
    began = c.now
    for node in c.nodes:
        c.stop(node, power=False)
    while leader(c) is None:
        c.run_for(50)
    assert c.now - began >= c.config(c.nodes[0]).election_min_ms * MS


def test_the_leader_is_killed_and_another_one_leads_soon() -> None:
    c = cluster()
    old, before = leading(c), term(c)
    c.stop(old, power=False)
    c.run_for(2600)
    assert leading(c) is not old
    assert term(c) == before + 1
    count = acknowledged(c)
    c.run_for(1000)
    assert acknowledged(c) > count
    c.heal()


def test_a_cluster_wide_power_failure_loses_nothing() -> None:
    c = cluster()
    for _ in range(5):
        count = acknowledged(c)
        for node in c.nodes:
            c.stop(node, power=True)
        c.run_for(8000)
        assert acknowledged(c) > count
    c.heal()


def test_a_node_isolated_for_30_seconds_returns_without_an_election() -> None:
    c = cluster()
    before, first = term(c), leading(c)
    away = followers(c)[0]
    for other in c.nodes:
        if other is not away:
            cut(c, away, other, 30_000)
    c.run_for(35_000)
    assert (term(c), leading(c)) == (before, first)
    assert away.machine is not None and away.machine.leader == first.number
    c.heal()


def test_a_follower_that_can_send_but_not_receive_causes_no_election() -> None:
    c = cluster()
    before, first = term(c), leading(c)
    deaf = followers(c)[0]
    cut(c, first, deaf, 20_000, both=False)
    c.run_for(25_000)
    assert (term(c), leading(c)) == (before, first)
    c.heal()


def test_a_leader_that_cannot_send_steps_down() -> None:
    c = cluster()
    first = leading(c)
    for other in followers(c):
        cut(c, first, other, 60_000)
    c.run_for(900)
    assert leader(c) is not first, "its lease ends before anybody else can lead"
    c.run_for(4000)
    assert leading(c) is not first
    assert first.machine is not None and first.machine.role is not Role.LEADER
    c.heal()


@pytest.mark.parametrize("fsync_ms", [300, 400])
def test_slow_disks_still_elect(fsync_ms: int) -> None:
    """RF16. Without the rule 300 ms would not."""
    c = Cluster(3, world=quiet())
    c.world.fsync = fsync_ms * MS
    c.run_for(15_000)
    assert leader(c) is not None, c.describe()
    count = acknowledged(c)
    c.run_for(5000)
    assert acknowledged(c) > count
    c.heal()


def test_a_leader_with_a_stalled_disk_is_replaced() -> None:
    """RF1c."""
    c = cluster()
    first = leading(c)
    first.writer_stuck_until = c.now + 20_000 * MS
    c.run_for(4000)
    assert leading(c) is not first
    count = acknowledged(c)
    c.run_for(2000)
    assert acknowledged(c) > count
    c.run_for(20_000)
    c.heal()


def test_a_leader_that_was_stopped_wakes_up_and_does_not_lead() -> None:
    """SIGSTOP and SIGCONT with full sockets: RF10."""
    c = cluster()
    first = leading(c)
    first.writer_stuck_until = c.now + 6000 * MS
    c.pause(first, 6000 * MS)
    c.run_for(5500)
    assert leading(c) is not first
    c.run_for(3000)
    assert first.machine is not None and first.machine.role is Role.FOLLOWER
    c.heal()


def test_a_clean_handover_takes_no_election_timeout() -> None:
    c = cluster()
    first, before = leading(c), term(c)
    c.deliver_event(first, TransferRequest())
    c.run_for(300)
    assert leading(c) is not first
    assert term(c) == before + 1
    c.heal()


def test_a_failing_disk_stops_a_node_before_it_acknowledges() -> None:
    c = cluster()
    for kind in ("write_at", "sync"):
        node = followers(c)[0]
        starts = node.starts
        node.fs.fail(kind, error=errno.EIO, path="journal")
        c.run_for(8000)
        assert node.starts == starts + 1
    assert c.counts["failed disks"] == 2
    c.heal()


def wipe(c: Cluster, node: Node) -> None:
    c.stop(node, power=False)
    c.checker.wiped.setdefault(node.number, []).append(node.disk)
    node.wipe(DIRECTORY)


def test_a_wiped_node_comes_back_and_counts_again() -> None:
    c = cluster()
    wipe(c, followers(c)[0])
    c.run_for(8000)
    assert all(node.machine is not None and node.machine.full_member for node in c.nodes)
    c.heal()


def test_a_wiped_leader_comes_back_as_a_follower() -> None:
    c = cluster()
    first = leading(c)
    wipe(c, first)
    c.run_for(15_000)
    assert first.machine is not None and first.machine.full_member
    c.heal()


def late_reply() -> Cluster:
    """A leader and one follower are alone with commands that are replaced later; the follower's response from that
    time reaches the leader when it leads again, in a later term."""
    c = Cluster(7, world=quiet(5))
    c.world.snapshot_every = 10_000
    c.run_for(6000)
    first, late, *others = leading(c), *followers(c)
    for other in others:
        cut(c, first, other, 10_000)
        cut(c, late, other, 60_000)
    c.run_for(600)
    end = len(late.disk.terms) + late.disk.base
    assert late.disk.term_at(end) == term(c) and end > len(c.checker.committed)
    reply = AppendReply(term(c), True, end, end, end, 0, first.clock(c.now), False)
    cut(c, late, first, 60_000)
    c.run_for(14_000)
    second = leading(c)
    assert second is not first
    c.deliver_event(second, TransferRequest(first.number))
    c.run_for(300)
    assert leading(c) is first
    assert first.disk.term_at(end) != late.disk.term_at(end)
    c.deliver_event(first, Received(late.number, late.process_id, reply))
    c.run_for(100)
    return c


def test_a_response_of_an_older_term_changes_nothing() -> None:
    """RF6."""
    late_reply().heal()


def test_accepting_an_older_terms_response_would_count_missing_entries() -> None:
    """The same with the rule switched off."""
    with pytest.raises(AssertionError, match="whose disk lacks it"), OLD_REPLIES_COUNT.applied():
        late_reply()


def forgotten_majority() -> Cluster:
    """An old leader pauses with unreplicated commands, and the two others continue. Then one of them is wiped, the
    other is isolated, and the old leader resumes and reaches the wiped one."""
    c = Cluster(8, world=quiet())
    c.run_for(6000)
    old = leading(c)
    keeper, lost = followers(c)
    for other in (keeper, lost):
        cut(c, old, other, 6500)
    for _ in range(3):
        c.propose(old)
    c.run_for(20)
    old.writer_stuck_until = c.now + 6600 * MS
    c.pause(old, 6600 * MS)
    c.run_for(6480)
    assert leading(c) is not old
    for other in (old, lost):
        cut(c, keeper, other, 60_000)
    wipe(c, lost)
    c.after(1, "start", lost)
    c.run_for(5000)
    assert old.machine is not None and old.machine.role is not Role.LEADER, "nobody helped it"
    return c


def test_a_wiped_node_does_not_help_an_old_leader_to_forget() -> None:
    """V7: the old leader cannot commit without it."""
    c = forgotten_majority()
    c.heal()


def test_a_wiped_node_that_trusts_any_leader_would_be_unsafe() -> None:
    """The same with the rule switched off: what the two others committed is replaced."""
    with pytest.raises(AssertionError), EDITS["MarkerWithoutTarget"].applied():
        forgotten_majority()


def test_two_wiped_of_five_come_back() -> None:
    c = cluster(5)
    for node in followers(c)[:2]:
        wipe(c, node)
    c.run_for(12_000)
    assert all(node.machine is not None and node.machine.full_member for node in c.nodes)
    c.heal()


def test_a_wiped_node_waits_until_the_others_commit_without_it() -> None:
    c = cluster()
    lost, other = followers(c)
    first = leading(c)
    wipe(c, lost)
    cut(c, first, other, 20_000)
    c.run_for(15_000)
    assert lost.machine is not None and not lost.machine.full_member
    c.run_for(10_000)
    assert lost.machine.full_member
    c.heal()


def test_a_late_node_gets_a_snapshot_although_the_leader_changes_in_the_middle() -> None:
    """RF9."""
    c = cluster(delay=20 * MS, chunk_bytes=8)
    late = followers(c)[0]
    others = [node for node in c.nodes if node is not late]
    for other in others:
        cut(c, late, other, 8000)
    c.run_for(8000)
    assert late.machine is not None
    old = leading(c)
    for _ in range(400):
        c.run_for(5)
        if len(late.machine._follower._snapshot_bytes) >= 16:
            break
    assert len(late.machine._follower._snapshot_bytes) >= 16
    c.deliver_event(old, TransferRequest(next(node.number for node in others if node is not old)))
    c.run_for(15_000)
    assert leading(c) is not old
    assert c.counts["installs"] >= 1
    c.heal()


def test_a_directory_from_a_backup_is_sent_into_rejoin() -> None:
    """RF19, best effort: the others know a higher incarnation."""
    c = cluster()
    node = followers(c)[0]
    c.stop(node, power=False)
    backup, incarnation = node.fs.fork(1), node.incarnation
    c.run_for(5000)
    assert node.machine is not None and node.incarnation == incarnation + 1
    c.stop(node, power=False)
    node.fs, node.incarnation = backup, incarnation - 1  # a start makes it the old one again
    node.fs.kill()
    node.full_on_disk = False  # notify the checker that this disk was rolled back
    c.checker.wiped[node.number] = [copy.deepcopy(node.disk)]  # it counts until the leader sees the restart
    seen_in_rejoin = False
    for _ in range(1000):
        c.run_for(10)
        seen_in_rejoin = seen_in_rejoin or (node.machine is not None and not node.machine.full_member)
    assert seen_in_rejoin
    assert node.machine is not None and node.machine.full_member, "and comes back"
    c.heal()
