"""Check which data a replica may lose through replication steps (I8), stale leaders' frames (I10) or crashes (I16)."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from flyq.model.errors import FlyqError
from flyq.model.ids import PartitionId
from flyq.replica.core.outputs import MoveStart, Reset, SetAside, Step, Truncate
from tests.sim.replication.commits import Commits
from tests.sim.replication.copies import Shadow

if TYPE_CHECKING:
    from tests.sim.replication.node import Node


class Losses(Commits):
    """It is told before and after whatever may take something."""

    def before_frame(self, node: Node, frame: Any) -> list[tuple[PartitionId, int]]:
        """I10: partitions of which the frame pushes an epoch older than what the receiver has applied."""
        if node.engine is None:
            return []
        stale = []
        for push in frame.pushes:
            state = node.image.partition(push.id)
            log = node.log(push.id)
            if state is not None and log is not None and push.leader_epoch < state.leader_epoch:
                stale.append((push.id, log.log_end_offset))
        return stale if len(stale) == len(frame.pushes) else []

    def after_frame(self, node: Node, stale: list[tuple[PartitionId, int]]) -> None:
        for partition, end in stale:
            log = node.log(partition)
            if log is not None and node.engine is not None:
                assert log.log_end_offset == end, f"I10: {node.id} took records of an old leader of {partition}"

    def step_begins(self, node: Node, partition: PartitionId, step: Step) -> None:
        shadow = self.shadow(node.id, partition)
        shadow.exact = False
        log = node.log(partition)
        if log is not None:
            self._watermark_before = (log.high_watermark, log.log_end_offset)
        self._before_step = []
        replica = node.engine.replicas.get(partition) if node.engine is not None else None
        if isinstance(step, MoveStart | Reset):
            self._before_step = self.ledger.before(node, partition, shadow.by_base.values())
        elif isinstance(step, SetAside) and replica is not None and replica.damage is not None:
            self._before_step = self.ledger.before(node, partition, self.anywhere(partition))

    def step_ended(self, node: Node, partition: PartitionId, step: Step, result: Any) -> None:
        """I8."""
        shadow, log = self.shadow(node.id, partition), node.log(partition)
        shadow.exact = not isinstance(result, FlyqError)
        if self._before_step:
            start = log.log_start_offset if log is not None else 0
            gone = [entry for entry in self._before_step if isinstance(step, SetAside) or entry[0].end <= start]
            self.ledger.after(node, partition, gone)
        if log is None or isinstance(result, FlyqError) or isinstance(step, SetAside):
            if isinstance(step, SetAside):
                self.world.damaged.discard((node.id, partition))
                state = node.image.partition(partition)
                if state is not None and node.engine is not None:
                    replica = node.engine.replicas.get(partition)
                    if replica is not None and replica.damage is None:
                        assert self.truths[partition].recovery_epoch >= 0, "I8: a whole copy was set aside"
            return
        watermark, end = self._watermark_before
        if isinstance(step, Truncate):
            self.world.count("truncate")
            assert log.log_end_offset >= watermark, f"I8: {node.id} cut {partition} below its HW {watermark}"
        if isinstance(step, Reset):
            self.world.count("reset")
            # F6: what ends below a start that some leader has set (L10) may go, though the batch that holds the start
            # may begin far below it, as a hole of a compacted log does
            starts = [other.log_start_offset for n in self.world.nodes.values() if (other := n.log(partition))]
            legal = log.log_start_offset >= watermark or step.horizon > end or max(starts, default=0) > end
            assert legal, f"I8: {node.id} reset {partition}"

    def takes(self, node: Node, partition: PartitionId, fault: Callable[[], object]) -> None:
        """A fault that may take what the copy holds: a bit that turns, or a damaged copy that is set aside."""
        before = self.ledger.before(node, partition, self.anywhere(partition))
        fault()
        self.ledger.after(node, partition, before)

    def deletes(self, node: Node, partition: PartitionId) -> None:
        """A7: a broker deletes a log only when the committed metadata does not rely on it."""
        state = self.world.consensus.image.partition(partition)
        if state is not None and state.recovery_epoch < 0:
            assert node.id not in state.isr + state.elr, f"A7: {node.id} deletes its replica of {state}"
        self.world.counts["replica deleted"] += 1
        self.ledger.deleted(node, partition, self.anywhere(partition))
        self.forget(node.id, partition)
        self.shadow(node.id, partition).previous = {}

    def died(self, node: Node, power: bool, within: bool) -> None:
        """Remember every copy as it was."""
        assert node.manager is not None
        for partition in list(node.manager.logs):
            shadow = self.shadow(node.id, partition)
            log = node.log(partition)
            if log is None:
                continue
            if within or log is not shadow.log or log._state.generation != shadow.generation:
                shadow.exact = False
            shadow.power = power
            shadow.flushed = log.flushed_offset
            if log.log_end_offset != shadow.end:
                shadow.exact = False

    def power_cut(self, node: Node, cut: Callable[[], object]) -> None:
        """What no flush covered may be gone."""
        found = []
        for (broker, partition), shadow in self.shadows.items():
            if broker == node.id and shadow.end > shadow.flushed:
                loose = sorted(b for b in shadow.by_base.values() if b.end > shadow.flushed)
                found.append((partition, self.ledger.before(node, partition, loose)))
        cut()
        for partition, before in found:
            self.ledger.after(node, partition, before, prefix=True)

    def flush_failed(self, node: Node) -> None:
        """S3: of an only copy nothing certain is left."""
        assert node.manager is not None
        for partition, log in node.manager.logs.items():
            state = self.world.consensus.image.partition(partition)
            if state is None or not state.is_sole_replica(node.id) or log.flushed_offset >= log.log_end_offset:
                continue
            known = node.engine.replicas.get(partition) if node.engine else None  # may predate a reassignment
            if state.replicas == (node.id,) or (known is not None and known.state.replicas == (node.id,)):
                self.truths[partition].void = True
                self.world.count("only copy spoiled")

    def recovered(self, node: Node, logs: Any) -> None:
        """I16: a prefix of what was there, with all that was flushed; after a kill, all."""
        for partition, log in logs.items():
            old = self.shadows.get((node.id, partition))
            fresh = Shadow()
            fresh.previous = old.by_base if old is not None else {}
            self.shadows[node.id, partition] = self.near[node.id][partition] = fresh
            self.look(node, partition)
            if (
                self.truths[partition].void
                or old is None
                or old.log is None
                or not old.exact
                or old.damaged
                or fresh.damaged
            ):
                continue
            for base, batch in fresh.by_base.items():
                if old.start <= base < old.end:  # what a full disk refused may be found behind
                    assert old.by_base.get(base) == batch, f"I16: {node.id} has another batch {base} in {partition}"
            least = old.flushed if old.power else old.end
            assert log.log_end_offset >= least, (
                f"I16: {node.id} recovered {partition} up to {log.log_end_offset}, it had {least} "
                f"({'flushed' if old.power else 'written'})"
            )
