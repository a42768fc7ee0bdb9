"""Track committed batches, and check that leaders, followers and ISR and ELR members have them (I1 to I7, I11, I12)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from flyq.metadata.image.image import PartitionState
from flyq.metadata.machine import Outcome
from flyq.model.ids import PartitionId
from flyq.replica.core.follower import Follower
from flyq.replica.core.leader import Leader
from flyq.storage.log.log import Log
from tests.sim.replication.copies import Copies, Shadow, tail
from tests.sim.replication.folds import Fold
from tests.sim.replication.ledger import Batch
from tests.sim.replication.moves import MoveChecks

if TYPE_CHECKING:
    from tests.sim.replication.node import Node
    from tests.sim.replication.world import World


class Truth:
    """What is known of one partition by everybody together."""

    def __init__(self) -> None:
        self.committed: list[Batch] = []
        self.sequences: dict[int, tuple[int, int]] = {}
        """Newest epoch and last committed sequence by producer id (I12)."""
        self.below: dict[int, Fold] = {}
        """What committed batches below an offset say of their producers (I13)."""
        self.committed_in: list[int] = []
        """Leader epoch in which each was."""
        self.end = 0
        """The true high watermark."""
        self.start = 0
        self.leaders: dict[int, int | None] = {}
        self.last_epoch = -1
        self.recovery_epoch = -1
        self.acked: dict[Any, tuple[int, int, bytes]] = {}
        self.void = False
        """Deleted, or the only copy has met a failing flush (S3): nothing is asked of it any more."""


class Commits(Copies):
    """A leader's high watermark says what is committed; from then on nobody may lack it."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.truths: dict[PartitionId, Truth] = {}
        self.moves = MoveChecks(world)

    def committed(self, outcome: Outcome) -> None:
        """I1, I11: after every command."""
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
                    self.truths[state.id].void = True

    def _state_changed(self, state: PartitionState, min_insync: int) -> None:
        truth = self.truths.setdefault(state.id, Truth())
        assert state.leader_epoch >= truth.last_epoch, f"I1: {state.id} goes back to leader epoch {state.leader_epoch}"
        known = truth.leaders.setdefault(state.leader_epoch, state.leader)
        if known is None and state.leader is not None:
            raise AssertionError(f"I1: {state.id} gets a leader within epoch {state.leader_epoch}")
        assert known == state.leader, f"I1: {state.id} has leaders {known} and {state.leader} in {state.leader_epoch}"
        truth.last_epoch = state.leader_epoch
        if state.recovery_epoch > truth.recovery_epoch:
            truth.recovery_epoch = state.recovery_epoch
            self._start_over(state, truth)
        self._check_state(state, min_insync)
        self.members_complete(state)

    def _check_state(self, state: PartitionState, min_insync: int) -> None:
        assert state.leader is None or state.leader in state.isr, f"I11: the leader of {state} is not in the ISR"
        assert not set(state.isr) & set(state.elr), f"I11: ISR and ELR of {state} meet"
        assert len(state.isr) < min_insync or not state.elr, f"I11: {state} keeps an ELR with M = {min_insync}"

    def _start_over(self, state: PartitionState, truth: Truth) -> None:
        """M5: an operator accepted what one broker has; what is there counts from now on, and acks of the rest are
        void."""
        self.world.count("unclean")
        node = self.world.nodes[state.isr[0]]
        shadow = self.shadow(node.id, state.id)
        if node.log(state.id) is not None:
            self.look(node, state.id)
        truth.committed, truth.committed_in, truth.end, truth.acked = [], [], shadow.start, {}
        truth.start = shadow.start
        truth.sequences, truth.below = {}, {}

    def touched(self, node: Node) -> None:
        """After a step at `node`: I4, I7, I10 by what its copies hold now, and the true high watermark."""
        if node.engine is None:
            return
        near = self.near[node.id]
        for partition, replica in node.engine.replicas.items():
            log, role = replica.store.log, replica.role
            shadow = near.get(partition) or self.shadow(node.id, partition)
            flushed, start = log._flushed, log._range.start
            if flushed > shadow.flushed_seen and log is shadow.log and replica.damage is None:
                self._flushed(node, partition, log, shadow)
            if (
                shadow.log is log
                and log._range.end == shadow.end
                and log._state.generation == shadow.generation
                and start == shadow.start
            ):
                shadow.flushed = flushed
                if not isinstance(role, Leader):
                    if role is not None and role.matched > start and (role, role.matched) != shadow.checked:
                        self._follows(node, partition, role, shadow)
                    continue
                if role is shadow.led and log._high_watermark == shadow.leader_watermark[1] <= log._range.end:
                    continue
            if node.log(partition) is not log or log.closed:
                continue
            found = self.look(node, partition)
            assert found is not None
            if isinstance(role, Leader) and role.serving:
                self._leads(node, partition, role, found)
                shadow.led = role
            elif isinstance(role, Follower) and (role, role.matched) != shadow.checked:
                self._follows(node, partition, role, found)

    def _flushed(self, node: Node, partition: PartitionId, log: Log, shadow: Shadow) -> None:
        """S2: what a broker counts as flushed is on its disk: by the newest such batch, byte for byte."""
        shadow.flushed_seen = log.flushed_offset
        if self.truths[partition].void or shadow.damaged or log._state.generation != shadow.generation:
            return
        newest = next((b for b in tail(shadow.by_base) if shadow.by_base[b].end <= log.flushed_offset), None)
        if newest is not None and newest >= log.log_start_offset:
            batch = shadow.by_base[newest]
            assert self.ledger.holds(node, partition, batch, durably=True), (
                f"S2: broker {node.id} counts {partition} as flushed up to {log.flushed_offset}; batch {newest} is not"
            )

    def _leads(self, node: Node, partition: PartitionId, role: Leader, shadow: Shadow) -> None:
        truth, log = self.truths[partition], shadow.log
        assert log is not None
        if truth.void:
            return
        assert truth.leaders.get(role.leader_epoch) == node.id, f"I1: {node.id} leads {partition} {role.leader_epoch}"
        watermark = log.high_watermark
        epoch, before = shadow.leader_watermark
        assert epoch != role.leader_epoch or watermark >= before, (
            f"I7: HW of leader {node.id} fell {before}->{watermark}"
        )
        new_leader = epoch != role.leader_epoch
        shadow.leader_watermark = (role.leader_epoch, watermark)
        if role.leader_epoch < truth.recovery_epoch:
            return  # a leader from before an unclean recovery: what it does counts no more
        truth.start = max(truth.start, log.log_start_offset)
        if new_leader and not shadow.damaged:
            self._complete(node, partition, shadow, truth, "I4", role.leader_epoch)
        if watermark > truth.end:
            self._commit(node, partition, shadow, truth, watermark)

    def _commit(self, node: Node, partition: PartitionId, shadow: Shadow, truth: Truth, watermark: int) -> None:
        """A leader shows a new high watermark: its records below it are committed."""
        while truth.end < watermark:
            if truth.end < shadow.start and truth.end not in shadow.by_base:
                truth.end = shadow.start
                continue
            batch = shadow.by_base.get(truth.end)
            if batch is None and truth.end <= shadow.start:  # it starts within a batch
                batch = next((b for b in shadow.by_base.values() if b.base <= truth.end < b.end), None)
            if batch is None:
                assert shadow.damaged, f"I7: HW {watermark} of {partition} at {node.id} is not at a batch's end"
                others = [s.by_base.get(truth.end) for (_, p), s in self.shadows.items() if p == partition]
                epoch = shadow.log.leader_epochs.epoch_at(truth.end) if shadow.log is not None else -1
                batch = next((b for b in others if b is not None and b.epoch == epoch), None)
            if batch is None:
                self.world.count("void by damage")
                truth.void = True  # nobody can tell any more what was committed
                return
            self._in_sequence(partition, truth, batch)
            truth.committed.append(batch)
            truth.committed_in.append(shadow.leader_watermark[0])
            truth.end = batch.end
        image = self.world.consensus.image
        state = image.partition(partition)
        if state is not None:
            self.members_complete(state)
            leader = node.engine.replicas[partition].role if node.engine is not None else None
            if isinstance(leader, Leader) and state.leader_epoch == leader.leader_epoch and state.leader == node.id:
                members = set(leader._members)
                assert set(state.isr) <= members, f"I6: Q {members} of {partition} lacks members of ISR {state.isr}"
                if len(leader.state.isr) >= leader.min_insync:
                    assert set(state.elr) <= members, f"I6: Q {members} of {partition} lacks members of ELR {state.elr}"

    def _in_sequence(self, partition: PartitionId, truth: Truth, batch: Batch) -> None:
        """I12: each sequence of a producer is committed once, without gaps, in order."""
        if batch.producer is None:
            return
        number, epoch, first, delta = batch.producer
        self.world.counts["in sequence"] += 1
        known = truth.sequences.get(number)
        if known is None:
            fine = first == 0 or truth.recovery_epoch >= 0
        elif epoch == known[0]:
            fine = first == (known[1] + 1) % self.sequences
        else:
            fine = epoch > known[0] and first == 0
        assert fine, (
            f"I12: sequence {first} of producer {number}, epoch {epoch}, is committed at {batch.base} of {partition} "
            f"behind {known}"
        )
        truth.sequences[number] = epoch, (first + delta) % self.sequences

    def members_complete(self, state: PartitionState) -> None:
        """I5: members of ISR u ELR that live, and are not about to tell a loss."""
        truth = self.truths[state.id]
        if truth.void:
            return
        for broker in (*state.isr, *state.elr):
            node = self.world.nodes[broker]
            if node.engine is None or node.engine.shared.incarnation != self.incarnation(broker):
                continue
            replica = node.engine.replicas.get(state.id)
            if replica is None or replica.damage is not None or node.log(state.id) is None:
                continue
            shadow = self.look(node, state.id)
            if shadow is not None and not shadow.damaged:
                self._complete(node, state.id, shadow, truth, "I5")

    def registered(self, node: Node) -> None:
        """I5 for who comes back."""
        for topic in self.world.consensus.image.topics_by_id.values():
            for state in topic.partitions:
                if node.id in state.isr or node.id in state.elr:
                    self.members_complete(state)

    def incarnation(self, broker: int) -> int:
        known = self.world.consensus.image.brokers.get(broker)
        return known.incarnation if known is not None else 0

    def _complete(
        self, node: Node, partition: PartitionId, shadow: Shadow, truth: Truth, rule: str, epoch: int | None = None
    ) -> None:
        """Every record below the true high watermark (for a new leader: of earlier epochs) is here, at its place: by
        the last one (I2 says the rest)."""
        last = None
        for batch, committed_in in zip(reversed(truth.committed), reversed(truth.committed_in), strict=True):
            if epoch is None or committed_in < epoch:
                last = batch
                break
        if last is None or last.end <= shadow.start:
            return
        assert shadow.by_base.get(last.base) == last, (
            f"{rule}: broker {node.id} lacks committed offset {last.base} of {partition} (epoch {last.epoch}); it has "
            f"[{shadow.start}, {shadow.end}), committed is up to {truth.end}"
        )

    def _follows(self, node: Node, partition: PartitionId, role: Follower, shadow: Shadow) -> None:
        """F6: what a follower says it matches is the leader's (this is also how I10 would show)."""
        if role.leader is None or role.matched <= shadow.start or role.leader_epoch < self.truths[partition].last_epoch:
            return
        leader = self.world.nodes[role.leader]
        replica = leader.engine.replicas.get(partition) if leader.engine is not None else None
        if replica is None or not isinstance(replica.role, Leader) or replica.role.leader_epoch != role.leader_epoch:
            return
        shadow.checked = (role, role.matched)
        assert role.matched <= shadow.end, f"F3: {node.id} matches {role.matched} of {partition} beyond its end"
        theirs = self.look(leader, partition)
        if theirs is None or theirs.damaged or shadow.damaged or role.matched <= theirs.start:
            return
        newest = max((base for base in tail(shadow.by_base) if base < role.matched), default=None)
        if newest is not None and newest >= theirs.start and theirs.by_base.get(newest) != shadow.by_base[newest]:
            raise AssertionError(
                f"I2: {node.id} matches {role.matched} of {partition} in epoch {role.leader_epoch}, but its batch at "
                f"{newest} is not that of leader {role.leader}"
            )
