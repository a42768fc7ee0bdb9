"""Lasting faults of single ports, directions and pairs of brokers, in a cluster with real Raft (I21):

    python -m tests.sim.replication.link_faults --seeds 200

Consecutive seeds go through `FAULTS`. A seed also draws the timing, and whether the fault begins under writes.
"""

from __future__ import annotations

import logging
import sys
from itertools import combinations, product
from math import inf
from typing import NamedTuple

from flyq.health import codes
from flyq.metadata.commands.commands import CreateTopic
from flyq.metadata.image.image import PartitionState
from flyq.net.peer.transport import RAFT as SETTINGS
from flyq.replica.liveness.sessions import SESSION_SECONDS
from tests.sim.replication.liveness import RECOVERY_SECONDS, Liveness
from tests.sim.replication.network import PEER, PORTS, RAFT
from tests.sim.replication.node import UP
from tests.sim.replication.raft_world import RaftFaults, RaftWorld
from tests.sim.seeds import run_seeds, seed_options

SLOW_SECONDS = 1.0
HOLD_SECONDS = 8
"""How long service is checked once the time for recovery has passed."""
NARROW_BYTES_PER_SECOND = 150
BACKLOG_SECONDS = (8, 16)
"""A burst fills narrow links for longer than any timeout of replication."""
TOPICS = ((3, 1), (3, 2), (3, 3), (2, 2))
"""The replication factor and min.insync.replicas of each topic."""
DEFAULT_TOPICS = ((3, 2),)
Link = tuple[int, int, str]


class Fault(NamedTuple):
    """Each link is a sender, a receiver and a port. Brokers are numbered by role here: 0 is the controller.

    `kind` is `cut`, `slow`, `refused` or `full`. The fault is at broker `victim`; without one, no service is expected.
    Full links must always serve, and their `victim` loses power.
    """

    brokers: int
    victim: int | None
    kind: str
    links: tuple[Link, ...]
    topics: tuple[tuple[int, int], ...] = TOPICS


def _links(victim: int, others: tuple[int, ...], ports: tuple[str, ...], direction: str = "both") -> tuple[Link, ...]:
    outgoing = tuple((victim, other, port) for other in others for port in ports)
    incoming = tuple((other, victim, port) for other in others for port in ports)
    return {"out": outgoing, "in": incoming, "both": outgoing + incoming}[direction]


def _faults() -> dict[str, Fault]:
    shapes = {
        "controller": (3, 0, (1, 2)),
        "follower": (3, 1, (0, 2)),
        "controller and follower": (3, 1, (0,)),
        "two followers": (3, 1, (2,)),
        "controller of five": (5, 0, (1, 2, 3, 4)),
        "controller and two of five": (5, 0, (1, 2)),
        "follower and three of five": (5, 1, (2, 3, 4)),
    }
    faults = {}
    for name, (brokers, victim, others) in shapes.items():
        for kind, ports, direction in product(("cut", "slow"), ((PEER,), (RAFT,), PORTS), ("in", "out", "both")):
            fault = Fault(brokers, victim, kind, _links(victim, others, ports, direction))
            faults[f"{name}: {'+'.join(ports)} {kind} {direction}"] = fault
        faults[f"{name}: peer refused"] = Fault(brokers, victim, "refused", _links(victim, others, (PEER,)))
        if brokers == 3:
            for ports in ("peer", "peer+raft"):
                slow = faults[f"{name}: {ports} slow both"]
                faults[f"{name}: {ports} slow, default topics"] = slow._replace(topics=DEFAULT_TOPICS)
        for direction in ("in", "out", "both"):
            faults[f"{name}: full {direction}"] = Fault(
                brokers, None, "full", _links(victim, others, (PEER,), direction)
            )
    faults["controller: one port each"] = Fault(3, 0, "cut", _links(0, (1,), (PEER,)) + _links(0, (2,), (RAFT,)))
    for name, brokers, group in (("all", 3, range(3)), ("all followers of five", 5, range(1, 5))):
        links = tuple(link for a, b in combinations(group, 2) for link in _links(a, (b,), (PEER,)))
        faults[f"{name}: peer cut"] = Fault(brokers, None, "cut", links)
        faults[f"{name}: full"] = Fault(brokers, None, "full", links)
    for name in ("all: full", "follower: full both"):
        faults[f"{name}, then a power cut"] = faults[name]._replace(victim=1)
    return faults


FAULTS = _faults()


class LinkFault:
    """One run. Every check raises `AssertionError` naming the rule."""

    def __init__(self, fault: Fault, seed: int) -> None:
        self.world = RaftWorld(seed, fault.brokers)
        self._fault, self._faults = fault, RaftFaults(self.world)
        self._liveness = Liveness(self._faults)
        self._ever_fenced: set[int] = set()

    def run(self, writes: bool) -> None:
        world, fault = self.world, self._fault
        roles = self._start()
        links = [(roles[sender], roles[receiver], port) for sender, receiver, port in fault.links]
        victim = None if fault.victim is None else roles[fault.victim]
        if fault.kind == "full":
            self._check_full_links(links, victim)
        else:
            self._check_failing_links(links, victim, writes)
        world.refusing.clear()
        world.network.rates.clear()
        self._faults.heal()
        self._liveness.check_idle()
        assert not any(broker.links.report.problems for broker in world.brokers), "B7: a healed link is reported"

    def _check_failing_links(self, links: list[Link], victim: int | None, writes: bool) -> None:
        world, fault = self.world, self._fault
        self._inject(links)
        for _ in range(RECOVERY_SECONDS):
            for partition in world.partitions() if writes else ():
                self._liveness.produce(partition)
            self._wait(1)
        before = self._epochs()
        seconds = 4 if fault.kind == "slow" else 2
        for _ in range(0, HOLD_SECONDS, seconds):
            self._check_service(victim, seconds)
        assert self._epochs() == before, f"I21: roles keep changing: {before}, then {self._epochs()}"
        self._check_reports(links)
        if fault.kind == "slow" and all(port == PEER for _, _, port in links):
            assert not self._ever_fenced, f"B10: {self._ever_fenced} were fenced, although their heartbeats are prompt"
        if intact := world.nodes.keys() - {broker for link in links for broker in link[:2]}:
            assert not self._ever_fenced, f"B8: {self._ever_fenced} were fenced, although {intact} reach every broker"

    def _check_full_links(self, links: list[Link], victim: int | None) -> None:
        """A burst is only slowed (I22), and a broker that fails during it is fenced as soon as ever."""
        world, network, before = self.world, self.world.network, self._epochs()
        network.rates.update({link[:2]: NARROW_BYTES_PER_SECOND * world.rng.uniform(0.7, 1.3) for link in links})
        probes, seconds = [], world.rng.uniform(*BACKLOG_SECONDS)

        def backlog() -> float:
            return max(network.backlog(*link, world.now) for link in links)

        while backlog() < seconds and len(probes) < 1000:
            probes += map(self._liveness.produce, world.partitions())
            self._wait(0.05)
        assert backlog() >= BACKLOG_SECONDS[0], "the burst did not fill the links"
        until = world.now + (3 * backlog() if victim is None else 4)
        while world.now < until:
            self._wait(0.1)
            assert self._epochs() == before, f"I22: roles changed: {before}, then {self._epochs()}"
            assert all(each.lease.held(world.now) for each in world.brokers), "I22: a lease has expired"
            short = [state for state in self._states() if len(state.isr) < world.consensus.image.min_insync(state)]
            assert not short, f"I22: writes are refused: {short}"
        if victim is None:
            for probe in probes:
                self._liveness.check_probe(probe, "on a full link")
            return
        network.cut.update((victim, other) for other in world.nodes)
        world.die(world.nodes[victim], power=True, back_in=backlog() + SESSION_SECONDS + 1)
        world.run_until(world.now + SESSION_SECONDS + 0.2)
        assert world.consensus.image.fenced == {victim}, "B5: a full link delays a failover"
        world.run_until(world.now + backlog())

    def _start(self) -> list[int]:
        """Start a healthy cluster, and return its broker ids by role."""
        world = self.world
        for broker in world.brokers:
            world.begin(broker)
        world.elect()
        assert world.run_until(10.0, lambda: all(broker.state == UP for broker in world.brokers))
        for factor, min_insync in self._fault.topics:
            configs = {"min.insync.replicas": str(min_insync), "flush.policy": "os"}
            world.propose(0, CreateTopic(f"t{factor}{min_insync}", len(world.brokers), factor, configs))
        self._wait(1 + world.rng.random())
        assert len(world.partitions()) == len(self._fault.topics) * len(world.brokers) and self._faults.is_converged()
        return sorted(world.nodes, key=lambda broker: (broker != world.consensus.leader, world.rng.random()))

    def _inject(self, links: list[Link]) -> None:
        world, kind = self.world, self._fault.kind
        world.trace("link fault", kind, links)
        world.network.port_delays.update(dict.fromkeys(links, SLOW_SECONDS if kind == "slow" else inf))
        if kind == "refused":
            world.refusing.update(link[:2] for link in links)
        if kind == "cut":
            world.after(SETTINGS.dead_timeout, self._close, links)

    def _close(self, links: list[Link]) -> None:
        """The silent end closes the connection, and a new one needs both directions (RF15)."""
        world = self.world
        for sender, receiver, port in links:
            world.network.port_delays[receiver, sender, port] = inf
            if port == RAFT:
                world.disconnect(*(world.nodes[broker] for broker in sorted((sender, receiver))))

    def _wait(self, seconds: float) -> None:
        world = self.world
        fenced = world.consensus.image.fenced

        def check_leases() -> bool:
            nonlocal fenced
            before, fenced = fenced, world.consensus.image.fenced
            self._ever_fenced |= fenced
            holders = [broker for broker in fenced - before if world.nodes[broker].lease.held(world.now)]
            assert not holders, f"L9: brokers {holders} were fenced while they held a lease"
            return False

        world.run_until(world.now + seconds, check_leases)

    def _states(self) -> list[PartitionState]:
        return [self.world.consensus.image.partition(partition) for partition in self.world.partitions()]

    def _epochs(self) -> object:
        """Return what must not change once the cluster has adapted. A slow follower may still join an ISR."""
        isr_changes = self._fault.kind in ("slow", "full")
        epochs = [state.leader_epoch if isr_changes else state.partition_epoch for state in self._states()]
        return self.world.counts["raft election"], self.world.consensus.image.fenced, epochs

    def _check_service(self, victim: int | None, seconds: float) -> None:
        world, image = self.world, self.world.consensus.image
        served = [s for s in self._states() if victim and len({*s.replicas} - {victim}) >= image.min_insync(s)]
        probes = [self._liveness.produce(state.id) for state in served]
        self._wait(seconds)
        for state, probe in zip(served, probes, strict=True):
            self._liveness.check_probe(probe, "during a link fault")
            assert world.nodes[state.leader].lease.held(world.now), f"I21: the leader has no lease: {state}"
        if self._fault.topics == DEFAULT_TOPICS:
            idle = [each.id for each in world.brokers if each.id not in image.fenced and not each.lease.held(world.now)]
            assert not idle, f"I21: brokers {idle} keep their groups, but have no lease to coordinate them"
        if victim is not None:
            assert len(image.fenced) <= 1, f"I21: brokers {sorted(image.fenced)} are fenced for one fault"
        if all({*link[:2]} == {1, 2} for link in self._fault.links):
            moved = [state for state in self._states() if state.leader_epoch > 1 and image.min_insync(state) < 3]
            assert not moved, f"L8: leaderships moved, although no other leader could do better: {moved}"

    def _check_reports(self, links: list[Link]) -> None:
        world, code = self.world, codes.SLOW_LINK if self._fault.kind == "slow" else codes.LINK_DOWN
        faulty = {(code, *pair, port) for a, b, port in links for pair in ((a, b), (b, a))}
        reported = {(p.code, each.id, p.broker, p.port) for each in world.brokers for p in each.links.report.problems}
        assert reported <= faulty, f"B7: false reports: {reported - faulty}"
        missing = [link for link in faulty - reported if world.consensus.image.fenced.isdisjoint(link[1:3])]
        assert not missing, f"B7: not reported: {missing}"


def run_fault(name: str, seed: int, writes: bool | None = None) -> RaftWorld:
    """Run one of `FAULTS`. Raises `AssertionError` with the end of the trace."""
    run = LinkFault(FAULTS[name], seed)
    try:
        run.run(run.world.rng.random() < 0.5 if writes is None else writes)
    except Exception as error:
        raise AssertionError(f"seed {seed} ({name}): {error}\n{run.world.format_trace(60)}") from error
    return run.world


def main() -> int:
    options, names = seed_options("Seeded simulation of partial network faults", 0).parse_args(), list(FAULTS)
    logging.disable(logging.WARNING)
    return run_seeds(options, lambda seed: run_fault(names[seed % len(names)], seed))


if __name__ == "__main__":
    sys.exit(main())
