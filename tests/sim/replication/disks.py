"""A simulated broker's disk reserve and its reports to the controller (S7, B6, M12), and faults that use them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from flyq.metadata.commands.commands import SetDiskState
from flyq.model.ids import PartitionId
from flyq.model.limits import MIB
from flyq.replica.liveness.disk_state import DiskReporter
from flyq.storage.datadir.disk_reserve import DiskReserve
from tests.support.sim_filesystem import SimFileSystem

if TYPE_CHECKING:
    from tests.sim.replication.faults import Faults
    from tests.sim.replication.node import Node

RESERVE = 2 * MIB
LOOK_SECONDS = 1.0


class _WithBallast:
    """The free space of a simulated disk. The ballast file is only claimed to exist, because every crash copies it."""

    def __init__(self, fs: SimFileSystem) -> None:
        self.disk_usage = fs.disk_usage

    def exists(self, path: str) -> bool:
        return True

    def file_size(self, path: str) -> int:
        return RESERVE


class Disk:
    """Drives the production `DiskReserve` and `DiskReporter` for one broker process."""

    def __init__(self, node: Node, data_dir: str) -> None:
        self.reserve = DiskReserve(cast(Any, _WithBallast(node.fs)), data_dir, RESERVE)
        self.reporter = DiskReporter(node.id)
        self.wrong, self.wrong_until = (False, False), 0.0
        """A false state (full, stalled) that the broker reports until then."""
        self._node = node
        self._look_at = 0.0

    def admit_produce(self, partition: PartitionId, size: int) -> bool:
        """As `Partition.produce`: a refusal asks for a new leader until the metadata shows the full disk (L2)."""
        node = self._node
        assert node.engine is not None
        leader = node.engine.leader(partition)
        if self.reserve.admit(size):
            return True
        if len(leader.state.isr) > 1 and node.id not in node.image.impaired:
            leader.resign(node.now())
        return False

    def tick(self) -> None:
        node, world = self._node, self._node.world
        assert node.engine is not None
        if world.now >= self._look_at:
            self._look_at = world.now + LOOK_SECONDS
            self.reserve.refresh()
        full, stalled = self.wrong if world.now < self.wrong_until else (self.reserve.full, False)
        command = self.reporter.report(
            node.image, node.engine.shared.incarnation, world.now, full=full, stalled=stalled
        )
        if command is not None:
            world.propose(node.id, command)
        if full or stalled:
            node.hand_over_controller(self.reporter)


class DiskFaults:
    """Disks that fill up to the reserve, and reports that are wrong."""

    def __init__(self, faults: Faults) -> None:
        self._faults, self._world, self._rng = faults, faults.world, faults.rng

    def schedule(self) -> None:
        for kind in (self.reach_reserve, self.misjudge_disk, self.stray_report):
            if self._rng.random() < 0.6:
                self._faults.often(kind)

    def reach_reserve(self) -> None:
        if node := self._faults.any_node():
            node.fs.limit_space(RESERVE + self._rng.choice((-1, 500, 5000)))
            self._faults.lift(self._rng.choice((1.5, 4.0)), lambda: node.fs.limit_space(None))

    def misjudge_disk(self) -> None:
        if (node := self._faults.any_node()) and node.disk is not None:
            node.disk.wrong = self._any_state()
            node.disk.wrong_until = self._world.now + self._rng.choice((0.1, 1.0, 3.0))

    def stray_report(self) -> None:
        """A delayed report, which may come from a broker that is down or from an earlier incarnation."""
        broker = self._rng.choice(list(self._world.consensus.image.brokers.values()))
        incarnation = max(1, broker.incarnation - (self._rng.random() < 0.1))
        self._world.propose(0, SetDiskState(broker.broker_id, incarnation, *self._any_state()))

    def _any_state(self) -> tuple[bool, bool]:
        return self._rng.random() < 0.5, self._rng.random() < 0.5
