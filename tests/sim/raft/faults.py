"""Faults of the simulated cluster, one method per kind. `config.FAULTS` lists their names and weights."""

from __future__ import annotations

import errno

from flyq.raft.machine_types import Role, TransferRequest
from tests.sim.raft.checks import demand
from tests.sim.raft.cluster import Cluster
from tests.sim.raft.config import MS, SECOND
from tests.sim.raft.node import DIRECTORY, Node


class FaultyCluster(Cluster):
    """A cluster that suffers random faults until `heal` is called."""

    def begin(self) -> None:
        self.after(self.world.fault_every, "fault")
        if self.world.change_every:
            self.after(self.world.change_every, "change")

    def _on_change(self) -> None:
        """Ask every node that acts as a leader for changes of the voters, including ones that it must refuse."""
        if self.healed:
            return
        rng = self.rng
        self.after(int(self.world.change_every * 2 * rng.random()) + 1, "change")
        for node in self.nodes:
            if node.machine is None or node.machine.role is not Role.LEADER or self.now < node.paused_until:
                continue
            for _ in range(rng.choice((1, 1, 2, 3))):
                toggled = rng.sample(range(len(self.nodes)), 2 if rng.random() < 0.1 else 1)
                voters = tuple({*node.machine.voters} ^ {*toggled})
                too_few = len(voters) < min(self.world.fewest_voters, len(node.machine.voters))
                if too_few or not self._keeps_majority(voters, None):
                    continue
                if self.change(node, *toggled) and rng.random() < self.world.interrupt_change:
                    self.after(rng.choice((0, 0, 1, 5, 50)) * MS, "interrupt_change", node)

    def _on_interrupt_change(self, leader: Node) -> None:
        if self.healed:
            return
        self.count("interrupted changes")
        if self.rng.random() < 0.4:
            self.stop(leader, power=self.rng.random() < 0.7)
        else:
            self._cut_off([leader, *self.rng.sample(self.nodes, self.rng.choice((0, 1, 1, 2)))], 4 * SECOND)

    def _on_fault(self) -> None:
        if self.healed:
            return
        self.after(int(self.world.fault_every * 2 * self.rng.random()) + 1, "fault")
        names = list(self.world.faults)
        kind = self.rng.choices(names, [self.world.faults[name] for name in names])[0]
        self.note("fault", kind)
        self.count(kind)
        getattr(self, f"do_{kind}")()

    def check_service(self) -> None:
        """After `heal`: while one voter's disk is impaired for 30 s, commits never pause for 10 s.

        A full disk is the same to the machine as a hung one: the write waits for space.
        """
        for member in self.nodes:
            member.fs.heal()  # the others are unimpaired
        leader = next(n for n in self.nodes if n.machine is not None and n.machine.has_lease(n.clock(self.now)))
        voters = self.voters_of(leader)
        if min(map(len, self._possible_voters())) < 3:
            return  # every voter is needed
        node = self.rng.choice((leader, self.rng.choice(voters)))
        until = self.now + 30 * SECOND
        if self.rng.random() < 0.5:
            node.writer_stuck_until = until
        else:
            node.slow_until, node.slow_write = until, self.rng.choice((1, 2, 5)) * SECOND
        self.note("impaired", node.number, node.writer_stuck_until, node.slow_until)
        self.count("service checks")
        self.world.propose_every = 300 * MS
        count, committed_at = len(self.checker.acknowledged), self.now
        while self.now < until:
            self.run_for(100)
            if len(self.checker.acknowledged) > count:
                count, committed_at = len(self.checker.acknowledged), self.now
            demand(self.now - committed_at < 10 * SECOND, f"no commit for 10 s while node {node.number} is impaired")

    def _pick_node(self) -> Node:
        """Pick a random node, favouring the leader."""
        leaders = [n for n in self.nodes if n.machine is not None and n.machine.leader == n.number]
        if leaders and self.rng.random() < 0.4:
            return self.rng.choice(leaders)
        return self.rng.choice(self.nodes)

    def _random_duration(self) -> int:
        return int(self.rng.choice((100 * MS, SECOND, 4 * SECOND)) * (0.5 + self.rng.random()))

    def do_kill(self) -> None:
        self.stop(self._pick_node(), power=False)

    def do_power_cut(self) -> None:
        self.stop(self._pick_node(), power=True)

    def do_torn_write(self) -> None:
        """A process dies in the middle of a write; the power may fail right after the next one has started."""
        writing = [node for node in self.nodes if node.machine is not None and node.writing]
        if not writing:
            return
        node = self.rng.choice(writing)
        self.stop(node, power=self.rng.random() < 0.3)
        if self.rng.random() < 0.5:
            self.after(self.rng.randint(60, 700) * MS, "power", node)

    def _on_power(self, node: Node) -> None:
        if not self.healed:
            self.stop(node, power=True)

    def do_blackout(self) -> None:
        """Stop all nodes, or most of them, at once."""
        chance = self.rng.choice((1.0, 0.6))
        for node in self.nodes:
            if self.rng.random() < chance:
                self.stop(node, power=self.rng.random() < 0.8)

    def do_pause(self) -> None:
        """Pause a process, including its writer, as SIGSTOP does."""
        node = self._pick_node()
        length = self._random_duration()
        node.writer_stuck_until = max(node.writer_stuck_until, self.now + length)
        self.pause(node, length)

    def do_stall(self) -> None:
        """Stall the event loop while the writer continues."""
        self.pause(self._pick_node(), self.rng.randint(200, 1500) * MS)

    def do_one_way(self) -> None:
        a, b = self.rng.sample(self.nodes, 2)
        self.cut[a.number, b.number] = self.now + self._random_duration()

    def do_isolate(self) -> None:
        node = self._pick_node()
        until = self.now + self._random_duration()
        for other in self.nodes:
            self.cut[node.number, other.number] = self.cut[other.number, node.number] = until

    def do_split(self) -> None:
        side = self.rng.sample(self.nodes, self.rng.randint(1, len(self.nodes) - 1))
        self._cut_off(side, self._random_duration())

    def _cut_off(self, side: list[Node], duration: int) -> None:
        until = self.now + duration
        for a in side:
            for b in self.nodes:
                if b not in side:
                    self.cut[a.number, b.number] = self.cut[b.number, a.number] = until

    def do_reset(self) -> None:
        a, b = self.rng.sample(self.nodes, 2)
        self.disconnect(a, b)
        self.dial(a, b)

    def do_slow_disk(self) -> None:
        self._pick_node().slow_until = self.now + self._random_duration()

    def do_stuck_disk(self) -> None:
        self._pick_node().writer_stuck_until = self.now + self.rng.randint(500, 4000) * MS

    def do_failing_disk(self) -> None:
        kind = self.rng.choice(("append", "write_at", "sync", "truncate", "rename", "sync_dir"))
        self._pick_node().fs.fail(kind, error=errno.EIO)

    def do_wipe(self) -> None:
        """Replace a disk with an empty one, unless a majority of disks would then be lost (RF18)."""
        node = self._pick_node()
        if node.full_on_disk and self._may_lose(node):
            self._lose_disk(node)

    def do_reinstall(self) -> None:
        """A disk is replaced by the directory that `cluster init` wrote, sometimes during a blackout (RF22)."""
        node = self._pick_node()
        # A majority of empty logs cannot be told from a new cluster.
        empty = sum(n is node or not (n.disk.base or n.disk.terms) for n in self.founders)
        if node in self.founders and self._may_lose(node) and 2 * empty < len(self.founders):
            if self.rng.random() < 0.5:
                self.do_blackout()
            self.reinstall(node)

    def reinstall(self, node: Node) -> None:
        self._lose_disk(node)
        self.count("reinstalled")
        node.fs.heal()  # the injected faults belonged to the old disk
        node.initialise()
        # The incarnation keeps rising, so that RF19 does not notice.
        node.full_on_disk, node.reinstalled, node.interrupted = True, True, []

    def _possible_voters(self) -> list[tuple[int, ...]]:
        """The committed voters, and every set that may still commit."""
        last, last_term = len(self.checker.committed) - 1, self.checker.committed[-1][0]
        pending = [voters for index, term, voters in self.proposed_voters if index > last and term >= last_term]
        return [self.checker.voters, *pending]

    def _may_lose(self, node: Node) -> bool:
        return all(
            node.number not in voters or self._keeps_majority(voters, node) for voters in self._possible_voters()
        )

    def _keeps_majority(self, voters: tuple[int, ...], losing: Node | None) -> bool:
        """A voter that has not voted yet may still have to rejoin, so it counts as lost."""
        nodes = [self.nodes[number] for number in voters]
        return 2 * sum(n is losing or not n.full_on_disk or not n.disk.term or n.is_leaving() for n in nodes) < len(
            nodes
        )

    def _lose_disk(self, node: Node) -> None:
        if node.machine is not None:
            self.stop(node, power=False)
        self.note("wiped", node.number)
        self.count("wiped")
        self.checker.wiped.setdefault(node.number, []).append(node.disk)
        node.wipe(DIRECTORY)

    def do_transfer(self) -> None:
        for node in self.nodes:
            if node.machine is not None and node.machine.leader == node.number:
                self.deliver_event(node, TransferRequest())

    def do_storm(self) -> None:
        """Half of all messages are lost for a while."""
        self.storm_until = self.now + self._random_duration()
