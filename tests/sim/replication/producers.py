"""Simulated idempotent producers (P1 to P5).

Producers get ids and epochs through Raft, keep up to five batches in flight, and resend them in order until a response
arrives. Brokers also receive delayed duplicates and requests from abandoned epochs.

The seed chooses the number of batches in flight, how often responses are lost, whether sequence numbers soon wrap to 0,
and whether idle producers expire.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple
from unittest.mock import patch

from flyq.metadata.commands.commands import AllocateProducerIds, BumpProducerEpoch, Command
from flyq.metadata.commands.reply import Reply
from flyq.model.errors import DuplicateSequence, FencedProducer, OutOfOrderSequence, UnknownProducer
from flyq.model.ids import PartitionId
from flyq.replica.core.outputs import WriteOutcome
from flyq.storage.producers import evictions, sequence_check, state

if TYPE_CHECKING:
    from tests.sim.replication.node import Node
    from tests.sim.replication.world import World

MAX_IN_FLIGHT = 5
"""The most batches in flight, counted from the oldest unacknowledged one (P4)."""
ID_RETRY_SECONDS = 0.3
FEW_SEQUENCES = 256
EXPIRY_SECONDS = 8.0
EVICTION_LIMIT = 2


class Request(NamedTuple):
    """A produce request.

    `producer` is (id, epoch, first sequence). `total` is the number of records sent earlier in this epoch, and
    `first_sent_at` is the time of the first attempt.
    """

    number: int
    partition: PartitionId
    acks: int
    count: int
    value: bytes
    producer: tuple[int, int, int] = (-1, -1, -1)
    total: int = 0
    first_sent_at: float = 0.0


class _InFlight:
    """A request in flight."""

    __slots__ = ("acknowledged", "request", "sent_at")

    def __init__(self, request: Request, now: float) -> None:
        self.request = request
        self.sent_at = now
        self.acknowledged = False


class Producer:
    """A producer that writes to one partition. `in_flight` starts with the oldest unacknowledged request."""

    def __init__(self, partition: PartitionId) -> None:
        self.partition = partition
        self.identity: tuple[int, int] | None = None
        self.total = 0
        self.in_flight: deque[_InFlight] = deque()
        self.bumping = False
        self.id_requested_at = float("-inf")
        self.idle_until = 0.0
        self.acked: deque[tuple[Request, int]] = deque(maxlen=8)
        """Recently acknowledged requests of this epoch, with their base offsets."""
        self.abandoned: deque[Request] = deque(maxlen=6)
        """Requests from abandoned epochs."""
        self.newest_acked_sent_at = float("-inf")
        """When the newest acknowledged request was first sent."""


class Producers:
    """All idempotent producers."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.sequences = 2**31
        self.expiry = float("inf")
        self.by_partition: dict[PartitionId, list[Producer]] = {}
        self.owners: dict[tuple[int, int], Producer] = {}
        self.ids: deque[int] = deque()
        self.allocated_ids: set[int] = set()
        self.epochs: dict[PartitionId, int] = {}
        """The newest leader epoch that clients have seen (C1)."""
        self.max_in_flight, self.per_partition, self.response_loss, self.duplicate_rate, self.bump_rate = (
            1,
            1,
            0.0,
            0.0,
            0.0,
        )

    def swarm(self, rng: random.Random) -> None:
        """Choose the producers' behavior for this seed."""
        self.max_in_flight = rng.choice((1, 2, MAX_IN_FLIGHT, MAX_IN_FLIGHT))
        self.per_partition = rng.choice((1, 1, 2))
        if self.world.oracle.evicts:
            self.per_partition += EVICTION_LIMIT
        self.response_loss = rng.choice((0, 0, 0.1, 0.3))
        self.duplicate_rate = rng.choice((0, 0.05, 0.2))
        self.bump_rate = rng.choice((0, 0, 0.01, 0.05))
        self.sequences = rng.choice((2**31, 2**31, FEW_SEQUENCES))
        self.expiry = rng.choice((float("inf"), float("inf"), EXPIRY_SECONDS))
        self.world.oracle.sequences, self.world.oracle.expiry = self.sequences, self.expiry

    @contextmanager
    def patched_limits(self) -> Iterator[None]:
        """Patch the storage layer's sequence range, expiry time and producer limit with this seed's values."""
        mask = self.sequences - 1
        values = [
            (state, {"SEQUENCES": self.sequences, "SEQUENCE_MASK": mask}),
            (sequence_check, {"SEQUENCE_MASK": mask, "_HALF_SEQUENCE_RANGE": self.sequences // 2}),
        ]
        if self.expiry < float("inf"):
            expiry = {"PRODUCER_EXPIRY_MS": int(self.expiry * 1000)}
            values += [(state, expiry), (evictions, expiry)]
        if self.world.oracle.evicts:
            values.append((state, {"MAX_PRODUCERS_PER_PARTITION": EVICTION_LIMIT}))
        with ExitStack() as stack:
            for module, names in values:
                stack.enter_context(patch.multiple(module, **names))
            yield

    # -- sending ------------------------------------------------------------------------------------------------

    def act(self, node: Node, partition: PartitionId) -> None:
        """Let one of the partition's producers take its next action."""
        rng, now = self.world.rng, self.world.now
        producers = self.by_partition.setdefault(partition, [])
        if len(producers) < self.per_partition:
            producers.append(Producer(partition))
        producer = rng.choice(producers)
        if producer.identity is None or producer.bumping:
            self._request_identity(producer, node)
        elif producer.abandoned and rng.random() < self.duplicate_rate:
            self._send(node, rng.choice(producer.abandoned))  # FENCED, unless it arrives before the new epoch
        elif producer.acked and rng.random() < self.duplicate_rate:
            self.world.counts["sent late"] += 1
            self._send(node, rng.choice(producer.acked)[0])
        elif producer.in_flight:
            self._continue_sending(producer, node)
        elif now >= producer.idle_until:
            self._send_new(producer, node)

    def _continue_sending(self, producer: Producer, node: Node) -> None:
        rng, now = self.world.rng, self.world.now
        oldest = producer.in_flight[0]
        if rng.random() < self.bump_rate or now - oldest.request.first_sent_at > self.expiry / 10:
            self._abandon_session(producer)
        elif now - oldest.sent_at >= rng.choice((0.02, 0.3, 1.0)):
            self.world.counts["sent again"] += 1
            for position, sent in enumerate(s for s in producer.in_flight if not s.acknowledged):
                sent.sent_at = now
                self._send(node, sent.request, position)
        elif len(producer.in_flight) < self.max_in_flight:
            self._send_new(producer, node)

    def _send_new(self, producer: Producer, node: Node) -> None:
        world, clients = self.world, self.world.clients
        assert producer.identity is not None
        clients.number += 1
        count = world.rng.choice((1, 1, 2, 5))
        numbers = (*producer.identity, producer.total % self.sequences)
        value = b"<%d>" % clients.number
        request = Request(clients.number, producer.partition, -1, count, value, numbers, producer.total, world.now)
        producer.total += count
        producer.in_flight.append(_InFlight(request, world.now))
        if self.expiry < float("inf") and world.rng.random() < 0.01:
            producer.idle_until = world.now + self.expiry * 1.2
        self._send(node, request)

    def _send(self, node: Node, request: Request, position: int = 0) -> None:
        world = self.world
        world.after(0.001 + 0.0001 * position, world.clients.deliver, node, request)
        if world.rng.random() < self.duplicate_rate:
            world.after(0.001 + world.rng.expovariate(5.0), world.clients.deliver, node, request)

    def repeat(self, node: Node, partition: PartitionId) -> None:
        """Send a duplicate of a producer's newest acknowledged request, if there is one."""
        acked = [producer.acked[-1][0] for producer in self.by_partition.get(partition, ()) if producer.acked]
        if acked:
            self._send(node, self.world.rng.choice(acked))

    def is_within_limits(self, request: Request) -> bool:
        """Return whether the request's delay is within P4's limits (24 hours and 2^30 records, scaled down)."""
        if self.world.now - request.first_sent_at >= 0.7 * self.expiry:
            return False
        owner = self.owners[request.producer[:2]]
        records_since = owner.total - request.total if owner.identity == request.producer[:2] else 0
        return records_since < self.sequences // 4

    # -- identities ---------------------------------------------------------------------------------------------

    def _request_identity(self, producer: Producer, node: Node) -> None:
        """Request a new producer id, or the next epoch of the current id (M6)."""
        world = self.world
        if producer.identity is None and self.ids:
            self._begin(producer, (self.ids.popleft(), 0))
        elif world.now - producer.id_requested_at >= ID_RETRY_SECONDS:
            producer.id_requested_at = world.now
            if producer.identity is None:
                world.propose(0, AllocateProducerIds(node.id, 2))
            else:
                world.propose(0, BumpProducerEpoch(*producer.identity))

    def committed(self, command: Command, reply: Reply) -> None:
        """Handle a committed id allocation or epoch bump, whose reply may be lost."""
        if not reply.ok or not isinstance(command, AllocateProducerIds | BumpProducerEpoch):
            return
        if isinstance(command, AllocateProducerIds):
            fresh = range(reply.payload["first"], reply.payload["first"] + reply.payload["count"])
            assert not self.allocated_ids.intersection(fresh), f"P1: {fresh} were already allocated"
            self.allocated_ids.update(fresh)
            if self.world.rng.random() >= self.response_loss:
                self.ids.extend(fresh)
            return
        owner = self.owners.get((command.producer_id, command.epoch))
        if owner is not None and owner.bumping and self.world.rng.random() >= self.response_loss:
            self._begin(owner, (reply.payload["producer_id"], reply.payload["epoch"]))

    def _begin(self, producer: Producer, identity: tuple[int, int]) -> None:
        assert identity not in self.owners, f"P1: {identity} was already allocated"
        self.owners[identity] = producer
        producer.identity, producer.bumping, producer.total = identity, False, 0
        producer.acked.clear()
        producer.newest_acked_sent_at = float("-inf")

    def _abandon_session(self, producer: Producer) -> None:
        """End the session and continue with a new epoch or id. Unacknowledged batches may be in the log (P5)."""
        self.world.counts["session abandoned"] += 1
        producer.abandoned.extend(sent.request for sent in producer.in_flight if not sent.acknowledged)
        producer.abandoned.extend(request for request, _ in list(producer.acked)[-2:])
        producer.in_flight.clear()
        producer.bumping = True
        if self.world.rng.random() < 0.2:
            producer.identity, producer.bumping = None, False

    # -- responses ----------------------------------------------------------------------------------------------

    def on_response(self, node: Node, request: Request, response: WriteOutcome) -> None:
        """Handle a leader's response, unless it is lost (P3)."""
        if self.world.rng.random() < self.response_loss:
            self.world.counts["response lost"] += 1
            return
        assert node.engine is not None
        replica = node.engine.replicas.get(request.partition)
        if replica is None:
            return  # deleted
        epoch = replica.state.leader_epoch
        if epoch < self.epochs.get(request.partition, -1):
            return  # C1
        if response.error is None:
            self.epochs[request.partition] = epoch
        owner = self.owners[request.producer[:2]]
        if owner.identity != request.producer[:2] or owner.bumping:
            return
        sent = next((s for s in owner.in_flight if s.request == request), None)
        if response.error is None:
            self._succeeded(owner, sent, request, response)
        elif sent is not None and not sent.acknowledged:
            self._failed(owner, sent, response.error)

    def _loss_is_allowed(self, partition: PartitionId) -> bool:
        """Return whether data loss was accepted for the partition, or the partition is no longer checked."""
        history = self.world.oracle.histories[partition]
        return history.unchecked or history.recovery_epoch >= 0

    def _succeeded(self, owner: Producer, sent: _InFlight | None, request: Request, response: WriteOutcome) -> None:
        for acked, base in owner.acked:
            if acked == request:
                same = base == response.base_offset or self._loss_is_allowed(request.partition)
                assert same, f"P3: {request} received offset {response.base_offset}, but earlier {base}"
                self.world.counts["acknowledged twice"] += 1
                return
        if sent is None or sent.acknowledged:
            return
        sent.acknowledged = True
        owner.acked.append((request, response.base_offset))
        owner.newest_acked_sent_at = max(owner.newest_acked_sent_at, request.first_sent_at)
        while owner.in_flight and owner.in_flight[0].acknowledged:
            owner.in_flight.popleft()

    def _failed(self, owner: Producer, sent: _InFlight, error: Any) -> None:
        """Check a sequence error. Only the oldest request is checked for gaps, because a later one may arrive early."""
        request = sent.request
        if not isinstance(error, UnknownProducer | OutOfOrderSequence | DuplicateSequence | FencedProducer):
            return
        if sent is not owner.in_flight[0] and isinstance(error, UnknownProducer | OutOfOrderSequence):
            return
        if self.world.oracle.evicts and isinstance(error, FencedProducer) and "evicted" in error.message:
            self.world.counts["producer evicted"] += 1
            self._abandon_session(owner)
            owner.identity, owner.bumping = None, False
            return
        expired = isinstance(error, UnknownProducer) and self.world.now - owner.newest_acked_sent_at >= self.expiry
        assert expired or self._loss_is_allowed(request.partition), (
            f"P3: {request} failed with {error!r} without data loss"
        )
        self.world.counts["session lost"] += 1
        self._abandon_session(owner)
