"""Compacted topics in the replication simulation.

Records have keys, some are tombstones, and each broker compacts its replicas independently (S8). The invariants
therefore compare records instead of bytes:
- records at offsets that two replicas both hold are equal (I2, I14);
- a replica may lack a committed record only if a newer committed record supersedes it, or if it is an expired tombstone
  and no older record with that key remains (I4, I5);
- eventually, all replicas have the same newest record for each key (I19).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from typing import Any, NamedTuple

from flyq.metadata.image.image import PartitionState
from flyq.model.errors import CorruptLog, StorageFull
from flyq.model.ids import PartitionId
from flyq.records.builder import encode_batch
from flyq.records.header import parse_header
from flyq.records.message import StoredRecord
from flyq.records.reader import decode_records
from flyq.replica.core.follower import Follower
from flyq.storage.compaction.cleaner import CompactionAborted, CompactionPass, PreparedSwap
from flyq.storage.log.log import Log
from tests.sim.replication.clients import Clients
from tests.sim.replication.commits import Truth
from tests.sim.replication.copies import Shadow, split
from tests.sim.replication.faults import Faults
from tests.sim.replication.ledger import Batch, Ledger, log_files
from tests.sim.replication.node import UP, Node
from tests.sim.replication.oracle import Oracle
from tests.sim.replication.producers import Request
from tests.sim.replication.world import World

KEYS = 6


class CompactingClients(Clients):
    """The request's own bytes stand in a header: a tombstone has no value to carry them."""

    def encode(self, request: Request) -> bytearray:
        count, number = request.count, request.number
        keys = [b"key-%d-of-some-length" % ((number * 7 + at) % KEYS) for at in range(count)]
        values = [None if (number + at) % 4 == 0 else b"v%d" % number for at in range(count)]
        headers = [(("id", request.value),)] * count
        return encode_batch([number] * count, keys, values, headers, producer=request.producer)


@lru_cache(maxsize=20_000)
def records_of(data: bytes) -> tuple[StoredRecord, ...]:
    """The records of a batch."""
    return tuple(decode_records(data, parse_header(data)))


def is_whole(batch: Batch) -> bool:
    """Has it all its records?"""
    return parse_header(batch.data).record_count == batch.end - batch.base


class Copy(NamedTuple):
    """What a log holds now. `spans`: (base, end, epoch) of its batches."""

    spans: list[tuple[int, int, int]]
    records: dict[int, StoredRecord]

    def epoch_at(self, offset: int) -> int:
        """Epoch of the batch over `offset`, -1 = there is none."""
        return next((epoch for base, end, epoch in self.spans if base <= offset < end), -1)


def copy_of(log: Log) -> Copy:
    """Raises `CorruptLog`."""
    copy = Copy([], {})
    offset, end = log.log_start_offset, log.log_end_offset
    while offset < end:
        found = log.read(offset, 1 << 20, end)
        assert found is not None and len(found.data), "I3: a log gives nothing below its end"
        for batch in split(found.data):
            assert not copy.spans or batch.base == copy.spans[-1][1], f"I3: a gap before {batch.base}"
            copy.spans.append((batch.base, batch.end, batch.epoch))
            copy.records.update({record.offset: record for record in records_of(batch.data)})
        offset = found.next_offset
    return copy


class CompactingLedger(Ledger):
    """A copy holds a batch also as what compaction has left of it."""

    def holds(self, node: Node, partition: PartitionId, batch: Batch, *, durably: bool) -> bool:
        if super().holds(node, partition, batch, durably=durably):
            return True
        for file in log_files(node, self._world.topic_names.get(partition.topic_id), partition):
            for found in _split_safely(bytes(file.durable if durably else file.live)):
                if found.base <= batch.base and found.end >= batch.end and found.epoch == batch.epoch:
                    return not is_whole(found)
        return False


def _split_safely(data: bytes) -> Iterator[Batch]:
    with suppress(Exception):  # a torn end
        yield from split(data)


class CompactingOracle(Oracle):
    """See the module."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.ledger = CompactingLedger(world)
        self.compacted: dict[PartitionId, int] = {}
        """No pass has touched anything behind."""

    def knows_below(self, partition: PartitionId, shadow: Shadow) -> bool:
        """S8: of a producer's batches the last five below HW are kept, not those before them. So a copy that began
        among them has its whole window when it has come past them."""
        return shadow.end >= self.compacted.get(partition, 0)

    def _start_over(self, state: PartitionState, truth: Truth) -> None:
        """M5: copies may differ in superseded records from here on; nothing is asked of them any more."""
        truth.void = True

    def _complete(
        self, node: Node, partition: PartitionId, shadow: Shadow, truth: Truth, rule: str, epoch: int | None = None
    ) -> None:
        last = next(
            (
                batch
                for batch, committed_in in zip(reversed(truth.committed), reversed(truth.committed_in), strict=True)
                if epoch is None or committed_in < epoch
            ),
            None,
        )
        log = node.log(partition)
        if last is None or log is None or last.base < log.log_start_offset or last.end <= shadow.start:
            return
        where = f"{rule}: broker {node.id} lacks committed offset {last.base} of {partition} (epoch {last.epoch})"
        assert log.log_end_offset >= last.end, where
        found = self._batch_at(log, last.base)
        if found is None:
            shadow.damaged = True
            return
        assert found.end >= last.end and found.epoch == last.epoch, where
        assert not is_whole(found) or found == last, where

    def _batch_at(self, log: Log, offset: int) -> Batch | None:
        """None = it is damaged."""
        try:
            found = log.read(offset, 1, log.log_end_offset)
        except CorruptLog:
            return None
        assert found is not None
        return next(iter(split(found.data)))

    def _flushed(self, node: Node, partition: PartitionId, log: Log, shadow: Shadow) -> None:
        """S2: only the active segment is as it was written."""
        flushed = [base for base, batch in shadow.by_base.items() if batch.end <= log.flushed_offset]
        if flushed and max(flushed) >= log.segments[-1].base_offset:
            super()._flushed(node, partition, log, shadow)
        shadow.flushed_seen = log.flushed_offset

    def _follows(self, node: Node, partition: PartitionId, role: Follower, shadow: Shadow) -> None:
        """F6 is seen by `deep`, which compares what a follower matches with what was committed."""

    def deep(self) -> None:
        super().deep()
        for partition, truth in self.truths.items():
            for node in self.world.nodes.values():
                replica = node.engine.replicas.get(partition) if node.engine is not None else None
                if truth.void or replica is None or replica.damage is not None or node.log(partition) is None:
                    continue
                role = replica.role
                if isinstance(role, Follower) and role.leader_epoch == truth.last_epoch:
                    self.holds_what_counts(node.id, partition, truth, role.matched)

    def has_all(self, node: int, partition: PartitionId, shadow: Shadow, truth: Truth) -> None:
        self.holds_what_counts(node, partition, truth, truth.end)
        for request, (base, _, value) in truth.acked.items():
            found = self._batch_of(truth, base)
            assert found is None or value in found.data, f"I4: acknowledged {request} at {base} of {partition} is gone"

    def holds_what_counts(self, node: int, partition: PartitionId, truth: Truth, up_to: int) -> None:
        """S8, below `up_to`, against everything that was ever committed."""
        log = self.world.nodes[node].log(partition)
        if log is None or truth.void:
            return
        try:
            copy = copy_of(log)
        except CorruptLog:
            self.shadow(node, partition).damaged = True
            return
        self.world.counts["copies compared"] += 1
        committed = {r.offset: r for batch in truth.committed for r in records_of(batch.data)}
        newest = {record.key: offset for offset, record in committed.items()}
        up_to = min(up_to, truth.end, log.log_end_offset)
        older: dict[bytes | None, int] = {}
        for offset, record in committed.items():
            if not log.log_start_offset <= offset < up_to:
                continue
            mine = copy.records.get(offset)
            where = f"{record} of {partition} at broker {node}"
            assert mine is None or mine == record, f"I14: {where} is {mine}"
            if mine is not None:
                older[record.key] = offset
            elif newest[record.key] == offset:
                assert record.value is None, f"S8: the newest record of its key, {where}, is gone"
                assert offset < log.tombstone_horizon or log.restarted_for[0] >= 0, f"S8: no horizon tells of {where}"
                assert record.key not in older, f"S8: {where} is gone, its older record at {older[record.key]} is not"
                self.world.counts["tombstone gone"] += 1
        if committed:
            for offset in copy.records:
                assert offset >= up_to or offset < min(committed) or offset in committed, (
                    f"I14: offset {offset} of {partition} at broker {node} was never committed"
                )

    def _same(self, partition: PartitionId, a: int, mine: Shadow, b: int, theirs: Shadow) -> None:
        one, other = self.world.nodes[a].log(partition), self.world.nodes[b].log(partition)
        if one is None or other is None:
            return
        try:
            first, second = copy_of(one), copy_of(other)
        except CorruptLog:
            return
        common = sorted(first.records.keys() & second.records.keys())
        agree = [offset for offset in common if first.epoch_at(offset) == second.epoch_at(offset)]
        for offset in common:
            if agree and offset <= agree[-1]:
                assert first.records[offset] == second.records[offset], (
                    f"I2: {a} and {b} agree on the epoch at {agree[-1]} of {partition}, but differ at {offset}"
                )

    def read(self, partition: PartitionId, offset: int, data: Any, up_to: int) -> None:
        """I14."""
        truth = self.truths[partition]
        if truth.void:
            return
        expected = offset
        for number, batch in enumerate(split(data)):
            assert batch.base == expected or (number == 0 and batch.base <= offset < batch.end), "I14: not contiguous"
            expected = batch.end
            for record in records_of(batch.data):
                known = self._batch_of(truth, record.offset)
                if known is not None:
                    assert record in records_of(known.data), f"I14: two reads of {partition} at {record.offset} differ"

    def recovered(self, node: Node, logs: Any) -> None:
        """I16: what is whole before and after is the same; the ends are as for every log."""
        for partition, log in logs.items():
            old = self.shadows.get((node.id, partition))
            if old is not None:
                fresh = {batch.base: batch for batch in self._all(log)}
                gone = [base for base, batch in old.by_base.items() if fresh.get(base) != batch]
                for base in gone:
                    if base in fresh and is_whole(fresh[base]) and is_whole(old.by_base[base]) and old.exact:
                        assert not old.start <= base < old.end or old.damaged, f"I16: another batch {base}"
                    if base in fresh:
                        old.by_base[base] = fresh[base]
                for base in [base for base in fresh if base not in old.by_base]:
                    old.by_base[base] = fresh[base]
        super().recovered(node, logs)

    @staticmethod
    def _all(log: Log) -> list[Batch]:
        found = []
        with suppress(CorruptLog):
            for piece in log.stream_from_offset(log.log_start_offset):
                found += split(piece)
        return found


class CompactingFaults(Faults):
    """Compaction as one more kind of thing that happens. Producers are not forgotten: that is another mode's."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        for kind in (self.unclean_recover, world.traps.start_over):
            self.weights[self.kinds.index(kind)] = 0.0
        if not any(self.weights):
            self.weights[0] = 1.0
        self.compaction_gap = self.rng.choice((0.03, 0.1, 0.3))
        world.clients.producers.expiry = world.oracle.expiry = float("inf")
        self.under_way: set[tuple[int, PartitionId]] = set()

    def more_configs(self) -> dict[str, str]:
        return {
            "cleanup.policy": "compact",
            "delete.retention.ms": str(self.rng.choice((0, 0, 300, 3000))),
            "segment.bytes": "4096",
        }

    def begin(self) -> None:
        super().begin()
        self.compact()

    def compact(self) -> None:
        """A broker begins a pass over one of its copies, and rolls a segment for the next."""
        if self.world.quiet:
            return
        self.world.after(self.compaction_gap * self.rng.expovariate(1.0), self.compact)
        node = self.any_node()
        if node is None or node.manager is None or node.engine is None or node.paused_until > self.world.now:
            return
        logs = [(p, log) for p, log in sorted(node.manager.logs.items()) if p in node.engine.replicas]
        if not logs:
            return
        partition, log = self.rng.choice(logs)
        if (node.id, partition) in self.under_way:
            return
        with self.world.attempt(node), suppress(StorageFull, CompactionAborted):
            self._begin(node, partition, log)
        self.world.checked(node)
        replica = node.engine.replicas.get(partition) if node.engine is not None else None
        if replica is not None and self.rng.random() < 0.5:
            replica.roll()
            node.flush_outputs()

    def _begin(self, node: Node, partition: PartitionId, log: Log) -> None:
        now = node.clock.wall_ms()
        view = log.compaction_view(now)
        if not view.segments or not (view.dirty_bytes or view.tombstones_due):
            return
        budget = self.rng.choice((16 * 16, 10**6))
        count = self.rng.choice((len(view.segments), self.rng.randint(1, len(view.segments))))
        try:
            begun = log.begin_compaction(count, now, budget=budget, salt=bytes(16), pace=lambda size: None, keep_free=0)
            begun.build_key_map()
        except CorruptLog as error:
            self._damaged(node, partition, error)
            return
        self.world.count("compaction")
        oracle = self.world.oracle
        assert isinstance(oracle, CompactingOracle)
        oracle.compacted[partition] = max(view.segments[count - 1].next_offset, oracle.compacted.get(partition, 0))
        self.under_way.add((node.id, partition))
        later = (node, node.life, partition, log, begun, begun.rewrite(), None)
        self.world.after(self.world.io_delay(), self._go_on, *later)

    def _go_on(
        self,
        node: Node,
        life: int,
        partition: PartitionId,
        log: Log,
        begun: CompactionPass,
        rewritten: Iterator[PreparedSwap],
        prepared: PreparedSwap | None,
    ) -> None:
        """The next step of a pass, in a while after the last one."""
        self.under_way.discard((node.id, partition))
        replica = node.engine.replicas.get(partition) if node.engine is not None else None
        if life != node.life or node.state != UP or replica is None or log.closed or node.log(partition) is not log:
            return
        again = self.world.io_delay()
        if node.paused_until > self.world.now:
            again = node.paused_until - self.world.now
        elif prepared is not None and prepared.swapped is None:
            if replica.damage is not None:
                return
            replica.swap(prepared)
            node.flush_outputs()
        elif prepared is not None and not prepared.swapped:
            return
        else:
            if prepared is not None:
                self.world.count("swap")
            done = True
            with self.world.attempt(node), suppress(StorageFull, CompactionAborted):
                try:
                    prepared = next(rewritten, None)
                    if prepared is None:
                        log.compacted(begun, node.clock.wall_ms())
                        self.world.count("compacted")
                    done = prepared is None
                except CorruptLog as error:
                    self._damaged(node, partition, error)
            self.world.checked(node)
            if done:
                return
        self.under_way.add((node.id, partition))
        self.world.after(again, self._go_on, node, life, partition, log, begun, rewritten, prepared)

    def _damaged(self, node: Node, partition: PartitionId, error: CorruptLog) -> None:
        assert node.engine is not None
        node.engine.replicas[partition].damaged(error, node.now())
        node.flush_outputs()

    def final(self) -> None:
        """I19 as maps."""
        world = self.world
        for state in self._states():
            truth = world.oracle.truths[state.id]
            if truth.void:
                continue
            views = [self._newest(state, broker) for broker in state.replicas]
            world.oracle.has_all(state.replicas[0], state.id, Shadow(), truth)
            assert all(view == views[0] for view in views), f"I19: the newest records of {state.id} differ"

    def _newest(self, state: PartitionState, broker: int) -> dict[bytes | None, StoredRecord]:
        """Without tombstones: those whose time is over are gone from some copies."""
        world, node = self.world, self.world.nodes[broker]
        world.oracle.forget(broker, state.id)
        shadow, log = world.oracle.look(node, state.id), node.log(state.id)
        assert shadow is not None and log is not None and not shadow.damaged, f"I19: {broker} has no whole copy"
        world.oracle.same_producers(node, state.id, shadow, world.oracle.truths[state.id])
        assert isinstance(world.oracle, CompactingOracle)
        world.oracle.holds_what_counts(broker, state.id, world.oracle.truths[state.id], log.log_end_offset)
        start = max(n.log(state.id).log_start_offset for n in world.nodes.values() if n.log(state.id) is not None)  # type: ignore[union-attr]
        records = {o: r for o, r in copy_of(log).records.items() if o >= start}
        newest = {record.key: record for record in records.values()}
        return {key: record for key, record in newest.items() if record.value is not None}


class CompactingWorld(World):
    """See the module."""

    oracle_class = CompactingOracle
    clients_class = CompactingClients
