"""Reassignments in the simulation: an operator who starts, changes and cancels them, and checks of their rules."""

from __future__ import annotations

from typing import TYPE_CHECKING

from flyq.metadata.commands.commands import PartitionTarget, ReassignPartitions
from flyq.metadata.image.image import MetadataImage, PartitionState
from flyq.model.ids import PartitionId
from flyq.replica.core.leader import Leader
from tests.sim.replication.ledger import Batch

if TYPE_CHECKING:
    from tests.sim.replication.faults import Faults
    from tests.sim.replication.world import World


class Moves:
    """Runs alongside the faults until the world heals."""

    def __init__(self, faults: Faults) -> None:
        self._faults, self._world, self._rng = faults, faults.world, faults.rng
        self._gap = self._rng.choice((0.05, 0.2, 0.6))

    def schedule(self) -> None:
        self._world.after(self._gap * self._rng.expovariate(1.0), self._act)

    def _act(self) -> None:
        world, rng = self._world, self._rng
        if world.healing:
            return
        self.schedule()
        world.oracle.moves.check_throttles()
        if (state := self._faults.any_partition()) is None:
            return
        if state.reassignment is not None and rng.random() < 0.5:
            self._propose(state, None)
            if rng.random() < 0.5:
                world.after(rng.choice((0.005, 0.05)), self._propose, state, list(state.target))
        else:
            count = min(len(world.nodes), rng.choice((1, 2, 2, 3, 3)))
            self._propose(state, rng.sample(sorted(world.nodes), count))

    def _propose(self, state: PartitionState, replicas: list[int] | None) -> None:
        # Corruption is injected into a minority of the replicas, and a reassignment could make that a majority.
        if all(partition != state.id for _, partition in self._world.damaged):
            throttle = self._rng.choice((0, 0, 8_000, 50_000))
            self._world.propose(0, ReassignPartitions([PartitionTarget(*state.id, replicas)], throttle))


class MoveChecks:
    """Checks the reassignment rules. Every method raises `AssertionError` naming the rule."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._history: dict[tuple[PartitionId, int], Batch] = {}
        """For each new replica, the last batch that was committed before it was added."""

    def changed(self, before: MetadataImage, after: MetadataImage, new: PartitionState) -> None:
        old = before.partition(new.id)
        if old is None or (old.reassignment is None and new.reassignment is None):
            return
        if old.reassignment != new.reassignment:
            self._world.counts["move completed" if old.original != new.original else "move changed"] += 1
            assert old.leader is None or new.leader is not None, f"A4, A5: {old} lost its leader: {new}"
            if len(old.isr) >= before.min_insync(old):
                assert len(new.isr) >= after.min_insync(new), f"A2, A4, A5: writes stopped from {old} to {new}"
        if old.original != new.original:
            assert set(old.adding) <= set(new.isr), f"A4: {old} completed without its new replicas: {new}"
        self._check_flushed(old, new)
        sole = old.original[0]
        if old.original == old.isr + old.elr == (sole,) and not new.isr + new.elr:
            node = self._world.nodes[sole]
            registered = before.brokers[sole].incarnation != after.brokers[sole].incarnation
            if (
                registered
                and node.manager
                and node.manager.incarnation_tracker.incarnation == after.brokers[sole].incarnation
            ):
                assert new.id in node.offline, f"A9: the intact sole replica of {old} was not elected"

    def _check_flushed(self, old: PartitionState, new: PartitionState) -> None:
        oracle = self._world.oracle
        history = oracle.histories[new.id]
        for broker in set(new.replicas) - set(old.replicas):
            if history.committed:
                self._history[new.id, broker] = history.committed[-1]
        for broker in set(new.isr) - set(old.isr):
            batch, log = self._history.pop((new.id, broker), None), self._world.nodes[broker].log(new.id)
            if batch is not None and log is not None and history.recovery_epoch < 0 and not history.unchecked:
                reset = log.log_end_offset < batch.end  # I5 covers missing records
                assert reset or log.flushed_offset >= batch.end, f"A3: {broker} joined {new} with old records unflushed"

    def check_throttles(self) -> None:
        """A8: a member of the ISR never waits for a throttle, once the leader has found its position."""
        for node in self._world.nodes.values():
            for replica in node.engine.replicas.values() if node.engine is not None else ():
                if isinstance(replica.role, Leader):
                    for broker, progress in replica.role.pusher.followers.items():
                        if broker in replica.state.isr and not progress.probing:
                            assert progress.not_before <= self._world.now, f"A8: {broker} is throttled in the ISR"
