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
from functools import partialmethod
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

FLIGHT = 5
"""P4: batches from the oldest without an answer on."""
ASK_SECONDS = 0.3
FEW_SEQUENCES = 256
EXPIRY_SECONDS = 8.0
EVICTION_LIMIT = 2


class Request(NamedTuple):
    """A produce request as its sender remembers it. `producer`: (id, epoch, first sequence); `total`: records that it
    has sent in this epoch before; `born`: when it was sent first."""

    number: int
    partition: PartitionId
    acks: int
    count: int
    value: bytes
    producer: tuple[int, int, int] = (-1, -1, -1)
    total: int = 0
    born: float = 0.0


class _Sent:
    """A request in flight."""

    __slots__ = ("answered", "request", "sent_at")

    def __init__(self, request: Request, now: float) -> None:
        self.request = request
        self.sent_at = now
        self.answered = False


class Producer:
    """One, on one partition. `flight` begins with the oldest request that is not answered."""

    def __init__(self, partition: PartitionId) -> None:
        self.partition = partition
        self.identity: tuple[int, int] | None = None
        self.total = 0
        self.flight: deque[_Sent] = deque()
        self.bumping = False
        self.asked_at = float("-inf")
        self.rests_until = 0.0
        self.done: deque[tuple[Request, int]] = deque(maxlen=8)
        """Acknowledged ones of this epoch, and where each is."""
        self.left: deque[Request] = deque(maxlen=6)
        """Of epochs that were given up."""
        self.newest_done = float("-inf")
        """When the newest acknowledged one was sent first."""


class Producers:
    """All of them."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.sequences = 2**31
        self.expiry = float("inf")
        self.of: dict[PartitionId, list[Producer]] = {}
        self.owners: dict[tuple[int, int], Producer] = {}
        self.ids: deque[int] = deque()
        self.given: set[int] = set()
        self.epochs: dict[PartitionId, int] = {}
        """C1: the newest leader epoch that clients have heard from."""
        self.depth, self.each, self.answer_loss, self.repeats, self.bumps = 1, 1, 0.0, 0.0, 0.0

    def swarm(self, rng: random.Random) -> None:
        """What this seed's producers are like."""
        self.depth = rng.choice((1, 2, FLIGHT, FLIGHT))
        self.each = rng.choice((1, 1, 2))
        if self.world.oracle.evicts:
            self.each += EVICTION_LIMIT
        self.answer_loss = rng.choice((0, 0, 0.1, 0.3))
        self.repeats = rng.choice((0, 0.05, 0.2))
        self.bumps = rng.choice((0, 0, 0.01, 0.05))
        self.sequences = rng.choice((2**31, 2**31, FEW_SEQUENCES))
        self.expiry = rng.choice((float("inf"), float("inf"), EXPIRY_SECONDS))
        self.world.oracle.sequences, self.world.oracle.expiry = self.sequences, self.expiry

    @contextmanager
    def rules(self) -> Iterator[None]:
        """The numbers that the storage counts by are this seed's."""
        mask = self.sequences - 1
        values = [
            (state, {"SEQUENCES": self.sequences, "SEQUENCE_MASK": mask}),
            (sequence_check, {"SEQUENCE_MASK": mask, "_HALF_SEQUENCE_RANGE": self.sequences // 2}),
        ]
        if self.expiry < float("inf"):
            expiry = {"PRODUCER_EXPIRY_MS": int(self.expiry * 1000)}
            values += [(state, expiry), (evictions, expiry)]
        with ExitStack() as stack:
            if self.world.oracle.evicts:
                constructor = partialmethod(state.ProducerTable.__init__, EVICTION_LIMIT)
                stack.enter_context(patch.object(state.ProducerTable, "__init__", constructor))
            for module, names in values:
                stack.enter_context(patch.multiple(module, **names))
            yield

    # -- sending ------------------------------------------------------------------------------------------------

    def act(self, node: Node, partition: PartitionId) -> None:
        """One producer of the partition does something."""
        rng, now = self.world.rng, self.world.now
        these = self.of.setdefault(partition, [])
        if len(these) < self.each:
            these.append(Producer(partition))
        producer = rng.choice(these)
        if producer.identity is None or producer.bumping:
            self._ask(producer, node)
        elif producer.left and rng.random() < self.repeats:
            self._send(node, rng.choice(producer.left))  # FENCED, unless it comes before the new epoch
        elif producer.done and rng.random() < self.repeats:
            self.world.counts["sent late"] += 1
            self._send(node, rng.choice(producer.done)[0])
        elif producer.flight:
            self._go_on(producer, node)
        elif now >= producer.rests_until:
            self._new(producer, node)

    def _go_on(self, producer: Producer, node: Node) -> None:
        rng, now = self.world.rng, self.world.now
        oldest = producer.flight[0]
        if rng.random() < self.bumps or now - oldest.request.born > self.expiry / 10:
            self._give_up(producer)
        elif now - oldest.sent_at >= rng.choice((0.02, 0.3, 1.0)):
            self.world.counts["sent again"] += 1
            for place, sent in enumerate(s for s in producer.flight if not s.answered):
                sent.sent_at = now
                self._send(node, sent.request, place)
        elif len(producer.flight) < self.depth:
            self._new(producer, node)

    def _new(self, producer: Producer, node: Node) -> None:
        world, clients = self.world, self.world.clients
        assert producer.identity is not None
        clients.number += 1
        count = world.rng.choice((1, 1, 2, 5))
        numbers = (*producer.identity, producer.total % self.sequences)
        value = b"<%d>" % clients.number
        request = Request(clients.number, producer.partition, -1, count, value, numbers, producer.total, world.now)
        producer.total += count
        producer.flight.append(_Sent(request, world.now))
        if self.expiry < float("inf") and world.rng.random() < 0.01:
            producer.rests_until = world.now + self.expiry * 1.2
        self._send(node, request)

    def _send(self, node: Node, request: Request, place: int = 0) -> None:
        world = self.world
        world.after(0.001 + 0.0001 * place, world.clients.deliver, node, request)
        if world.rng.random() < self.repeats:
            world.after(0.001 + world.rng.expovariate(5.0), world.clients.deliver, node, request)

    def repeat(self, node: Node, partition: PartitionId) -> None:
        """A copy of the newest acknowledged request comes, if there is one."""
        done = [producer.done[-1][0] for producer in self.of.get(partition, ()) if producer.done]
        if done:
            self._send(node, self.world.rng.choice(done))

    def timely(self, request: Request) -> bool:
        """Does it come within what P4 allows? (No copy is on its way for 24 hours, or for 2^30 records.)"""
        if self.world.now - request.born >= 0.7 * self.expiry:
            return False
        owner = self.owners[request.producer[:2]]
        moved_on = owner.total - request.total if owner.identity == request.producer[:2] else 0
        return moved_on < self.sequences // 4

    # -- identities ---------------------------------------------------------------------------------------------

    def _ask(self, producer: Producer, node: Node) -> None:
        """M6: a new id, or the next epoch of the one it has."""
        world = self.world
        if producer.identity is None and self.ids:
            self._begin(producer, (self.ids.popleft(), 0))
        elif world.now - producer.asked_at >= ASK_SECONDS:
            producer.asked_at = world.now
            if producer.identity is None:
                world.propose(0, AllocateProducerIds(node.id, 2))
            else:
                world.propose(0, BumpProducerEpoch(*producer.identity))

    def committed(self, command: Command, reply: Reply) -> None:
        """Raft has decided; the answer may be lost."""
        if not reply.ok or not isinstance(command, AllocateProducerIds | BumpProducerEpoch):
            return
        if isinstance(command, AllocateProducerIds):
            fresh = range(reply.payload["first"], reply.payload["first"] + reply.payload["count"])
            assert not self.given.intersection(fresh), f"P1: {fresh} were given out before"
            self.given.update(fresh)
            if self.world.rng.random() >= self.answer_loss:
                self.ids.extend(fresh)
            return
        owner = self.owners.get((command.producer_id, command.epoch))
        if owner is not None and owner.bumping and self.world.rng.random() >= self.answer_loss:
            self._begin(owner, (reply.payload["producer_id"], reply.payload["epoch"]))

    def _begin(self, producer: Producer, identity: tuple[int, int]) -> None:
        assert identity not in self.owners, f"P1: {identity} was given out before"
        self.owners[identity] = producer
        producer.identity, producer.bumping, producer.total = identity, False, 0
        producer.done.clear()
        producer.newest_done = float("-inf")

    def _give_up(self, producer: Producer) -> None:
        """P5: what is not answered may be in the log; the session ends, and goes on under another epoch or id."""
        self.world.counts["session given up"] += 1
        producer.left.extend(sent.request for sent in producer.flight if not sent.answered)
        producer.left.extend(request for request, _ in list(producer.done)[-2:])
        producer.flight.clear()
        producer.bumping = True
        if self.world.rng.random() < 0.2:
            producer.identity, producer.bumping = None, False

    # -- answers ------------------------------------------------------------------------------------------------

    def answered(self, node: Node, request: Request, answer: WriteOutcome) -> None:
        """P3: what a leader says, if it is heard."""
        if self.world.rng.random() < self.answer_loss:
            self.world.counts["answer lost"] += 1
            return
        assert node.engine is not None
        replica = node.engine.replicas.get(request.partition)
        if replica is None:
            return  # deleted
        epoch = replica.state.leader_epoch
        if epoch < self.epochs.get(request.partition, -1):
            return  # C1
        if answer.error is None:
            self.epochs[request.partition] = epoch
        owner = self.owners[request.producer[:2]]
        if owner.identity != request.producer[:2] or owner.bumping:
            return
        sent = next((s for s in owner.flight if s.request == request), None)
        if answer.error is None:
            self._succeeded(owner, sent, request, answer)
        elif sent is not None and not sent.answered:
            self._failed(owner, sent, answer.error)

    def _lenient(self, partition: PartitionId) -> bool:
        """Has an operator given up what was lost?"""
        truth = self.world.oracle.truths[partition]
        return truth.void or truth.recovery_epoch >= 0

    def _succeeded(self, owner: Producer, sent: _Sent | None, request: Request, answer: WriteOutcome) -> None:
        for done, base in owner.done:
            if done == request:
                same = base == answer.base_offset or self._lenient(request.partition)
                assert same, f"P3: {request} is told offset {answer.base_offset}, it was told {base} before"
                self.world.counts["told twice"] += 1
                return
        if sent is None or sent.answered:
            return
        sent.answered = True
        owner.done.append((request, answer.base_offset))
        owner.newest_done = max(owner.newest_done, request.born)
        while owner.flight and owner.flight[0].answered:
            owner.flight.popleft()

    def _failed(self, owner: Producer, sent: _Sent, error: Any) -> None:
        """Only the oldest one may be judged: what is before a later one may be missing still."""
        request = sent.request
        if not isinstance(error, UnknownProducer | OutOfOrderSequence | DuplicateSequence | FencedProducer):
            return
        if sent is not owner.flight[0] and isinstance(error, UnknownProducer | OutOfOrderSequence):
            return
        if self.world.oracle.evicts and isinstance(error, FencedProducer) and "evicted" in error.message:
            self.world.counts["producer evicted"] += 1
            self._give_up(owner)
            owner.identity, owner.bumping = None, False
            return
        forgotten = isinstance(error, UnknownProducer) and self.world.now - owner.newest_done >= self.expiry
        assert forgotten or self._lenient(request.partition), f"P3: {request} is told {error!r}, and nothing was lost"
        self.world.counts["session lost"] += 1
        self._give_up(owner)
