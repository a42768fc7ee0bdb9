"""The replication simulation's cluster, with transaction services on its brokers and transactional clients."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from flyq.metadata.commands.commands import Command
from flyq.metadata.commands.reply import Reply
from flyq.metadata.commands.transaction_commands import ChangeTransactions
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.records import Record
from flyq.metadata.snapshot.snapshot import decode_image, encode_image
from flyq.model.ids import PartitionId
from flyq.records.builder import encode_batch
from flyq.records.header import TRANSACTIONAL, parse_header, seal
from flyq.records.message import Headers
from flyq.replica.core.outputs import WriteOutcome
from tests.sim.replication.clients import Clients
from tests.sim.replication.commits import PartitionHistory
from tests.sim.replication.compacting import KEYS, CompactingOracle
from tests.sim.replication.node import UP, Node
from tests.sim.replication.oracle import Oracle
from tests.sim.replication.producers import Request
from tests.sim.replication.world import World
from tests.sim.transactions.attempts import ATTEMPT_HEADER, Attempts, Write, require
from tests.sim.transactions.processes import Process, advance
from tests.sim.transactions.readers import Readers
from tests.sim.transactions.service import PendingWrite, Proposal, Service
from tests.sim.transactions.workers import Workers


class TransactionNode(Node):
    """A broker whose `service` handles transaction requests. The service's processes end with the broker's."""

    world: TransactionWorld
    service: Service | None = None

    def _registered(self) -> None:
        self.service = Service(self)
        super()._registered()

    def stop(self) -> None:
        super().stop()
        self.service = None

    def changed(self, before: MetadataImage, after: MetadataImage, records: Sequence[Record] | None) -> None:
        super().changed(before, after, records)
        if self.service is not None:
            self.service.applied()

    def install_snapshot(self, process_number: int) -> None:
        """Skip to the newest metadata by way of its encoded form, as a broker does that has fallen far behind."""
        world = self.world
        if process_number == self.process_number and self.state == UP and world.in_majority(self.id):
            image = decode_image(encode_image(world.consensus.image))
            require(image.transactions == world.consensus.image.transactions, "a snapshot changes the transactions")
            world.counts["snapshot installed"] += 1
            self.applied = len(world.consensus.committed)
            self.changed(self.image, image, None)

    def tick(self, process_number: int) -> None:
        super().tick(process_number)
        if process_number == self.process_number and self.service is not None:
            self.service.tick()

    def serve(self, process_number: int, handle: Callable[[Service], Process], respond: Callable[[Any], None]) -> None:
        """Handle a request on a connection to the process with this number."""

        def run(service: Service) -> Process:
            respond((yield from handle(service)))

        if process_number == self.process_number and self.service is not None:
            self.resume(process_number, run(self.service), None)

    def schedule(self, process_number: int, delay: float, process: Process, value: Any) -> None:
        self.world.after(delay, self.resume, process_number, process, value)

    def resume(self, process_number: int, process: Process, value: Any) -> None:
        if process_number == self.process_number:
            advance(process, value, partial(self.schedule, process_number))


class TransactionClients(Clients):
    """Adds transactional batches to the plain ones, and passes committed commands to the oracle and the proposers."""

    world: TransactionWorld

    def _encode(
        self, number: int, name: bytes, count: int, headers: Headers, producer: tuple[int, int, int]
    ) -> bytearray:
        """Half of the keys are unique, so that compaction can never excuse their absence."""
        numbers = range(number, number + count)
        keys = [b"key-%d-of-some-length" % (n // 2 % KEYS) if n % 2 else b"%b %d" % (name, n) for n in numbers]
        values = [None if n % 10 == 1 and self.world.has_tombstones else bytes(60) for n in numbers]
        return encode_batch([1] * count, keys, values, [(*headers, ("id", name))] * count, producer=producer)

    def encode(self, request: Request) -> bytearray:
        return self._encode(request.number, request.value, request.count, (), request.producer)

    def encode_write(self, write: Write) -> bytearray:
        number = write.attempt.number
        headers = ((ATTEMPT_HEADER, b"%d" % number),)
        batch = self._encode(number + write.producer[2], write.name, write.count, headers, write.producer)
        header = parse_header(batch)
        seal(batch, header._replace(attributes=header.attributes | TRANSACTIONAL), 0)
        return batch

    def on_response(self, node: Node, response: WriteOutcome) -> None:
        if not isinstance(response.request, PendingWrite):
            super().on_response(node, response)
            return
        write = response.request.write
        if response.error is None:
            write.offset = response.base_offset
            self.world.oracle.acknowledged(node, write.partition, write, write.offset, response.next_offset, write.name)
        self.world.trace("write", node.id, write, response.error or response.base_offset)
        response.request.result.set(response.error or True)

    def committed(self, command: Command, reply: Reply) -> None:
        world = self.world
        world.attempts.note_recoveries(world.consensus.committed[-1])
        if (proposal := world.proposals.get(id(command))) is not None:
            proposal.committed(reply)
        world.attempts.check_offsets()
        for call in world.on_commit:
            call(command)


class _TransactionOracle(Oracle):
    world: TransactionWorld

    def check_all(self) -> None:
        super().check_all()
        self.world.readers.check_replicas()


class _CompactingTransactionOracle(_TransactionOracle, CompactingOracle):
    def check_required_records(self, node: int, partition: PartitionId, history: PartitionHistory, up_to: int) -> None:
        """Leave S8 to `Readers`, which knows that an aborted record neither survives nor supersedes another."""


class TransactionWorld(World):
    """`protocol` is that of all workers; with None, each input draws one."""

    clients_class = TransactionClients
    oracle_class: type[Oracle] = _TransactionOracle
    compacts = False
    clients: TransactionClients
    nodes: dict[int, TransactionNode]  # type: ignore[assignment]

    def __init__(self, seed: int, brokers: int, protocol: str | None) -> None:
        super().__init__(seed, brokers, TransactionNode)
        self.has_tombstones = self.rng.random() < 0.5
        """Without tombstones, only expired markers raise the tombstone horizon (T9)."""
        self.attempts = Attempts(self)
        self.readers = Readers(self)
        self.workers = Workers(self, protocol)
        self.on_commit: list[Callable[[Command], None]] = []
        self.muted_until = dict.fromkeys(self.nodes, 0.0)
        """Until when each broker's replication frames are dropped, in both directions. Its metadata still arrives."""
        self.reports_lost_until = 0.0
        self.proposals: dict[int, Proposal] = {}
        """The commands that services have proposed, by their `id`."""
        self.producer_ids = iter(range(0))

    def send(self, kind: str, sender: int, receiver: int, content: Any) -> None:
        if kind != "frame" or self.healing or self.now >= max(self.muted_until[sender], self.muted_until[receiver]):
            super().send(kind, sender, receiver, content)

    def decide(self, command: Command) -> dict[str, Any]:
        """Commit a command at once, whatever the state of the cluster, and return the reply's payload."""
        return self.apply_command(command).reply.unwrap()

    def propose(self, node_id: int, command: Command) -> None:
        """Pass the engine's reports through the broker's proposer, which batches them with other operations."""
        service = self.nodes[node_id].service if node_id else None
        if service is not None and isinstance(command, ChangeTransactions) and id(command) not in self.proposals:
            for operation in command.operations if self.now >= self.reports_lost_until else ():
                service.submit(operation)
        else:
            super().propose(node_id, command)


class CompactingTransactionWorld(TransactionWorld):
    """All topics are compacted."""

    oracle_class = _CompactingTransactionOracle
    compacts = True
