"""Demotions and marks at arbitrary moments, among all the other faults. Safety must not depend on them (M21)."""

from __future__ import annotations

from flyq.metadata.commands.commands import DemoteBroker, MarkSlow
from tests.sim.replication.faults import Faults


class Demotions:
    def __init__(self, faults: Faults) -> None:
        self._faults, self._world, self._rng = faults, faults.world, faults.rng

    def schedule(self) -> None:
        self._faults.add_frequent(self.change_demotion)
        self._watch()

    def change_demotion(self) -> None:
        broker, demoted = self._rng.choice(list(self._world.consensus.image.brokers.values())), self._rng.random() < 0.7
        mark = MarkSlow(broker.broker_id, broker.incarnation, "disk" if demoted else "")
        self._world.propose(0, self._rng.choice((mark, DemoteBroker(broker.broker_id, demoted))))

    def _watch(self) -> None:
        """Cancel demotions once the faults have ended. A delayed proposal can still arrive."""
        world, image = self._world, self._world.consensus.image
        world.after(0.3, self._watch)
        for broker in sorted(image.demoted):
            world.counts["demoted"] += 1
            if world.healing:
                world.propose(0, DemoteBroker(broker, False))
