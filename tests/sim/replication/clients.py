"""Simulated producers and consumers. Like real clients, they may use a stale leader, and they trust its responses."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from flyq.metadata.commands.commands import Command
from flyq.metadata.commands.reply import Reply
from flyq.model.errors import (
    CorruptLog,
    FlyqError,
    NotReady,
    OffsetOutOfRange,
    OutOfOrderSequence,
    StorageFull,
)
from flyq.model.ids import PartitionId
from flyq.records.builder import encode_batch
from flyq.records.header import parse_header
from flyq.replica.core.leader import Leader
from flyq.replica.core.outputs import WriteOutcome
from tests.sim.replication.producers import Producers, Request

if TYPE_CHECKING:
    from tests.sim.replication.node import Node
    from tests.sim.replication.world import World


class DeleteRequest(NamedTuple):
    """A DeleteRecords request."""

    partition: PartitionId
    before: int


class Clients:
    """All clients. `positions` holds the next offset of each partition's consumer (I14, and I7 as a client sees it)."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.number = 0
        self.positions: dict[PartitionId, int] = {}
        self.deleted: set[PartitionId] = set()
        """Partitions for which a DeleteRecords request has succeeded."""
        self.producers = Producers(world)

    def produce_idempotent(self) -> None:
        """Let an idempotent producer of a random partition send or retry."""
        found = self.pick()
        if found is not None:
            self.producers.act(*found)

    def committed(self, command: Command, reply: Reply) -> None:
        """Handle a committed metadata command."""
        self.producers.committed(command, reply)

    def pick(self) -> tuple[Node, PartitionId] | None:
        """Choose a partition, and a broker that is its current leader, a stale leader or occasionally any broker."""
        world, rng = self.world, self.world.rng
        partitions = world.partitions()
        if not partitions:
            return None
        partition = rng.choice(partitions)
        source = world.consensus.image if rng.random() < 0.7 else rng.choice(world.all_nodes).image
        state = source.partition(partition)
        if state is None or state.leader is None:
            return None
        node = world.nodes[state.leader]
        if rng.random() < 0.1:
            node = rng.choice(world.all_nodes)
        return node, partition

    def produce(self) -> None:
        """Send one request with a few unique records."""
        found = self.pick()
        if found is None:
            return
        self.produce_at(*found)

    def produce_at(self, node: Node, partition: PartitionId) -> None:
        """Like `produce`, but to the given broker and partition."""
        rng = self.world.rng
        self.number += 1
        acks = rng.choices((-1, 1, 0), (8, 1, 1))[0]
        count = rng.choice((1, 1, 1, 2, 5))
        value = b"<%d>" % self.number + bytes(rng.choice((0, 0, 20, 200)))
        request = Request(self.number, partition, acks, count, value)
        self.world.after(0.001, self.deliver, node, request)

    def deliver(self, node: Node, request: Request) -> None:
        if node.engine is None:
            return
        if node.paused_until > self.world.now:
            self.world.at(node.paused_until, self.deliver, node, request)
            return
        if request.producer[0] >= 0 and not self.producers.is_within_limits(request):
            return
        with self.world.attempt(node):
            batch = self.encode(request)
            batches = [(0, parse_header(batch))]
            try:
                known = self.producers.epochs.get(request.partition, -1)
                if request.producer[0] >= 0 and node.engine.leader(request.partition).leader_epoch < known:
                    raise NotReady  # C1: a client never uses a leader of a lower epoch than it has seen
                if node.disk is not None and not node.disk.admit_produce(request.partition, len(batch)):
                    raise StorageFull
                defer = request.number % 4 == 0
                data = memoryview(batch)
                node.engine.produce(request.partition, request, data, batches, request.acks, node.now(), defer)
                self.world.count("produce")
                if defer:  # for much longer than in a broker, so that requests combine and faults happen in between
                    self.world.after(0.02, self.append_deferred, node)
            except FlyqError as error:
                self.world.count(f"refused {type(error).__name__}")
                if isinstance(error, OutOfOrderSequence):  # U12
                    self.producers.on_response(node, request, WriteOutcome(request, error=error))
            node.flush_outputs()
        self.world.check_node(node)

    def append_deferred(self, node: Node) -> None:
        if node.engine is None:
            return
        if node.paused_until > self.world.now:
            self.world.at(node.paused_until, self.append_deferred, node)
            return
        with self.world.attempt(node):
            node.engine.append_deferred(node.now())
            node.flush_outputs()
        self.world.check_node(node)

    def encode(self, request: Request) -> bytearray:
        """The batch that the request carries."""
        values = [request.value] * request.count
        return encode_batch([request.number] * request.count, None, values, producer=request.producer)

    def on_response(self, node: Node, response: WriteOutcome) -> None:
        request = response.request
        if isinstance(request, DeleteRequest):
            if response.error is None:
                self.world.count("deleted")
                self.deleted.add(request.partition)
                assert response.base_offset >= request.before, "L10: DeleteRecords succeeded before the log start moved"
                self._check_deleted(node, request)
            return
        if request.producer[0] >= 0:
            self.producers.on_response(node, request, response)
        if response.error is not None:
            self.world.count(f"failed {type(response.error).__name__}")
            return
        self.world.trace("ack", node.id, request, response.base_offset)
        assert response.next_offset - response.base_offset == request.count, f"L6: {request} received {response}"
        if request.acks == -1:
            self.world.count("acked")
            args = (request, response.base_offset, response.next_offset, request.value)
            self.world.oracle.acknowledged(node, request.partition, *args)
        else:
            self.world.count("acked 1")

    def _check_deleted(self, node: Node, request: DeleteRequest) -> None:
        """Check that no replica that this leader considers electable still has the deleted records (L10)."""
        replica = node.engine.replicas.get(request.partition) if node.engine is not None else None
        current = self.world.consensus.image.partition(request.partition)
        if replica is None or replica.state != current:
            return
        for broker in (*current.isr, *current.elr):
            other = self.world.nodes[broker]
            other_replica = other.engine.replicas.get(request.partition) if other.engine is not None else None
            if other_replica is not None and other_replica.damage is None:
                start = other_replica.store.log.log_start_offset
                assert start >= request.before, f"L10: {request} succeeded, but broker {broker} starts at {start}"

    def fetch(self) -> None:
        """Read at a random offset, or continue after the last read."""
        found = self.pick()
        if found is None:
            return
        node, partition = found
        if node.engine is None or node.paused_until > self.world.now or partition not in node.engine.replicas:
            return
        replica, log = node.engine.replicas[partition], node.log(partition)
        if not isinstance(replica.role, Leader) or log is None or replica.damage is not None:
            return
        with self.world.attempt(node):
            try:
                self._fetch(node, partition, replica.role, log)
            except CorruptLog as error:
                replica.damaged(error, node.now())
            except OffsetOutOfRange:
                self.positions.pop(partition, None)
            except FlyqError as error:
                self.world.count(f"refused {type(error).__name__}")
            node.flush_outputs()
        self.world.check_node(node)

    def _fetch(self, node: Node, partition: PartitionId, leader: Leader, log: Any) -> None:
        rng = self.world.rng
        start, end = log.log_start_offset, log.high_watermark
        offset = self.positions.get(partition, start)
        if rng.random() < 0.5 or offset < start:
            offset = rng.randint(start, max(start, end))
        limit = leader.check_fetch(offset, -1, -1)
        found = log.read(offset, rng.choice((1, 500, 4000)), limit)
        self.world.oracle.check_node(node)
        self.world.count("fetch")
        if leader.leader_epoch >= self.world.oracle.histories[partition].recovery_epoch:
            self.world.oracle.read(partition, offset, found.data, limit)
        if len(found.data):
            self.positions[partition] = found.next_offset

    def delete_records(self) -> None:
        """Send DeleteRecords, or simulate retention, which has no response."""
        found = self.pick()
        if found is not None:
            self.delete_at(*found)

    def delete_at(self, node: Node, partition: PartitionId, everything: bool = False) -> None:
        """Like `delete_records`, but at the given broker. `everything` forces a request for all committed records."""
        if node.engine is None or node.paused_until > self.world.now:
            return
        replica, log = node.engine.replicas.get(partition), node.log(partition)
        if replica is None or log is None or not isinstance(replica.role, Leader):
            return
        rng = self.world.rng
        target = rng.randint(log.log_start_offset, log.high_watermark) if not everything and rng.random() < 0.8 else -1
        with self.world.attempt(node):
            try:
                if not everything and rng.random() < 0.5:
                    bases = [s.next_offset for s in log.segments[:-1] if s.next_offset <= log.high_watermark]
                    replica.role.move_start(rng.choice(bases) if bases else log.log_start_offset, node.now())
                else:
                    request = DeleteRequest(partition, target)
                    replica.role.delete_records(request, target, node.now())
                self.world.count("delete records")
            except FlyqError as error:
                self.world.count(f"refused {type(error).__name__}")
            node.flush_outputs()
        self.world.check_node(node)
