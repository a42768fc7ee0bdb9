"""Each seed runs with and without automatic demotion, which must not refuse writes for much longer (I26):

    python -m tests.sim.replication.healing --seeds 24

Consecutive seeds go through `SCENARIOS`. Both runs have the same brokers, faults and times of faults.
"""

from __future__ import annotations

import logging
import random
import sys
from itertools import product
from typing import NamedTuple

from flyq.app.kubernetes import rollout
from flyq.app.kubernetes.api import Rollout
from flyq.app.kubernetes.pod import Pod, Release
from flyq.metadata.commands.commands import CreateTopic, PartitionAtEpoch, Resign
from flyq.raft.machine_types import TransferRequest
from tests.sim.replication.clients import Request
from tests.sim.replication.network import PEER
from tests.sim.replication.node import UP
from tests.sim.replication.raft_world import RaftWorld
from tests.sim.replication.slow_brokers import SLOW_SECONDS, MonitoredNode
from tests.sim.seeds import run_seeds, seed_options

FAULTS = ("disk", "network", "narrow", "hot")
MAX_ADDED_SECONDS = 5.0
"""A demotion moves the controller, so only one of the runs may need an election, which can take a second round."""
PARTITIONS = 3
WRITE_SECONDS, RETRY_SECONDS = 0.15, 1.0
"""A producer sends at most this often, which is faster than a slow disk flushes, and repeats an unanswered write."""
RECORD_BYTES, NARROW_BYTES_PER_SECOND = 400, 1_500
"""A narrow link carries about half of what the producers send when they need not wait for it."""
DOWN_SECONDS, STAY_SECONDS = 12, 20


class Scenario(NamedTuple):
    """With the fault `hot`, the slow disk is that of whichever broker leads the first partition."""

    fault: str
    event: str
    brokers: int


SCENARIOS = {
    f"{fault} of {brokers}, with {event}": Scenario(fault, event.split()[1], brokers)
    for brokers, fault, event in product((3, 5), FAULTS, ("an update", "a kill", "a move"))
}


class Result(NamedTuple):
    """`backlog_seconds` is what the narrow link needed, at the second failure, to deliver the missing records."""

    longest_pause: float
    backlog_seconds: float
    marked: list[int]


class HealingRun:
    """One run, in which each partition has a producer that waits for every acknowledgement."""

    def __init__(self, scenario: Scenario, seed: int, auto_demote: bool) -> None:
        self.world = RaftWorld(seed, scenario.brokers, MonitoredNode)
        self._scenario, self._rng = scenario, random.Random(seed)
        for node in self.world.all_nodes:
            node.auto_demote = auto_demote
        self._in_flight: dict = {}
        self._acknowledged_at: dict = {}
        self._longest_pause = self._backlog_seconds = 0.0
        self._marked: list[int] = []
        self._slow: int | None = None

    @property
    def _image(self):
        return self.world.consensus.image

    def run(self) -> Result:
        self._start()
        self._write(4)
        self._impair(self._victim)
        self._write(self._rng.uniform(30, 45))
        getattr(self, f"_{self._scenario.event}")()
        self._write(5)
        return Result(self._longest_pause, self._backlog_seconds, self._marked)

    def _start(self) -> None:
        world = self.world
        for broker in world.brokers:
            world.begin(broker)
        world.elect()
        assert world.run_until(20.0, lambda: all(broker.state == UP for broker in world.brokers))
        ids = self._rng.sample(sorted(world.nodes), len(world.nodes))
        self._victim, self._second = ids[0], self._rng.choice(ids[1:3])
        replicas = [[ids[0], ids[1], ids[2]], [ids[1], ids[2], ids[0]], [ids[2], ids[0], ids[-2]]]
        world.propose(0, CreateTopic("orders", PARTITIONS, 3, {"min.insync.replicas": "2"}, replicas=replicas))
        world.run_until(world.now + 3)
        self._acknowledged_at = dict.fromkeys(world.partitions(), world.now)
        assert len(self._acknowledged_at) == PARTITIONS

    def _impair(self, broker: int | None) -> None:
        """Make this broker the only slow one."""
        world, fault, self._slow = self.world, self._scenario.fault, broker
        world.trace("slow broker", fault, broker)
        others = [other for other in world.nodes if other != broker and broker is not None]
        for node in world.all_nodes:
            is_slow = node.id == broker and fault in ("disk", "hot")
            node.flush_seconds = SLOW_SECONDS if is_slow else MonitoredNode.flush_seconds
        if fault == "network":
            links = [link for other in others for link in ((other, broker, PEER), (broker, other, PEER))]
            world.network.port_delays = dict.fromkeys(links, SLOW_SECONDS / 3)
        elif fault == "narrow":
            world.network.rates = {(other, broker): NARROW_BYTES_PER_SECOND for other in others}

    def _write(self, seconds: float, done=lambda: False) -> bool:
        world, end = self.world, self.world.now + seconds
        while world.now < end and not done():
            for partition in world.partitions():
                self._produce(partition)
            world.run_until(world.now + WRITE_SECONDS)
            self._marked += [broker for broker in self._image.auto_demoted if [broker] != self._marked[-1:]]
            hot_leader = self._image.partition(world.partitions()[0]).leader
            if self._scenario.fault == "hot" and self._slow is not None and hot_leader not in (None, self._slow):
                self._impair(hot_leader)
        return done()

    def _produce(self, partition) -> None:
        world, acknowledged = self.world, self.world.oracle.histories[partition].acked
        self._longest_pause = max(self._longest_pause, world.now - self._acknowledged_at[partition])
        sent = self._in_flight.setdefault(partition, {})
        if any(request in acknowledged for request in sent):
            self._acknowledged_at[partition] = world.now
            sent.clear()
        leader = self._image.partition(partition).leader
        if leader is not None and all(world.now - at >= RETRY_SECONDS for at in sent.values()):
            world.clients.number += 1
            value = (b"<%d>" % world.clients.number).ljust(RECORD_BYTES)
            request = Request(world.clients.number, partition, -1, 1, value)
            sent[request] = world.now
            world.clients.deliver(world.nodes[leader], request)

    def _update(self) -> None:
        """Restart every broker as its pod would. A fault that holds the update up is repaired."""
        world, count = self.world, self._scenario.brokers
        release, wanted = Release("q", "n", count, "q-{ordinal}"), Rollout(count, "new")
        for node in reversed(world.all_nodes):
            pod = Pod(release, node.id - 1, revision="old")

            def may_stop(node=node, pod=pod) -> bool:
                node.is_stopping |= rollout.needs_successor(node.image, release, node.id, wanted)
                return not rollout.reason_to_stay(node.image, world.nodes, pod, node.id, wanted)

            if not self._write(STAY_SECONDS, may_stop):
                is_excused = self._scenario.fault == "narrow" or not self._image.demoted
                assert is_excused, f"L18: broker {node.id} waits for a demoted broker that keeps up"
                self._impair(None)
                # The simulated link still delivers what it has queued at its former rate.
                queued = max(world.network.backlog(other, self._victim, PEER, world.now) for other in world.nodes)
                assert self._write(queued + 2 * STAY_SECONDS, may_stop), f"B16: broker {node.id} never stops"
            led = [PartitionAtEpoch(*key, it.state.leader_epoch) for key, it in node.engine.replicas.items()]
            world.propose(node.id, Resign(node.id, led))
            self._write(0.3)
            if node.leads_raft():
                node.raft_event(TransferRequest())
                self._write(0.3)
            self._restart(node.id)

    def _kill(self) -> None:
        world, victim = self.world, self.world.nodes[self._victim]
        if self._scenario.fault == "narrow":
            for partition in world.partitions():
                leader = world.nodes[self._image.partition(partition).leader]
                missing = leader.log(partition).log_end_offset - victim.log(partition).log_end_offset
                self._backlog_seconds += missing * RECORD_BYTES / NARROW_BYTES_PER_SECOND
        self._restart(self._second)

    def _restart(self, broker: int) -> None:
        world, node = self.world, self.world.nodes[broker]
        world.die(node, power=False, back_in=DOWN_SECONDS)
        self._write(DOWN_SECONDS + 2)
        assert node.state == UP

    def _move(self) -> None:
        """The fault moves to another broker, unless it follows the hot partition anyway."""
        if self._scenario.fault != "hot":
            self._impair(self._second)
        self._write(100)


def run_scenario(name: str, seed: int) -> RaftWorld:
    """Run one of `SCENARIOS` twice. Raises `AssertionError` with the end of the trace."""
    scenario = SCENARIOS[name]
    run = HealingRun(scenario, seed, auto_demote=False)
    try:
        without = run.run()
        run = HealingRun(scenario, seed, auto_demote=True)
        healed = run.run()
        assert healed.marked and not without.marked, "B14: the runs do not differ"
        # No rule can deliver a backlog faster than the link does. The manual states this cost.
        allowed = without.longest_pause + MAX_ADDED_SECONDS + healed.backlog_seconds
        assert healed.longest_pause <= allowed, f"I26: {healed} with automatic demotion, and {without} without"
        if (scenario.fault, scenario.event) == ("hot", "move"):
            assert len(healed.marked) == 1 and not run.world.consensus.image.demoted, f"B15: marked {healed.marked}"
    except Exception as error:
        raise AssertionError(f"seed {seed} ({name}): {error}\n{run.world.format_trace(60)}") from error
    return run.world


def main() -> int:
    options, names = seed_options("Automatic demotion against doing nothing", 0).parse_args(), list(SCENARIOS)
    logging.disable(logging.WARNING)
    return run_seeds(options, lambda seed: run_scenario(names[seed % len(names)], seed))


if __name__ == "__main__":
    sys.exit(main())
