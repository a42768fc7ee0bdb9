"""The invariant checker, derived only from docs/internals/invariants.md.

It observes log batches, committed metadata, client responses and disk contents, and never relies on a state machine's
own view. Cheap checks run after every step, on the state that the step touched. `deep` runs periodically and at the
end.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from flyq.model.ids import PartitionId
from flyq.replica.core.leader import Leader
from tests.sim.replication.commits import Truth
from tests.sim.replication.copies import Shadow, split
from tests.sim.replication.folds import folded
from tests.sim.replication.ledger import Batch
from tests.sim.replication.losses import Losses

if TYPE_CHECKING:
    from tests.sim.replication.node import Node


class Oracle(Losses):
    """All of it; here are what clients were told (I9, I14) and what copies say of each other (I2, I4, I13).

    Every method raises `AssertionError` naming the invariant."""

    def acknowledged(self, node: Node, partition: PartitionId, request: Any, base: int, end: int, value: bytes) -> None:
        """I9: an acks=all success."""
        truth = self.truths[partition]
        assert node.engine is not None
        replica = node.engine.replicas[partition]
        if truth.void or replica.state.leader_epoch < truth.recovery_epoch:
            return
        self.touched(node)
        epoch, shadow = replica.state.leader_epoch, self.shadow(node.id, partition)
        assert truth.leaders.get(epoch) == node.id, f"L6: {node.id} acknowledged {request} and does not lead {epoch}"
        if replica.damage is not None and replica.store.log.high_watermark > truth.end:
            # it led until it met damage, after the answer and within the same step
            shadow.leader_watermark = (epoch, replica.store.log.high_watermark)
            self._commit(node, partition, shadow, truth, replica.store.log.high_watermark)
        if truth.void:
            return
        assert end <= truth.end, f"I9: {request} acknowledged up to {end}, the true HW of {partition} is {truth.end}"
        batch = self._batch_of(truth, base)
        if batch is None or batch.end <= truth.start:
            return  # deleted meanwhile (a copy of an old request is answered)
        assert value in batch.data, f"I9: {request} was told offset {base} of {partition}, another record is there"
        group = replica.store.policy == "group"
        nodes = self.world.nodes.values()
        holders = [n for n in nodes if self.ledger.holds(n, partition, batch, durably=group)]
        if len(holders) < replica.min_insync:
            self.world.counts["excused " + ("durable" if group else "written")] += 1
            holders += [n for n in nodes if n not in holders and self.ledger.lost(n, partition, batch, durably=group)]
        assert len(holders) >= replica.min_insync, (
            f"I9: {request} at {base} of {partition} was acknowledged, held{' durably' if group else ''} by "
            f"{[n.id for n in holders]}, M = {replica.min_insync}"
        )
        truth.acked[request] = (base, end, value)

    def _batch_of(self, truth: Truth, offset: int) -> Batch | None:
        low, high = 0, len(truth.committed)
        while low < high:
            middle = (low + high) // 2
            if truth.committed[middle].end <= offset:
                low = middle + 1
            else:
                high = middle
        if low < len(truth.committed) and truth.committed[low].base <= offset:
            return truth.committed[low]
        return None

    def read(self, partition: PartitionId, offset: int, data: Any, up_to: int) -> None:
        """I14: whoever answers, the bytes below the high watermark are the committed ones."""
        truth = self.truths[partition]
        if truth.void:
            return
        expected = offset
        for number, batch in enumerate(split(data)):
            assert batch.base == expected or (number == 0 and batch.base <= offset < batch.end), "I14: not contiguous"
            expected = batch.end
            known = self._batch_of(truth, batch.base)
            if known is None:
                assert batch.end <= truth.start or not truth.committed or batch.base < truth.committed[0].base, (
                    f"I14: a read of {partition} at {batch.base} gives what was never committed"
                )
                continue
            assert known == batch, f"I14: two reads of {partition} at {batch.base} differ"

    def deep(self) -> None:
        """I2, and I4 in full: every so often."""
        for partition, truth in self.truths.items():
            if truth.void:
                continue
            copies = []
            for node in self.world.nodes.values():
                if node.engine is not None and partition in node.engine.replicas and node.log(partition) is not None:
                    shadow = self.look(node, partition)
                    if shadow is not None and not shadow.damaged:
                        copies.append((node, shadow))
            for at, (node, shadow) in enumerate(copies):
                for other, theirs in copies[at + 1 :]:
                    self._same(partition, node.id, shadow, other.id, theirs)
            state = self.world.consensus.image.partition(partition)
            for node, shadow in copies:
                assert node.engine is not None
                role = node.engine.replicas[partition].role
                current = state is not None and state.leader == node.id
                if current and isinstance(role, Leader) and role.serving and role.leader_epoch == truth.last_epoch:
                    self.has_all(node.id, partition, shadow, truth)
                self.same_producers(node, partition, shadow, truth)

    def same_producers(self, node: Node, partition: PartitionId, shadow: Shadow, truth: Truth) -> None:
        """I13: a copy's producers are the fold of its log behind what was committed below it. P4: who may be expired
        on one side is not compared."""
        log = shadow.log
        assert log is not None and shadow.fold is not None
        if not shadow.by_base or log.log_end_offset != shadow.end:
            return
        first = next(iter(shadow.by_base))
        known_below = truth.recovery_epoch < 0 and truth.end >= first and self.knows_below(partition, shadow)
        wanted = shadow.fold.producers
        if known_below:
            below = truth.below.get(first)
            if below is None:
                below = truth.below[first] = folded((b for b in truth.committed if b.base < first), self.sequences)
            wanted = shadow.fold.behind(below)
        found = {n: (epoch, tuple(map(tuple, seen))) for n, (epoch, seen) in log.producers.replicated_state().items()}
        for number in found.keys() | wanted.keys():
            times = self.heard(partition, number).values()
            if self.world.now - min(times, default=0.0) >= self.expiry:
                idle = node.expired_at - max(shadow.fresh_at, *times, 0.0)
                assert number not in found or idle < self.expiry, f"P4: {number} is remembered at {node.id}"
                continue
            self.world.counts["producer compared"] += 1
            mine, fold = found.get(number), wanted.get(number)
            if self.evicts and number in log.producers.evicted:
                if mine is None:
                    continue
                if fold is not None:  # a replica that was reset may have only the end of the window
                    fold = fold[0], fold[1][-len(mine[1]) :]
            if not known_below and mine is not None and fold is not None:
                mine = mine[0], mine[1][-len(fold[1]) :]
            if mine is not None and fold is not None and mine[1][0][2] in self.rested.get((partition, number), ()):
                fold = fold[0], fold[1][-len(mine[1]) :]
            assert mine == fold or (fold is None and not known_below), (
                f"I13: producer {number} of {partition} is {mine} at {node.id}, its log from {first} says {fold}"
            )

    def knows_below(self, partition: PartitionId, shadow: Shadow) -> bool:
        """Was a copy that began anew told of all batches before its start (F6)?"""
        return True

    def _same(self, partition: PartitionId, a: int, mine: Shadow, b: int, theirs: Shadow) -> None:
        """I2: where the epochs agree the logs are the same up to there."""
        start = max(mine.start, theirs.start)
        common = sorted(base for base in mine.by_base.keys() & theirs.by_base.keys() if base >= start)
        agree = [base for base in common if mine.by_base[base].epoch == theirs.by_base[base].epoch]
        if not agree:
            return
        last = agree[-1]
        for base in common:
            if base > last:
                break
            assert mine.by_base[base] == theirs.by_base[base], (
                f"I2: {a} and {b} agree on the epoch at {last} of {partition}, but differ at {base}"
            )

    def has_all(self, node: int, partition: PartitionId, shadow: Shadow, truth: Truth) -> None:
        """I4 in full."""
        for batch in truth.committed:
            if batch.base >= shadow.start:
                assert shadow.by_base.get(batch.base) == batch, (
                    f"I4: leader {node} lacks committed batch {batch.base} of {partition}"
                )
        for request, (base, _, value) in truth.acked.items():
            found = self._batch_of(truth, base)
            assert found is None or value in found.data, f"I4: acknowledged {request} at {base} of {partition} is gone"
