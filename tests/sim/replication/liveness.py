"""Checks that a quiet cluster converges and goes idle (I19), and that it serves while one broker is impaired (I20)."""

from __future__ import annotations

from flyq.metadata.commands.commands import PartitionTarget, ReassignPartitions
from flyq.metadata.image.image import PartitionState
from flyq.model.errors import FlyqError
from flyq.model.ids import PartitionId
from tests.sim.replication.disks import RESERVE
from tests.sim.replication.faults import Faults
from tests.sim.replication.node import Node
from tests.sim.replication.producers import Request
from tests.sim.replication.raft_world import RaftWorld

IDLE_SECONDS = 1.1
"""Longer than the intervals at which pushes, proposals and failed steps are repeated."""
WORK = ("replication frame", "io", "commit")
"""The events that an idle cluster must not produce. Heartbeats continue."""
SETTLE_SECONDS = 15.0
OUTAGE_SECONDS = 30
RECOVERY_SECONDS = 10
PROBE_SECONDS = 2


class Liveness:
    """Every check raises `AssertionError` naming the invariant."""

    def __init__(self, faults: Faults) -> None:
        self._faults, self._world, self._rng = faults, faults.world, faults.rng

    def _states(self) -> list[PartitionState]:
        """All partitions, except those whose replicas may differ after a loss."""
        world = self._world
        states = [state for topic in world.consensus.image.topics_by_id.values() for state in topic.partitions]
        return [state for state in states if not world.oracle.histories[state.id].unchecked]

    def _wait(self, seconds: float) -> None:
        self._world.run_until(self._world.now + seconds)

    def empty_logs(self) -> None:
        """End the load and delete all committed records, whichever replicas lag or are being moved."""
        world = self._world
        world.healing = True
        self._wait(0.1)
        for state in self._states():
            if state.leader is not None:
                world.counts["log emptied"] += 1
                world.clients.delete_at(world.nodes[state.leader], state.id, everything=True)
        self._wait(0.1)

    def check_idle(self) -> None:
        """I19: a healed cluster stops pushing, writing and proposing, and no replica waits for a timer."""
        world = self._world
        world.quiet = True
        if len(self._states()) < len(world.partitions()):
            return
        work, since = -1, world.now

        def is_idle() -> bool:
            nonlocal work, since
            if (done := sum(world.counts[kind] for kind in WORK)) != work:
                work, since = done, world.now
            engines = [node.engine for node in world.all_nodes]
            return world.now - since >= IDLE_SECONDS and all(engine and engine.is_idle for engine in engines)

        # A false report may outlast the healing.
        recovered = world.run_until(world.now + SETTLE_SECONDS, lambda: not world.consensus.image.impaired)
        assert recovered, "B6: a disk has recovered, but is still reported as impaired"
        before = world.counts.copy()
        idle = world.run_until(world.now + SETTLE_SECONDS, is_idle)
        assert idle, f"I19: not idle after {SETTLE_SECONDS:.0f} s without requests: {dict(world.counts - before)}"
        world.counts["idle"] += 1

    def check_outage(self) -> None:
        """Check I20 in a healed cluster, then that the broker catches up without writes on empty or reassigned logs."""
        world, rng = self._world, self._rng
        if len(world.nodes) < 3 or not world.run_until(world.now + SETTLE_SECONDS, self._faults.is_converged):
            return
        victim, image = rng.choice(world.all_nodes), world.consensus.image
        served = [
            state.id for state in self._states() if len({*state.replicas} - {victim.id}) >= image.min_insync(state)
        ]
        if not served:
            return
        kind = self._impair(victim)
        quiet = rng.choice((0, 0, 4, RECOVERY_SECONDS))
        self._wait(quiet)
        for elapsed in range(quiet, OUTAGE_SECONDS, PROBE_SECONDS):
            probes = [self.produce(partition) for partition in served]
            self._wait(PROBE_SECONDS)
            for probe in probes if elapsed >= RECOVERY_SECONDS else ():
                self.check_probe(probe, f"{elapsed} s after broker {victim.id} became {kind}")
        if rng.random() < 0.7:
            self._delete_during_outage(served)
        world.kept_down.clear()
        world.begin(victim)
        self._faults.heal()
        self.check_idle()

    def _impair(self, victim: Node) -> str:
        world = self._world
        # Raft needs the reserve file on a completely full disk, and the simulation has none.
        kinds = ("dead", "full") if isinstance(world, RaftWorld) else ("dead", "full", "completely full")
        kind = self._rng.choice(kinds)
        world.trace("outage", victim.id, kind)
        world.counts[f"outage {kind}"] += 1
        if kind == "dead":
            world.kept_down.add(victim.id)
            world.die(victim, power=self._rng.random() < 0.5)
        else:
            victim.fs.limit_space(RESERVE - 1 if kind == "full" else 0)
        return kind

    def _leader(self, partition: PartitionId) -> Node | None:
        state = self._world.consensus.image.partition(partition)
        return None if state is None or state.leader is None else self._world.nodes[state.leader]

    def produce(self, partition: PartitionId) -> Request:
        clients = self._world.clients
        clients.number += 1
        request = Request(clients.number, partition, -1, 1, b"<%d>" % clients.number)
        if leader := self._leader(partition):
            clients.deliver(leader, request)
        return request

    def check_probe(self, probe: Request, when: str) -> None:
        world, partition = self._world, probe.partition
        state, acked = world.consensus.image.partition(partition), world.oracle.histories[partition].acked
        assert probe in acked, f"I20: produce fails {when}: {state}"
        node, offset = self._leader(partition), acked[probe][0]
        assert node is not None and node.engine is not None, f"I20: no leader {when}: {state}"
        try:
            limit = node.engine.leader(partition).check_fetch(offset, -1, -1)
            data = node.log(partition).read(offset, 1, limit).data
        except FlyqError as error:
            raise AssertionError(f"I20: fetch fails {when}: {error!r}") from error
        assert probe.value in bytes(data), f"I20: fetch misses the acknowledged offset {offset} {when}: {state}"
        world.counts["probe served"] += 1

    def _delete_during_outage(self, served: list[PartitionId]) -> None:
        world, rng = self._world, self._rng
        moving = [partition for partition in served if rng.random() < 0.4]
        for partition in moving:
            target = PartitionTarget(*partition, rng.sample(sorted(world.nodes), rng.choice((2, 3))))
            world.propose(0, ReassignPartitions([target], 8_000))
        world.clients.deleted.clear()
        self.empty_logs()
        expected = set(served).difference(moving)  # a move may change the leader, which fails the request
        done = world.run_until(world.now + RECOVERY_SECONDS, lambda: expected <= world.clients.deleted)
        assert done, f"I20: DeleteRecords has no response for {expected - world.clients.deleted}"
