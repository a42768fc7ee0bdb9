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
from flyq.records.header import TRANSACTIONAL, parse_header
from flyq.records.message import StoredRecord
from flyq.records.reader import decode_records
from flyq.replica.core.follower import Follower
from flyq.storage.compaction.cleaner import CompactionAborted, CompactionPass, PreparedSwap
from flyq.storage.log.log import Log
from tests.sim.replication.clients import Clients
from tests.sim.replication.commits import PartitionHistory
from tests.sim.replication.faults import Faults
from tests.sim.replication.ledger import Batch, Ledger, log_files
from tests.sim.replication.node import UP, Node
from tests.sim.replication.oracle import Oracle
from tests.sim.replication.producers import Request
from tests.sim.replication.replica_views import ReplicaView, split
from tests.sim.replication.world import World

KEYS = 6


class CompactingClients(Clients):
    """Stores the request's marker in a header, because a tombstone has no value."""

    def encode(self, request: Request) -> bytearray:
        count, number = request.count, request.number
        keys = [b"key-%d-of-some-length" % ((number * 7 + index) % KEYS) for index in range(count)]
        values = [None if (number + index) % 4 == 0 else b"v%d" % number for index in range(count)]
        headers = [(("id", request.value),)] * count
        return encode_batch([number] * count, keys, values, headers, producer=request.producer)


@lru_cache(maxsize=20_000)
def records_of(data: bytes) -> tuple[StoredRecord, ...]:
    """The records of a batch."""
    return tuple(decode_records(data, parse_header(data)))


def has_all_records(batch: Batch) -> bool:
    """Return whether compaction has removed none of the batch's records."""
    return parse_header(batch.data).record_count == batch.end - batch.base


def is_same_batch(found: Batch, original: Batch) -> bool:
    """Compare two batches, ignoring the transactional flag that compaction clears (T9)."""
    flags = parse_header(found.data).attributes ^ parse_header(original.data).attributes
    if flags != TRANSACTIONAL:
        return found == original
    return found._replace(data=b"") == original._replace(data=b"") and records_of(found.data) == records_of(
        original.data
    )


class LogContents(NamedTuple):
    """A log's current contents. `spans` holds (base, end, epoch) for each batch."""

    spans: list[tuple[int, int, int]]
    records: dict[int, StoredRecord]

    def epoch_at(self, offset: int) -> int:
        """Return the epoch of the batch that covers `offset`, or -1."""
        return next((epoch for base, end, epoch in self.spans if base <= offset < end), -1)


def read_contents(log: Log) -> LogContents:
    """Read the whole log. Raises `CorruptLog`."""
    contents = LogContents([], {})
    offset, end = log.log_start_offset, log.log_end_offset
    while offset < end:
        found = log.read(offset, 1 << 20, end)
        assert found is not None and len(found.data), "I3: a read below the log end returned nothing"
        for batch in split(found.data):
            assert not contents.spans or batch.base == contents.spans[-1][1], f"I3: a gap before {batch.base}"
            contents.spans.append((batch.base, batch.end, batch.epoch))
            contents.records.update({record.offset: record for record in records_of(batch.data)})
        offset = found.next_offset
    return contents


class CompactingLedger(Ledger):
    """Also counts the compacted form of a batch as that batch."""

    def holds(self, node: Node, partition: PartitionId, batch: Batch, *, durably: bool) -> bool:
        if super().holds(node, partition, batch, durably=durably):
            return True
        for file in log_files(node, self._world.topic_names.get(partition.topic_id), partition):
            for found in _split_safely(bytes(file.durable if durably else file.live)):
                if found.base <= batch.base and found.end >= batch.end and found.epoch == batch.epoch:
                    return not has_all_records(found) or is_same_batch(found, batch)
        return False


def _split_safely(data: bytes) -> Iterator[Batch]:
    with suppress(Exception):  # a torn tail
        yield from split(data)


class CompactingOracle(Oracle):
    """Compares records instead of bytes."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self.ledger = CompactingLedger(world)
        self.compacted: dict[PartitionId, int] = {}
        """By partition, the offset from which no replica has been compacted."""

    def has_state_below_start(self, partition: PartitionId, view: ReplicaView) -> bool:
        """Return whether the replica has passed the compacted range.

        Compaction keeps only a producer's last five batches below the high watermark (S8), so a replica that was reset
        into that range has complete producer state only once it has passed it.
        """
        return view.end >= self.compacted.get(partition, 0)

    def _restart_history(self, state: PartitionState, history: PartitionHistory) -> None:
        """Stop checking the partition: after an unclean recovery, replicas may differ in superseded records (M5)."""
        history.unchecked = True

    def _check_complete(
        self,
        node: Node,
        partition: PartitionId,
        view: ReplicaView,
        history: PartitionHistory,
        rule: str,
        epoch: int | None = None,
    ) -> None:
        last = next(
            (
                batch
                for batch, committed_in in zip(reversed(history.committed), reversed(history.committed_in), strict=True)
                if epoch is None or committed_in < epoch
            ),
            None,
        )
        log = node.log(partition)
        if last is None or log is None or last.base < log.log_start_offset or last.end <= view.start:
            return
        where = f"{rule}: broker {node.id} lacks committed offset {last.base} of {partition} (epoch {last.epoch})"
        assert log.log_end_offset >= last.end, where
        found = self._batch_at(log, last.base)
        if found is None:
            view.damaged = True
            return
        assert found.end >= last.end and found.epoch == last.epoch, where
        assert not has_all_records(found) or is_same_batch(found, last), where

    def _batch_at(self, log: Log, offset: int) -> Batch | None:
        """Return the batch at `offset`, or None if it is damaged."""
        try:
            found = log.read(offset, 1, log.log_end_offset)
        except CorruptLog:
            return None
        assert found is not None
        return next(iter(split(found.data)))

    def _flushed(self, node: Node, partition: PartitionId, log: Log, view: ReplicaView) -> None:
        """Check S2 for the active segment only, because the others may have been rewritten."""
        flushed = [base for base, batch in view.by_base.items() if batch.end <= log.flushed_offset]
        if flushed and max(flushed) >= log.segments[-1].base_offset:
            super()._flushed(node, partition, log, view)
        view.flushed_seen = log.flushed_offset

    def _check_follower(self, node: Node, partition: PartitionId, role: Follower, view: ReplicaView) -> None:
        """Do nothing: `check_all` checks F6 by comparing a follower's matched records with the committed ones."""

    def check_all(self) -> None:
        super().check_all()
        for partition, history in self.histories.items():
            for node in self.world.nodes.values():
                replica = node.engine.replicas.get(partition) if node.engine is not None else None
                if history.unchecked or replica is None or replica.damage is not None or node.log(partition) is None:
                    continue
                role = replica.role
                if isinstance(role, Follower) and role.leader_epoch == history.last_epoch:
                    self.check_required_records(node.id, partition, history, role.matched)

    def check_has_committed(
        self, node: int, partition: PartitionId, view: ReplicaView, history: PartitionHistory
    ) -> None:
        self.check_required_records(node, partition, history, history.end)
        for request, (base, _, value) in history.acked.items():
            found = self._batch_of(history, base)
            assert found is None or value in found.data, (
                f"I4: acknowledged {request} at {base} of {partition} is missing"
            )

    def check_required_records(self, node: int, partition: PartitionId, history: PartitionHistory, up_to: int) -> None:
        """Check that compaction kept all required committed records below `up_to` (S8)."""
        log = self.world.nodes[node].log(partition)
        if log is None or history.unchecked:
            return
        try:
            contents = read_contents(log)
        except CorruptLog:
            self.view(node, partition).damaged = True
            return
        self.world.counts["replicas compared"] += 1
        committed = {r.offset: r for batch in history.committed for r in records_of(batch.data)}
        newest = {record.key: offset for offset, record in committed.items()}
        up_to = min(up_to, history.end, log.log_end_offset)
        older: dict[bytes | None, int] = {}
        for offset, record in committed.items():
            if not log.log_start_offset <= offset < up_to:
                continue
            actual = contents.records.get(offset)
            where = f"{record} of {partition} at broker {node}"
            assert actual is None or actual == record, f"I14: {where} is {actual}"
            if actual is not None:
                older[record.key] = offset
            elif newest[record.key] == offset:
                assert record.value is None, f"S8: the newest record of its key, {where}, is missing"
                assert offset < log.tombstone_horizon or log.reset_epoch_and_generation[0] >= 0, (
                    f"S8: the horizon does not cover {where}"
                )
                assert record.key not in older, (
                    f"S8: {where} is missing, its older record at {older[record.key]} is not"
                )
                self.world.counts["tombstone removed"] += 1
        if committed:
            for offset in contents.records:
                assert offset >= up_to or offset < min(committed) or offset in committed, (
                    f"I14: offset {offset} of {partition} at broker {node} was never committed"
                )

    def _compare_logs(self, partition: PartitionId, a: int, view_a: ReplicaView, b: int, view_b: ReplicaView) -> None:
        log_a, log_b = self.world.nodes[a].log(partition), self.world.nodes[b].log(partition)
        if log_a is None or log_b is None:
            return
        try:
            first, second = read_contents(log_a), read_contents(log_b)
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
        """Check that a fetch returns only committed records (I14)."""
        history = self.histories[partition]
        if history.unchecked:
            return
        expected = offset
        for number, batch in enumerate(split(data)):
            assert batch.base == expected or (number == 0 and batch.base <= offset < batch.end), "I14: not contiguous"
            expected = batch.end
            for record in records_of(batch.data):
                known = self._batch_of(history, record.offset)
                if known is not None:
                    assert record in records_of(known.data), f"I14: two reads of {partition} at {record.offset} differ"

    def recovered(self, node: Node, logs: Any) -> None:
        """Check I16, comparing only batches that are uncompacted both before and after the restart."""
        for partition, log in logs.items():
            old = self.views.get((node.id, partition))
            if old is not None:
                fresh = {batch.base: batch for batch in self._all_batches(log)}
                changed_bases = [base for base, batch in old.by_base.items() if fresh.get(base) != batch]
                for base in changed_bases:
                    if (
                        base in fresh
                        and has_all_records(fresh[base])
                        and has_all_records(old.by_base[base])
                        and not is_same_batch(fresh[base], old.by_base[base])
                        and old.exact
                    ):
                        assert not old.start <= base < old.end or old.damaged, f"I16: batch {base} differs"
                    if base in fresh:
                        old.by_base[base] = fresh[base]
                for base in [base for base in fresh if base not in old.by_base]:
                    old.by_base[base] = fresh[base]
        super().recovered(node, logs)

    @staticmethod
    def _all_batches(log: Log) -> list[Batch]:
        found = []
        with suppress(CorruptLog):
            for piece in log.stream_from_offset(log.log_start_offset):
                found += split(piece)
        return found


class CompactingFaults(Faults):
    """Adds compaction passes to the faults. Producers do not expire; the other modes cover that."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        for kind in (self.unclean_recover, world.traps.reset_then_truncate):
            self.weights[self.kinds.index(kind)] = 0.0
        if not any(self.weights):
            self.weights[0] = 1.0
        self.compaction_gap = self.rng.choice((0.03, 0.1, 0.3))
        world.clients.producers.expiry = world.oracle.expiry = float("inf")
        self.in_progress: set[tuple[int, PartitionId]] = set()

    def extra_configs(self) -> dict[str, str]:
        return {
            "cleanup.policy": "compact",
            "delete.retention.ms": str(self.rng.choice((0, 0, 300, 3000))),
            "segment.bytes": "4096",
        }

    def begin(self) -> None:
        super().begin()
        self.compact()

    def compact(self) -> None:
        """Start a compaction pass on a random replica, and sometimes roll a segment for the next pass."""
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
        if (node.id, partition) in self.in_progress:
            return
        with self.world.attempt(node), suppress(StorageFull, CompactionAborted):
            self._begin(node, partition, log)
        self.world.check_node(node)
        replica = node.engine.replicas.get(partition) if node.engine is not None else None
        if replica is not None and self.rng.random() < 0.5:
            replica.roll()
            node.flush_outputs()

    def _begin(self, node: Node, partition: PartitionId, log: Log) -> None:
        now = node.clock.wall_ms()
        view = log.compaction.view(now)
        if not view.segments or not (view.dirty_bytes or view.tombstones_due):
            return
        budget = self.rng.choice((16 * 16, 10**6))
        count = self.rng.choice((len(view.segments), self.rng.randint(1, len(view.segments))))
        try:
            compaction = log.compaction.begin_pass(
                count, now, budget=budget, salt=bytes(16), pace=lambda size: None, keep_free=0
            )
            compaction.build_key_map()
        except CorruptLog as error:
            self._damaged(node, partition, error)
            return
        self.world.count("compaction")
        oracle = self.world.oracle
        assert isinstance(oracle, CompactingOracle)
        oracle.compacted[partition] = max(view.segments[count - 1].next_offset, oracle.compacted.get(partition, 0))
        self.in_progress.add((node.id, partition))
        args = (node, node.process_number, partition, log, compaction, compaction.rewrite(), None)
        self.world.after(self.world.io_delay(), self._continue_pass, *args)

    def _continue_pass(
        self,
        node: Node,
        process_number: int,
        partition: PartitionId,
        log: Log,
        compaction: CompactionPass,
        rewritten: Iterator[PreparedSwap],
        prepared: PreparedSwap | None,
    ) -> None:
        """Run the next step of a compaction pass, and schedule the following one."""
        self.in_progress.discard((node.id, partition))
        replica = node.engine.replicas.get(partition) if node.engine is not None else None
        if (
            process_number != node.process_number
            or node.state != UP
            or replica is None
            or log.closed
            or node.log(partition) is not log
        ):
            return
        delay = self.world.io_delay()
        if node.paused_until > self.world.now:
            delay = node.paused_until - self.world.now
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
                        log.compaction.save_progress(compaction, node.clock.wall_ms())
                        self.world.count("compacted")
                    done = prepared is None
                except CorruptLog as error:
                    self._damaged(node, partition, error)
            self.world.check_node(node)
            if done:
                return
        self.in_progress.add((node.id, partition))
        self.world.after(
            delay, self._continue_pass, node, process_number, partition, log, compaction, rewritten, prepared
        )

    def _damaged(self, node: Node, partition: PartitionId, error: CorruptLog) -> None:
        assert node.engine is not None
        node.engine.replicas[partition].damaged(error, node.now())
        node.flush_outputs()

    def check_final_state(self) -> None:
        """Check that all replicas have the same newest record for each key (I19)."""
        world = self.world
        for state in self._states():
            history = world.oracle.histories[state.id]
            if history.unchecked:
                continue
            views = [self._newest(state, broker) for broker in state.replicas]
            world.oracle.check_has_committed(state.replicas[0], state.id, ReplicaView(), history)
            assert all(view == views[0] for view in views), f"I19: the newest records of {state.id} differ"

    def _newest(self, state: PartitionState, broker: int) -> dict[bytes | None, StoredRecord]:
        """Return the newest record of each key. Tombstones are omitted, because some replicas have expired them."""
        world, node = self.world, self.world.nodes[broker]
        world.oracle.forget(broker, state.id)
        view, log = world.oracle.observe(node, state.id), node.log(state.id)
        assert view is not None and log is not None and not view.damaged, f"I19: {broker} has no intact replica"
        world.oracle.check_producers(node, state.id, view, world.oracle.histories[state.id])
        assert isinstance(world.oracle, CompactingOracle)
        world.oracle.check_required_records(broker, state.id, world.oracle.histories[state.id], log.log_end_offset)
        start = max(n.log(state.id).log_start_offset for n in world.nodes.values() if n.log(state.id) is not None)  # type: ignore[union-attr]
        records = {o: r for o, r in read_contents(log).records.items() if o >= start}
        newest = {record.key: record for record in records.values()}
        return {key: record for key, record in newest.items() if record.value is not None}


class CompactingWorld(World):
    """A simulated cluster with compacted topics."""

    oracle_class = CompactingOracle
    clients_class = CompactingClients
