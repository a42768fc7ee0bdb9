"""Track committed batches, and check that leaders, followers and ISR and ELR members have them (I1 to I7, I11, I12)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from flyq.metadata.image.image import PartitionState
from flyq.metadata.machine import Outcome
from flyq.model.ids import PartitionId
from flyq.replica.core.follower import Follower
from flyq.replica.core.leader import Leader
from flyq.storage.log.log import Log
from tests.sim.replication.ledger import Batch
from tests.sim.replication.moves import MoveChecks
from tests.sim.replication.producer_model import ProducerModel
from tests.sim.replication.replica_views import ReplicaView, ReplicaViews, tail

if TYPE_CHECKING:
    from tests.sim.replication.node import Node
    from tests.sim.replication.world import World


class PartitionHistory:
    """The actual history of one partition, combined from all brokers."""

    def __init__(self) -> None:
        self.committed: list[Batch] = []
        self.sequences: dict[int, tuple[int, int]] = {}
        """Newest epoch and last committed sequence by producer id (I12)."""
        self.below: dict[int, ProducerModel] = {}
        """By offset, the producer state derived from the committed batches below it (I13)."""
        self.committed_in: list[int] = []
        """The leader epoch in which each batch was committed."""
        self.end = 0
        """The true high watermark."""
        self.start = 0
        self.leaders: dict[int, int | None] = {}
        self.last_epoch = -1
        self.recovery_epoch = -1
        self.acked: dict[Any, tuple[int, int, bytes]] = {}
        self.unchecked = False
        """True if the partition is no longer checked: it was deleted, or a flush failed on its sole replica (S3)."""


class Commits(ReplicaViews):
    """Derives the committed batches from leaders' high watermarks, and checks that they are never lost."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.histories: dict[PartitionId, PartitionHistory] = {}
        self.moves = MoveChecks(world)

    def committed(self, outcome: Outcome) -> None:
        """Check the metadata after every command (I1, I11)."""
        before, after = outcome.before, outcome.after
        if before is after:
            return
        for topic_id, topic in after.topics_by_id.items():
            old = before.topics_by_id.get(topic_id)
            if old is topic:
                continue
            for number, state in enumerate(topic.partitions):
                if old is None or number >= len(old.partitions) or old.partitions[number] is not state:
                    self._state_changed(state, after.min_insync(state))
                    self.moves.changed(before, after, state)
                elif old.configs != topic.configs:
                    self._check_state(state, after.min_insync(state))
        for topic_id, topic in before.topics_by_id.items():
            if topic_id not in after.topics_by_id:
                for state in topic.partitions:
                    self.histories[state.id].unchecked = True

    def _state_changed(self, state: PartitionState, min_insync: int) -> None:
        history = self.histories.setdefault(state.id, PartitionHistory())
        assert state.leader_epoch >= history.last_epoch, (
            f"I1: {state.id} goes back to leader epoch {state.leader_epoch}"
        )
        known = history.leaders.setdefault(state.leader_epoch, state.leader)
        if known is None and state.leader is not None:
            raise AssertionError(f"I1: {state.id} gets a leader within epoch {state.leader_epoch}")
        assert known == state.leader, f"I1: {state.id} has leaders {known} and {state.leader} in {state.leader_epoch}"
        history.last_epoch = state.leader_epoch
        if state.recovery_epoch > history.recovery_epoch:
            history.recovery_epoch = state.recovery_epoch
            self._restart_history(state, history)
        self._check_state(state, min_insync)
        self.check_members(state)

    def _check_state(self, state: PartitionState, min_insync: int) -> None:
        assert state.leader is None or state.leader in state.isr, f"I11: the leader of {state} is not in the ISR"
        assert not set(state.isr) & set(state.elr), f"I11: ISR and ELR of {state} overlap"
        assert len(state.isr) < min_insync or not state.elr, f"I11: {state} keeps an ELR with M = {min_insync}"

    def _restart_history(self, state: PartitionState, history: PartitionHistory) -> None:
        """Restart the history from the log that an unclean recovery chose (M5).

        Earlier acknowledgements are dropped.
        """
        self.world.count("unclean")
        node = self.world.nodes[state.isr[0]]
        view = self.view(node.id, state.id)
        if node.log(state.id) is not None:
            self.observe(node, state.id)
        history.committed, history.committed_in, history.end, history.acked = [], [], view.start, {}
        history.start = view.start
        history.sequences, history.below = {}, {}

    def check_node(self, node: Node) -> None:
        """After a step at `node`, check its replicas (I4, I7, I10) and advance the true high watermark."""
        if node.engine is None:
            return
        views_by_node = self.views_by_node[node.id]
        for partition, replica in node.engine.replicas.items():
            log, role = replica.store.log, replica.role
            view = views_by_node.get(partition) or self.view(node.id, partition)
            flushed, start = log._flushed, log._range.start
            if flushed > view.flushed_seen and log is view.log and replica.damage is None:
                self._flushed(node, partition, log, view)
            if (
                view.log is log
                and log._range.end == view.end
                and log._state.generation == view.generation
                and start == view.start
            ):
                view.flushed = flushed
                if not isinstance(role, Leader):
                    if role is not None and role.matched > start and (role, role.matched) != view.checked:
                        self._check_follower(node, partition, role, view)
                    continue
                if role is view.checked_leader and log._high_watermark == view.leader_watermark[1] <= log._range.end:
                    continue
            if node.log(partition) is not log or log.closed:
                continue
            found = self.observe(node, partition)
            assert found is not None
            if isinstance(role, Leader) and role.serving:
                self._check_leader(node, partition, role, found)
                view.checked_leader = role
            elif isinstance(role, Follower) and (role, role.matched) != view.checked:
                self._check_follower(node, partition, role, found)

    def _flushed(self, node: Node, partition: PartitionId, log: Log, view: ReplicaView) -> None:
        """Check that the newest batch that a broker considers flushed is on its disk, byte for byte (S2)."""
        view.flushed_seen = log.flushed_offset
        if self.histories[partition].unchecked or view.damaged or log._state.generation != view.generation:
            return
        newest = next((b for b in tail(view.by_base) if view.by_base[b].end <= log.flushed_offset), None)
        if newest is not None and newest >= log.log_start_offset:
            batch = view.by_base[newest]
            assert self.ledger.holds(node, partition, batch, durably=True), (
                f"S2: broker {node.id} counts {partition} as flushed up to {log.flushed_offset}; batch {newest} is not"
            )

    def _check_leader(self, node: Node, partition: PartitionId, role: Leader, view: ReplicaView) -> None:
        history, log = self.histories[partition], view.log
        assert log is not None
        if history.unchecked:
            return
        assert history.leaders.get(role.leader_epoch) == node.id, f"I1: {node.id} leads {partition} {role.leader_epoch}"
        watermark = log.high_watermark
        epoch, before = view.leader_watermark
        assert epoch != role.leader_epoch or watermark >= before, (
            f"I7: HW of leader {node.id} fell {before}->{watermark}"
        )
        new_leader = epoch != role.leader_epoch
        view.leader_watermark = (role.leader_epoch, watermark)
        if role.leader_epoch < history.recovery_epoch:
            return  # a leader from before an unclean recovery is ignored
        history.start = max(history.start, log.log_start_offset)
        if new_leader and not view.damaged:
            self._check_complete(node, partition, view, history, "I4", role.leader_epoch)
        if watermark > history.end:
            self._commit(node, partition, view, history, watermark)

    def _commit(
        self, node: Node, partition: PartitionId, view: ReplicaView, history: PartitionHistory, watermark: int
    ) -> None:
        """Record the batches below a leader's new high watermark as committed."""
        while history.end < watermark:
            if history.end < view.start and history.end not in view.by_base:
                history.end = view.start
                continue
            batch = view.by_base.get(history.end)
            if batch is None and history.end <= view.start:  # the log starts within a batch
                batch = next((b for b in view.by_base.values() if b.base <= history.end < b.end), None)
            if batch is None:
                assert view.damaged, f"I7: HW {watermark} of {partition} at {node.id} is not at a batch's end"
                others = [s.by_base.get(history.end) for (_, p), s in self.views.items() if p == partition]
                epoch = view.log.leader_epochs.epoch_at(history.end) if view.log is not None else -1
                batch = next((b for b in others if b is not None and b.epoch == epoch), None)
            if batch is None:
                self.world.count("unchecked after damage")
                history.unchecked = True  # the committed batches can no longer be determined
                return
            self._check_sequence(partition, history, batch)
            history.committed.append(batch)
            history.committed_in.append(view.leader_watermark[0])
            history.end = batch.end
        image = self.world.consensus.image
        state = image.partition(partition)
        if state is not None:
            self.check_members(state)
            leader = node.engine.replicas[partition].role if node.engine is not None else None
            if isinstance(leader, Leader) and state.leader_epoch == leader.leader_epoch and state.leader == node.id:
                members = set(leader._members)
                assert set(state.isr) <= members, f"I6: Q {members} of {partition} lacks members of ISR {state.isr}"
                if len(leader.state.isr) >= leader.min_insync:
                    assert set(state.elr) <= members, f"I6: Q {members} of {partition} lacks members of ELR {state.elr}"

    def _check_sequence(self, partition: PartitionId, history: PartitionHistory, batch: Batch) -> None:
        """I12: each sequence of a producer is committed once, without gaps, in order."""
        if batch.producer is None:
            return
        number, epoch, first, delta = batch.producer
        self.world.counts["in sequence"] += 1
        known = history.sequences.get(number)
        if known is None:
            valid = first == 0 or history.recovery_epoch >= 0
        elif epoch == known[0]:
            valid = first == (known[1] + 1) % self.sequences
        else:
            valid = epoch > known[0] and first == 0
        assert valid, (
            f"I12: sequence {first} of producer {number}, epoch {epoch}, is committed at {batch.base} of {partition} "
            f"after {known}"
        )
        history.sequences[number] = epoch, (first + delta) % self.sequences

    def check_members(self, state: PartitionState) -> None:
        """Check that ISR and ELR members have all committed records (I5), unless they are down or about to report a
        loss.
        """
        history = self.histories[state.id]
        if history.unchecked:
            return
        for broker in (*state.isr, *state.elr):
            node = self.world.nodes[broker]
            if node.engine is None or node.engine.shared.incarnation != self.incarnation(broker):
                continue
            replica = node.engine.replicas.get(state.id)
            if replica is None or replica.damage is not None or node.log(state.id) is None:
                continue
            view = self.observe(node, state.id)
            if view is not None and not view.damaged:
                self._check_complete(node, state.id, view, history, "I5")

    def registered(self, node: Node) -> None:
        """Check I5 for a broker that has just registered."""
        for topic in self.world.consensus.image.topics_by_id.values():
            for state in topic.partitions:
                if node.id in state.isr or node.id in state.elr:
                    self.check_members(state)

    def incarnation(self, broker: int) -> int:
        known = self.world.consensus.image.brokers.get(broker)
        return known.incarnation if known is not None else 0

    def _check_complete(
        self,
        node: Node,
        partition: PartitionId,
        view: ReplicaView,
        history: PartitionHistory,
        rule: str,
        epoch: int | None = None,
    ) -> None:
        """Check that a replica has all committed records; if `epoch` is given, those committed in earlier epochs.

        Only the last batch is compared, because I2 covers the rest.
        """
        last = None
        for batch, committed_in in zip(reversed(history.committed), reversed(history.committed_in), strict=True):
            if epoch is None or committed_in < epoch:
                last = batch
                break
        if last is None or last.end <= view.start:
            return
        assert view.by_base.get(last.base) == last, (
            f"{rule}: broker {node.id} lacks committed offset {last.base} of {partition} (epoch {last.epoch}); it has "
            f"[{view.start}, {view.end}), committed is up to {history.end}"
        )

    def _check_follower(self, node: Node, partition: PartitionId, role: Follower, view: ReplicaView) -> None:
        """Check that a follower's matched records equal the leader's (F6). This also detects violations of I10."""
        if (
            role.leader is None
            or role.matched <= view.start
            or role.leader_epoch < self.histories[partition].last_epoch
        ):
            return
        leader = self.world.nodes[role.leader]
        replica = leader.engine.replicas.get(partition) if leader.engine is not None else None
        if replica is None or not isinstance(replica.role, Leader) or replica.role.leader_epoch != role.leader_epoch:
            return
        view.checked = (role, role.matched)
        assert role.matched <= view.end, f"F3: {node.id} matches {role.matched} of {partition} beyond its end"
        leader_view = self.observe(leader, partition)
        if leader_view is None or leader_view.damaged or view.damaged or role.matched <= leader_view.start:
            return
        newest = max((base for base in tail(view.by_base) if base < role.matched), default=None)
        if (
            newest is not None
            and newest >= leader_view.start
            and leader_view.by_base.get(newest) != view.by_base[newest]
        ):
            raise AssertionError(
                f"I2: {node.id} matches {role.matched} of {partition} in epoch {role.leader_epoch}, but its batch at "
                f"{newest} is not that of leader {role.leader}"
            )
