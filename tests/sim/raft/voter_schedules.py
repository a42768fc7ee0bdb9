"""Written schedules for the rules of voter changes (V1 to V11) that random seeds rarely or never exercise."""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Callable

from flyq.model.errors import CorruptState
from flyq.raft.machine_types import Received, Role, RosterChanged, SnapshotTaken, TransferRequest
from flyq.raft.messages import Message, VoteReply, VoteRequest
from flyq.raft.store import offline
from tests.sim.raft.checks import Checker, demand
from tests.sim.raft.config import MS, SECOND, quiet
from tests.sim.raft.faults import FaultyCluster
from tests.sim.raft.node import CLUSTER, DIRECTORY, Node


class Scripted(FaultyCluster):
    """A running cluster without random faults, led by node 0. `allow` decides which messages arrive."""

    def __init__(self, founders: int, observers: int = 0, snapshot_every: int = 10**6) -> None:
        changes = {"observers": observers, "propose_every": 200 * MS, "snapshot_every": snapshot_every}
        super().__init__(1, world=dataclasses.replace(quiet(founders), **changes))
        self.allow: Callable[[int, int, Message], bool] = lambda a, b, message: True
        self.sent: list[tuple[int, int, Message]] = []
        self.idle = False
        self.kept_down: set[int] = set()
        self.superseded: set[int] = set()
        self.run_for(4500)
        self.transfer(0)

    def send(self, sender: Node, receiver: Node, message: Message) -> None:
        self.sent.append((sender.number, receiver.number, message))
        if self.allow(sender.number, receiver.number, message):
            super().send(sender, receiver, message)

    def propose(self, node: Node) -> int | None:
        return None if self.idle else super().propose(node)

    def _on_start(self, node: Node) -> None:
        try:
            if node.number not in self.kept_down:
                super()._on_start(node)
                demand(node.number not in self.superseded or not node.machine, "V9: a superseded node starts again")
        except CorruptState:
            node.fs.crash_at(None)
            if node.number not in self.superseded:
                raise

    def _on_written(self, node: Node, process_id: bytes) -> None:
        try:
            super()._on_written(node, process_id)
        except CorruptState as error:
            assert "is superseded" in error.message
            self.superseded.add(node.number)
            node.writing = []
            self.stop(node, power=True)

    def leader(self) -> Node:
        leaders = [node for node in self.nodes if node.machine and node.machine.role is Role.LEADER]
        return max(leaders, key=lambda node: node.machine.term)

    def transfer(self, number: int) -> None:
        if self.leader().number != number:
            self.deliver_event(self.leader(), TransferRequest(number))
            self.run_for(500)

    def wait(self, condition: Callable[[], object], what: str) -> None:
        end = self.now + 10 * SECOND
        while not condition():
            demand(self.now < end, f"no liveness: waiting for {what}")
            self.step()

    def toggle(self, *numbers: int) -> None:
        """Add or remove the nodes, one at a time."""
        for number in numbers:
            demand(self.change(self.leader(), number), f"the change of node {number} is refused")
            self.run_for(300)
            demand(self.checker.voters == self.leader().machine.voters, "the change does not commit")

    def only(self, *sides: set[int]) -> None:
        self.allow = lambda a, b, message: any(a in side and b in side for side in sides)

    def shut_down(self, *numbers: int) -> None:
        self.kept_down.update(numbers)
        for number in numbers:
            self.stop(self.nodes[number], power=True)

    def bring_up(self, *numbers: int) -> None:
        self.kept_down.difference_update(numbers)
        for number in numbers:
            self.after(1, "start", self.nodes[number])

    def wipe(self, *numbers: int) -> None:
        for number in numbers:
            self._lose_disk(self.nodes[number])
        self.superseded.difference_update(numbers)
        self.bring_up(*numbers)

    def recover(self, number: int) -> None:
        node = self.nodes[number]
        self.shut_down(number)
        offline.force_sole_voter(
            node.fs, DIRECTORY, CLUSTER, number, now_ms=self.now // MS, raise_format=node.raise_format
        )
        loaded = node._new_store().load_member()
        node.disk.load(loaded)
        self.checker.force(loaded.entries)
        self.bring_up(number)

    def separate_history(self, checker: Checker, *numbers: int) -> None:
        """Check the nodes against `checker` until they lose their disks, because they are a different cluster."""
        act, disks = self.act, {number: len(self.checker.wiped.get(number, ())) for number in numbers}

        def act_separately(node: Node) -> None:
            main = self.checker
            if disks.get(node.number) == len(main.wiped.get(node.number, ())):
                self.checker, checker.open = checker, main.open
            try:
                act(node)
            finally:
                self.checker = main

        self.act = act_separately

    def finish(self) -> None:
        self.allow, self.idle = lambda a, b, message: True, False
        self.bring_up(*self.kept_down)
        self.heal()
        self.wait(lambda: all(node.machine.voters == self.checker.voters for node in self.nodes), "equal voters")


def truncated_change() -> Scripted:
    c = Scripted(3)
    node = c.nodes[0]
    c.only({1, 2})
    demand(c.change(node, 1), "refused")
    c.deliver_event(node, SnapshotTaken(node.chain.index, node.chain.snapshot()))
    c.run_for(300)
    c.stop(node, power=False)
    c.run_for(5000)
    c.finish()
    return c


def voters_arrive_in_a_snapshot() -> Scripted:
    c = Scripted(3, 1, snapshot_every=5)
    c.toggle(3)
    c.run_for(4000)
    c.wipe(1)
    c.finish()
    return c


def two_changes_at_once() -> Scripted:
    c = Scripted(3)
    c.only({1, 2})
    for toggled in ((0,), (1, 2), (1,), (2,)):
        c.change(c.nodes[0], *toggled)
    demand(0 in c.nodes[0].machine.voters, "V2: the leader removes itself")
    c.run_for(5000)
    c.finish()
    return c


def changes_in_two_terms() -> Scripted:
    """Of four voters, one leader adds a node and the next removes one, which gives majorities that do not overlap."""
    c = Scripted(3, 3)
    c.toggle(3)
    c.allow = lambda a, b, m: (
        {a, b} in ({0, 4}, {1, 2}, {1, 5}) or ({a, b} == {1, 3} and isinstance(m, VoteRequest | VoteReply))
    )
    demand(c.change(c.nodes[0], 4), "refused")
    c.wait(lambda: c.nodes[1].machine.role is Role.LEADER, "an election")
    c.run_for(200)
    c.change(c.nodes[1], 0)
    c.run_for(500)
    c.only({0, 3, 4})
    c.run_for(8000)
    c.finish()
    return c


def dead_nodes() -> Scripted:
    c = Scripted(3, 2)
    c.only({0, 1, 2, 4})
    c.run_for(1000)
    demand(not c.change(c.nodes[0], 3), "V3: a dead node is added")
    c.only({0, 1, 4})
    c.run_for(1000)
    demand(not c.change(c.nodes[0], 1), "V3: a voter that the quorum needs is removed")
    c.toggle(2, 4)
    c.finish()
    return c


def only_the_removed_node_knows() -> Scripted:
    c = Scripted(3, 1)
    c.toggle(3)
    c.only({0, 3}, {1, 2, 3})
    demand(c.change(c.nodes[0], 3), "refused")
    c.run_for(300)
    c.wipe(0)
    c.finish()
    return c


def abandoned_promotion() -> Scripted:
    """Only node 0 stores the promotion of node 3. The next leader replicates only to node 3, and dies."""
    c = Scripted(3, 1)
    c.idle = True
    c.run_for(300)
    c.allow = lambda a, b, m: {a, b} == {1, 3} or (a, b, type(m)) in ((1, 2, VoteRequest), (2, 1, VoteReply))
    demand(c.change(c.nodes[0], 3), "refused")
    c.wait(lambda: c.nodes[1].machine.role is Role.LEADER, "an election")
    c.run_for(300)
    c.shut_down(1)
    c.only({0, 2, 3})
    c.wait(lambda: c.checker.voters == (0, 1, 2, 3), "a leader")
    c.finish()
    return c


def first_change_lost_by_the_founder() -> Scripted:
    c = Scripted(1, 1)
    c.nodes[0].writer_stuck_until = c.now + SECOND
    demand(c.change(c.nodes[0], 1), "refused")
    c.run_for(300)
    c.nodes[0].writing = []
    c.stop(c.nodes[0], power=True)
    c.finish()
    return c


def promoted_without_knowing() -> Scripted:
    c = Scripted(1, 1)
    c.only()
    demand(c.change(c.nodes[0], 1), "refused")
    c.run_for(3000)
    c.finish()
    return c


def one_to_five_and_back() -> Scripted:
    c = Scripted(1, 5)
    leader, step = c.nodes[0], c.step

    def checked_step() -> None:
        step()
        demand(leader.machine.has_lease(leader.clock(c.now)), "V6: a change interrupts the lease")

    c.step = checked_step
    for number in (1, 2, 3, 4, 5) * 2:
        c.toggle(number)
    c.finish()
    return c


def forgotten_vote() -> Scripted:
    """Node 4 votes for node 1 and loses its disk. Node 3 gets the same request much later."""
    c = Scripted(5)
    candidate, late = c.nodes[1], c.nodes[3]
    c.idle = True
    c.run_for(300)
    c.only({0, 2}, {0, 3}, {1, 4})
    c.wait(lambda: candidate.machine.role is Role.PRE_CANDIDATE, "a PreVote")
    pre_vote = VoteReply(candidate.machine.term, candidate.machine._election.round, True, True)
    c.deliver_event(candidate, Received(3, late.process_id, pre_vote))  # granted during a brief outage
    c.wait(lambda: c.nodes[4].disk.vote == 1, "a vote")
    c.run_for(20)
    request = [message for a, b, message in c.sent if (a, b) == (1, 3)][-1]
    c.pause(candidate, 5 * SECOND)
    c.wipe(4)
    c.wait(lambda: c.nodes[4].machine, "a start")
    c.only({0, 2, 4}, {1, 3})
    c.run_for(200)
    c.idle = False
    c.run_for(1000)
    c.deliver_event(late, Received(1, candidate.process_id, request))
    c.run_for(5000)
    c.finish()
    return c


def promoted_observer_loses_its_disk() -> Scripted:
    c = Scripted(3, 1)
    c.toggle(3, 2)
    c.only({0, 3})
    c.run_for(1000)
    c.only({1, 3})
    c.wipe(3)
    c.run_for(10_000)
    c.finish()
    return c


def idle_rejoin_with_one_of_five_down() -> Scripted:
    c = Scripted(5)
    c.idle = True
    c.shut_down(3)
    c.wipe(4)
    c.wait(lambda: c.nodes[4].full_on_disk, "the rejoin")
    c.finish()
    return c


def sole_founder_reinstalled() -> Scripted:
    c = Scripted(1, 2)
    c.toggle(1, 2)
    c.shut_down(1, 2)
    c.reinstall(c.nodes[0])
    c.separate_history(Checker(1), 0)
    c.run_for(4000)
    c.bring_up(1, 2)
    c.run_for(4000)
    demand(c.superseded == {0}, "V8: a reinstalled founder keeps running")
    c.wipe(0)
    c.finish()
    return c


def founders_reinstalled_beside_an_observer() -> Scripted:
    c = Scripted(3, 2)
    c.toggle(3)
    c.transfer(3)
    c.toggle(0, 1, 2)
    c.shut_down(2, 3)
    c.reinstall(c.nodes[0])
    c.reinstall(c.nodes[1])
    c.run_for(10_000)
    c.finish()
    return c


def old_majority_returns() -> Scripted:
    """Nodes 0 and 1 commit entries that survivor 2 lacks. They later meet only node 3, which has rejoined."""
    c = Scripted(3, 1)
    c.shut_down(2)
    c.run_for(1000)
    c.shut_down(0, 1, 3)
    c.separate_history(copy.deepcopy(c.checker), 0, 1)
    c.recover(2)
    c.wipe(3)
    c.run_for(1000)
    c.disconnect(c.nodes[2], c.nodes[3])  # as the transport does when the ids differ
    c.dial(c.nodes[2], c.nodes[3])
    c.wait(lambda: c.nodes[3].full_on_disk, "the rejoin")
    c.shut_down(2, 3)
    c.bring_up(0, 1)
    c.run_for(4000)
    c.deliver_event(c.nodes[0], Received(1, c.nodes[1].process_id, VoteReply(5000, 0, True, False)))
    c.run_for(4000)
    demand(c.leader().machine.term > 5000, "the old majority has not passed the recovered term")
    c.bring_up(3)
    c.wait(lambda: c.nodes[3].machine, "a start")
    c.pause(c.nodes[0], 50 * MS)
    c.run_for(30)
    c.deliver_event(c.nodes[3], Received(0, c.nodes[0].process_id, VoteReply(5000, 0, True, False)))
    c.run_for(4000)
    demand(c.superseded == {0, 1}, "V9: the old majority keeps running")
    demand(c.nodes[3].machine.term < 5000, "V9: a node of the old cluster is obeyed")
    return c


def two_survivors_recovered() -> Scripted:
    c = Scripted(3)
    c.shut_down(0, 1, 2)
    c.recover(2)
    c.run_for(1000)
    c.shut_down(2)
    c.separate_history(copy.deepcopy(c.checker), 2)
    c.checker.leaders.clear()
    c.checker.entries.clear()
    c.recover(1)
    c.run_for(1000)
    c.shut_down(1)
    c._check_lease = lambda node: None  # each is a sole voter until they meet
    c.bring_up(1, 2)
    c.run_for(4000)
    demand(c.superseded == {2}, "V9: the earlier of two recoveries keeps running")
    return c


def stale_roster() -> Scripted:
    """Node 3 is added while node 2 is cut off, and node 4 never is. Node 2 must then elect node 3."""
    c = Scripted(3, 2)
    for node in c.nodes:
        c.deliver_event(node, RosterChanged(frozenset(() if node.number == 2 else (3,))))
    c.sent.clear()
    c.only({0, 1, 3, 4})
    c.toggle(3, 1)
    c.only({2, 3, 4})
    c.wait(lambda: c.nodes[2].machine.voters == (0, 2, 3), "node 2 to follow node 3")
    demand(all(b != 4 for _, b, _ in c.sent), "V10: a node outside the roster gets the log")
    return c
