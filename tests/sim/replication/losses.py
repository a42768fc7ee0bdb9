"""Check which data a replica may lose through replication steps (I8), stale leaders' frames (I10) or crashes (I16)."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from flyq.model.errors import FlyqError
from flyq.model.ids import PartitionId
from flyq.replica.core.steps import MoveStart, Reset, SetAside, Step, Truncate
from tests.sim.replication.commits import Commits
from tests.sim.replication.replica_views import ReplicaView

if TYPE_CHECKING:
    from tests.sim.replication.node import Node


class Losses(Commits):
    """The simulation calls these methods before and after each event that may remove data."""

    def before_frame(self, node: Node, frame: Any) -> list[tuple[PartitionId, int]]:
        """Return each pushed partition and its log end, if all pushes in the frame have stale leader epochs (I10)."""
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
            if log is not None and node.engine is not None and log.log_end_offset != end:
                is_own = self._appended_as_leader(node, partition, end)
                assert is_own, f"I10: {node.id} appended records from an old leader of {partition}"

    def _appended_as_leader(self, node: Node, partition: PartitionId, since: int) -> bool:
        """Return whether the node leads, and its log has grown from `since` only by batches of its own leader epoch.

        Any frame can end the delay of the leader's own writes (L15).
        """
        state, log = node.image.partition(partition), node.log(partition)
        if state.leader != node.id or log.log_end_offset < since:
            return False
        if (node.id, partition) in self.world.damaged:  # its batches may be unreadable
            return log.leader_epochs.epoch_at(since) == state.leader_epoch
        self.check_node(node)  # reads the new batches
        batches = [batch for batch in self.view(node.id, partition).by_base.values() if batch.base >= since]
        own_records = sum(batch.end - batch.base for batch in batches if batch.epoch == state.leader_epoch)
        return own_records == log.log_end_offset - since

    def step_begins(self, node: Node, partition: PartitionId, step: Step) -> None:
        view = self.view(node.id, partition)
        view.exact = False
        log = node.log(partition)
        if log is not None:
            self._watermark_before = (log.high_watermark, log.log_end_offset)
        if log is not None and isinstance(step, SetAside):
            self._may_set_aside = self._has_abandoned_history(partition, log)
        self._before_step = []
        replica = node.engine.replicas.get(partition) if node.engine is not None else None
        if isinstance(step, MoveStart | Reset):
            self._before_step = self.ledger.before(node, partition, view.by_base.values())
        elif isinstance(step, SetAside) and replica is not None and replica.damage is not None:
            self._before_step = self.ledger.before(node, partition, self.known_batches(partition))

    def _has_abandoned_history(self, partition: PartitionId, log: Any) -> bool:
        """Return whether the log predates an unclean recovery (F5), or ends with an uncommitted tail (F8)."""
        history, last = self.histories[partition], log.log_end_offset - 1
        if min(log.high_watermark_epoch, log.log_start_advanced_in_epoch) < history.recovery_epoch:
            return True
        epoch = log.leader_epochs.epoch_at(last)
        is_committed = any(b.base <= last < b.end and b.epoch == epoch for b in history.committed)
        return last >= log.high_watermark and not is_committed

    def step_ended(self, node: Node, partition: PartitionId, step: Step, result: Any) -> None:
        """Check that the step removed only data that it may remove (I8)."""
        view, log = self.view(node.id, partition), node.log(partition)
        view.exact = not isinstance(result, FlyqError)
        if self._before_step:
            start = log.log_start_offset if log is not None else 0
            removed = [entry for entry in self._before_step if isinstance(step, SetAside) or entry[0].end <= start]
            self.ledger.after(node, partition, removed)
        if log is None or isinstance(result, FlyqError) or isinstance(step, SetAside):
            if isinstance(step, SetAside):
                self.world.damaged.discard((node.id, partition))
                state = node.image.partition(partition)
                if state is not None and node.engine is not None:
                    replica = node.engine.replicas.get(partition)
                    if replica is not None and replica.damage is None:
                        assert self._may_set_aside, "I8: an intact replica was set aside"
            return
        watermark, end = self._watermark_before
        if isinstance(step, Truncate):
            self.world.count("truncate")
            assert log.log_end_offset >= watermark, f"I8: {node.id} truncated {partition} below its HW {watermark}"
        if isinstance(step, Reset):
            self.world.count("reset")
            # F6: a log that ends below a leader's log start (L10) may be discarded. The batch that contains the log
            # start may begin far below it, for example if it is a compaction hole.
            starts = [other.log_start_offset for n in self.world.nodes.values() if (other := n.log(partition))]
            legal = log.log_start_offset >= watermark or step.horizon > end or max(starts, default=0) > end
            assert legal, f"I8: {node.id} reset {partition}"

    def record_losses(self, node: Node, partition: PartitionId, fault: Callable[[], object]) -> None:
        """Run an action that may destroy batches, such as a bit flip or a quarantine, and record the loss."""
        before = self.ledger.before(node, partition, self.known_batches(partition))
        fault()
        self.ledger.after(node, partition, before)

    def deletes(self, node: Node, partition: PartitionId) -> None:
        """A7: a broker deletes a log only when the committed metadata does not rely on it."""
        state = self.world.consensus.image.partition(partition)
        if state is not None and state.recovery_epoch < 0:
            assert node.id not in state.isr + state.elr, f"A7: {node.id} deletes its replica of {state}"
        self.world.counts["replica deleted"] += 1
        self.ledger.deleted(node, partition, self.known_batches(partition))
        self.forget(node.id, partition)
        self.view(node.id, partition).previous = {}

    def died(self, node: Node, power: bool, within: bool) -> None:
        """Record the state of each replica as its process ends."""
        assert node.manager is not None
        for partition in list(node.manager.logs):
            view = self.view(node.id, partition)
            log = node.log(partition)
            if log is None:
                continue
            if within or log is not view.log or log._state.generation != view.generation:
                view.exact = False
            view.power = power
            view.flushed = log.flushed_offset
            if log.log_end_offset != view.end:
                view.exact = False

    def power_cut(self, node: Node, crash: Callable[[], object]) -> None:
        """Cut the power, and record the unflushed batches that were lost."""
        found = []
        for (broker, partition), view in self.views.items():
            if broker == node.id and view.end > view.flushed:
                unflushed = sorted(b for b in view.by_base.values() if b.end > view.flushed)
                found.append((partition, self.ledger.before(node, partition, unflushed)))
        crash()
        for partition, before in found:
            self.ledger.after(node, partition, before, prefix=True)

    def flush_failed(self, node: Node) -> None:
        """Stop checking partitions whose sole replica had unflushed records (S3)."""
        assert node.manager is not None
        for partition, log in node.manager.logs.items():
            state = self.world.consensus.image.partition(partition)
            if state is None or not state.is_sole_replica(node.id) or log.flushed_offset >= log.log_end_offset:
                continue
            known = node.engine.replicas.get(partition) if node.engine else None  # may predate a reassignment
            if state.replicas == (node.id,) or (known is not None and known.state.replicas == (node.id,)):
                self.histories[partition].unchecked = True
                self.world.count("sole replica flush failed")

    def recovered(self, node: Node, logs: Any) -> None:
        """Check that each recovered log is a prefix with all flushed records, or all records after a kill (I16)."""
        for partition, log in logs.items():
            old = self.views.get((node.id, partition))
            fresh = ReplicaView()
            fresh.previous = old.by_base if old is not None else {}
            self.views[node.id, partition] = self.views_by_node[node.id][partition] = fresh
            self.observe(node, partition)
            if (
                self.histories[partition].unchecked
                or old is None
                or old.log is None
                or not old.exact
                or old.damaged
                or fresh.damaged
            ):
                continue
            assert not log.report.loss, f"B3: {node.id} took a crash for corruption of {partition}: {log.report}"
            for base, batch in fresh.by_base.items():
                if old.start <= base < old.end:  # a write rejected by a full disk may appear after the old end
                    assert old.by_base.get(base) == batch, f"I16: {node.id} has a different batch {base} in {partition}"
            min_end = old.flushed if old.power else old.end
            assert log.log_end_offset >= min_end, (
                f"I16: {node.id} recovered {partition} up to {log.log_end_offset}, it had {min_end} "
                f"({'flushed' if old.power else 'written'})"
            )
