"""A slow or demoted broker in a cluster with real Raft, and then a second broker's failure (I25):

    python -m tests.sim.replication.slow_brokers --seeds 29

Consecutive seeds go through `SCENARIOS`. A seed also draws the timing and the brokers.
"""

from __future__ import annotations

import logging
import sys
from itertools import permutations, product
from typing import NamedTuple

from flyq.metadata.commands.commands import CreateTopic, DemoteBroker
from flyq.raft.machine_types import TransferRequest
from flyq.replica.demotion.delay_report import REPORT_SECONDS, DelayReporter, Usage
from flyq.replica.demotion.demoter import Demoter
from flyq.replica.demotion.detector import SlowBrokerDetector
from flyq.replica.demotion.planned_stops import PlannedStops
from flyq.replica.demotion.suspensions import Suspensions
from tests.sim.replication.disks import RESERVE
from tests.sim.replication.liveness import RECOVERY_SECONDS, Liveness
from tests.sim.replication.network import PEER, PORTS
from tests.sim.replication.node import UP, Node
from tests.sim.replication.raft_world import RaftFaults, RaftWorld
from tests.sim.seeds import run_seeds, seed_options

TOPICS = ((3, 1), (3, 2), (3, 3))
"""The replication factor and min.insync.replicas of each topic."""
SLOW_SECONDS = 0.4
FAST_SECONDS = 0.15
WRITE_SECONDS = 0.25
NAMED_SECONDS, DEMOTED_SECONDS, CLEARED_SECONDS = 30, 5, 75


class Scenario(NamedTuple):
    """With the fault `operator`, a slow disk is demoted by hand. Without a `second` failure, no broker may be named."""

    fault: str
    second: str = ""
    brokers: int = 3


SCENARIOS = {
    f"{fault} of {brokers}, then {second}": Scenario(fault, second, brokers)
    for fault, second, brokers in product(("operator", "disk", "network"), ("kill", "power", "cut", "full"), (3, 5))
} | {fault: Scenario(fault) for fault in ("all disks", "one link", "distant zone", "one pause", "rolling restart")}


class MonitoredNode(Node):
    """Like the production `SlowBrokerMonitor`, with a disk whose flushes take `flush_seconds`."""

    flush_seconds = 0.001
    auto_demote = True
    is_stopping = False
    _monitored = None

    def flush_delay(self) -> float:
        if self._monitored is not None:
            self.reporter.flushes.add(self.flush_seconds)
        return self.flush_seconds

    def tick(self, process_number: int) -> None:
        super().tick(process_number)
        if process_number != self.process_number or self.state != UP:
            return
        world, now = self.world, self.world.now
        if self._monitored != process_number:
            self._monitored, self._report_at = process_number, now + world.rng.uniform(0, REPORT_SECONDS)
            self.reporter, self.detector = DelayReporter(), SlowBrokerDetector()
            self.suspensions, self.stops, self.is_stopping = Suspensions(), PlannedStops(), False
            self.demoter = Demoter(self.id, self.suspensions)
        self.detector.observe(self.image, now)
        self.engine.readmit(self.stops.brokers(self.image), self.suspensions.cancelled(now), self.now())
        if now >= self._report_at:
            self._report_at = now + REPORT_SECONDS
            report = self.reporter.report(self.engine.shared, self.links.connectivity(), Usage(), now)
            for node in world.all_nodes:
                if node._monitored is not None and world.network.reachable(self.id, node.id):
                    node.detector.record(self.id, report, now)
                    node.suspensions.merge(self.suspensions.report(now), now)
                    node.stops.record(self.id, self.engine.shared.incarnation if self.is_stopping else None)
            self.detector.check(now)
        if self.leads_raft():
            if self.detector.delay_moved_to(now) is not None:
                self.demoter.back_off(self.image, now)
            slow = self.detector.slow if self.auto_demote else {}
            if (command := self.demoter.command(self.image, slow, now)) is not None:
                world.propose(self.id, command)
            if (successor := self.demoter.successor(self.image, self.successors(), now)) is not None:
                self.raft_event(TransferRequest(successor))
        else:
            self.demoter.record_following(now)


class SlowBrokerRun:
    """One run. The oracle checks every acknowledgement (I9), and the other checks raise `AssertionError` too."""

    def __init__(self, scenario: Scenario, seed: int) -> None:
        self.world = RaftWorld(seed, scenario.brokers, MonitoredNode)
        self.world.reports_disks = True
        self._scenario, self._faults = scenario, RaftFaults(self.world)
        self._liveness = Liveness(self._faults)
        self._victim, self._second = self.world.rng.sample(self.world.all_nodes, 2)
        self._writes = 0

    @property
    def _image(self):
        return self.world.consensus.image

    def run(self) -> None:
        self._start()
        self._inject()
        if self._scenario.second:
            self._check_demotion()
            self._check_second_failure()
            self._check_return()
        else:
            self._write(NAMED_SECONDS)
            assert not self._image.demoted, "B13: a broker of a healthy cluster is demoted"
        self._faults.heal()
        self._liveness.check_idle()

    def _start(self) -> None:
        world = self.world
        if self._scenario.fault == "distant zone":
            self._delay_links(PORTS, 0.1)
        for broker in world.brokers:
            world.begin(broker)
        world.elect()
        assert world.run_until(20.0, lambda: all(broker.state == UP for broker in world.brokers))
        for factor, min_insync in TOPICS:
            configs = {"min.insync.replicas": str(min_insync)}
            world.propose(0, CreateTopic(f"t{factor}{min_insync}", len(world.brokers), factor, configs))
        world.run_until(world.now + 3 + world.rng.random())
        assert len(world.partitions()) == len(TOPICS) * len(world.brokers) and self._faults.is_converged()
        if self._scenario.second and world.seed % 2 == 0:
            self._victim = world.nodes[world.consensus.leader]
            self._second = world.rng.choice([node for node in world.all_nodes if node is not self._victim])

    def _delay_links(self, ports, seconds: float) -> None:
        pairs = [pair for pair in permutations(self.world.nodes, 2) if self._victim.id in pair]
        self.world.network.port_delays.update({(*pair, port): seconds for pair in pairs for port in ports})

    def _inject(self) -> None:
        world, victim = self.world, self._victim
        world.trace("slow broker", self._scenario.fault, victim.id)
        match self._scenario.fault:
            case "disk" | "operator":
                victim.flush_seconds = SLOW_SECONDS
            case "network":
                self._delay_links([PEER], SLOW_SECONDS / 3)
            case "all disks":
                for node in world.all_nodes:
                    node.flush_seconds = SLOW_SECONDS
            case "one link":
                world.network.port_delays[victim.id, self._second.id, PEER] = SLOW_SECONDS
            case "one pause":
                victim.flush_seconds = 4.0
                self._write(4)
                victim.flush_seconds = MonitoredNode.flush_seconds
            case "rolling restart":
                for node in world.all_nodes:
                    world.die(node, power=False, back_in=3.0)
                    self._write(8)

    def _write(self, seconds: float, done=lambda: False) -> bool:
        """Write to the partitions in turn for this long, or until `done` returns True."""
        world, end = self.world, self.world.now + seconds
        allowed = self._victim.id if self._scenario.second else None
        while world.now < end and not done():
            self._writes += 1
            self._liveness.produce(world.partitions()[self._writes % len(world.partitions())])
            world.run_until(world.now + WRITE_SECONDS)
            for slow in (node.detector.slow for node in world.all_nodes):
                assert slow.keys() <= {allowed}, f"B13: a healthy broker is named: {slow}"
        return done()

    def _states(self):
        return [self._image.partition(partition) for partition in self.world.partitions()]

    def _check_demotion(self) -> None:
        world, victim, fault = self.world, self._victim.id, self._scenario.fault
        if fault == "operator":
            world.propose(0, DemoteBroker(victim, True))
        else:
            assert self._write(NAMED_SECONDS, lambda: bool(self._image.demoted)), "B13: the slow broker is not marked"
            assert self._image.brokers[victim].slow == fault, f"B13: wrong cause: {self._image.brokers[victim]}"
        self._write(DEMOTED_SECONDS)
        assert world.consensus.leader != victim, "B14: a demoted broker is still the controller"
        self._check_service(set())

    def _check_service(self, failed: set[int]) -> None:
        """Partitions with enough live replicas serve, and wait for the demoted broker only if they need it."""
        world, victim, fast, slow = self.world, self._victim.id, [], []
        for state in self._states():
            live, min_insync = {*state.replicas} - failed, self._image.min_insync(state)
            if len(live) >= min_insync:
                is_needed = len(live - {victim}) < max(2, min_insync)
                assert state.leader != victim, f"M21: a demoted broker leads: {state}"
                assert {*state.isr} == (live if is_needed else live - {victim}), f"L18: wrong ISR: {state}"
                (slow if is_needed else fast).append(self._liveness.produce(state.id))
        for probes, seconds in ((fast, FAST_SECONDS), (slow, 4 * SLOW_SECONDS)):
            world.run_until(world.now + seconds)
            for probe in probes:
                self._liveness.check_probe(probe, f"within {seconds} s while broker {victim} is demoted")

    def _check_second_failure(self) -> None:
        world, second, kind = self.world, self._second, self._scenario.second
        for partition in world.partitions():  # the demoted broker lacks these when the second one fails
            self._liveness.produce(partition)
        world.run_until(world.now + world.rng.uniform(0, 0.05))
        world.trace("second failure", kind, second.id)
        if kind == "cut":
            world.network.cut.update(pair for pair in permutations(world.nodes, 2) if second.id in pair)
        elif kind == "full":
            second.fs.limit_space(RESERVE - 1)
        else:
            world.kept_down.add(second.id)
            world.die(second, power=kind == "power")
        self._write(RECOVERY_SECONDS)
        self._check_service({second.id})
        world.network.cut.clear()
        second.fs.limit_space(None)
        world.kept_down.clear()
        world.begin(second)
        self._write(RECOVERY_SECONDS)
        self._check_service(set())

    def _check_return(self) -> None:
        world, victim = self.world, self._victim
        if self._scenario.fault == "operator":
            world.die(victim, power=True, back_in=0.5)
            self._write(DEMOTED_SECONDS)
            assert self._image.demoted == {victim.id}, "M21: a restart ended an operator's demotion"
            world.propose(0, DemoteBroker(victim.id, False))
        else:
            assert not self._write(45, lambda: not self._image.demoted), "B13: the mark ended during the fault"
        victim.flush_seconds = MonitoredNode.flush_seconds
        world.network.port_delays.clear()
        assert self._write(CLEARED_SECONDS, lambda: not self._image.demoted), "B14: a recovered broker stays demoted"


def run_scenario(name: str, seed: int) -> RaftWorld:
    """Run one of `SCENARIOS`. Raises `AssertionError` with the end of the trace."""
    run = SlowBrokerRun(SCENARIOS[name], seed)
    try:
        run.run()
    except Exception as error:
        raise AssertionError(f"seed {seed} ({name}): {error}\n{run.world.format_trace(60)}") from error
    return run.world


def main() -> int:
    options, names = seed_options("Seeded simulation of slow and demoted brokers", 0).parse_args(), list(SCENARIOS)
    logging.disable(logging.WARNING)
    return run_seeds(options, lambda seed: run_scenario(names[seed % len(names)], seed))


if __name__ == "__main__":
    sys.exit(main())
