"""A broker's transaction services, without asyncio.

The production functions make the decisions. This file models the waiting around them: batching proposals, waiting for
the local image or a barrier, and holding an early write.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from flyq.broker.transactions import decisions
from flyq.broker.transactions.timeouts import TransactionTimeouts
from flyq.metadata.commands import transaction_commands as commands
from flyq.metadata.commands.group_commands import KafkaOffset
from flyq.metadata.commands.reply import Reply
from flyq.model.acks import ACKS_ALL
from flyq.model.errors import FlyqError, NotReady, OutcomeUnknown, StorageFull, TransactionNotReady, error_from_code
from flyq.model.messages import transaction as messages
from flyq.records.header import parse_header
from flyq.replica.core import admission
from flyq.replica.core.admission import Verdict
from tests.sim.transactions.attempts import Attempt, Input, Write
from tests.sim.transactions.processes import Process, Result

if TYPE_CHECKING:
    from tests.sim.transactions.world import TransactionNode

WAIT_SECONDS = 0.5
"""The longest wait for a proposal or for the image. It outlasts the client's timeout."""


class Connection:
    """A client's connection to one broker process. `seen` is the Raft index of T1.

    `retries` says whether the client repeats a request that has timed out.
    """

    def __init__(self, node: TransactionNode, retries: bool = True) -> None:
        self.retries = retries
        self.node, self.process_number, self.seen = node, node.process_number, node.image.index
        self.announced: int | None = None


class Offsets(NamedTuple):
    """A Kafka client's TxnOffsetCommit, after its topic name is resolved."""

    message: messages.TransactionOffsetsRequest
    offset: KafkaOffset


class PendingWrite(NamedTuple):
    """A write in the replication engine. The result is True or an error."""

    write: Write
    result: Result


class _Submitted(NamedTuple):
    operation: commands.TransactionOperation
    attempt: Attempt | None
    result: Result


class Proposal:
    """A command that a service has proposed. It may be committed any number of times (R6)."""

    def __init__(self, service: Service, batch: list[_Submitted], time_ms: int) -> None:
        self._service, self._batch = service, batch
        self.command = commands.ChangeTransactions([submitted.operation for submitted in batch], time_ms)

    def committed(self, reply: Reply) -> None:
        """Tell the oracle now, and the proposer once it has applied the command."""
        for submitted, result in zip(self._batch, commands.operation_results(reply.unwrap()), strict=True):
            operation, world = submitted.operation, self._service.node.world
            world.counts[f"{type(operation).__name__} {'applied' if result.changed else 'without effect'}"] += 1
            if submitted.attempt is not None and result.ok:
                world.attempts.ended(submitted.attempt, operation.commit)
            self._service.when_applied(result.index, lambda s=submitted, r=result: s.result.set(r))


class Service:
    """The services of one broker process."""

    def __init__(self, node: TransactionNode) -> None:
        self.node, self._world = node, node.world
        self._batch: list[_Submitted] = []
        self._waiting: list[tuple[Callable[[], bool], Callable[[], None]]] = []
        self._timeouts = TransactionTimeouts(node.id, node.image, node.world.now)

    # -- waiting ----------------------------------------------------------------------------------------------

    def applied(self) -> None:
        """Wake what was waiting for the new image."""
        waiting, self._waiting = self._waiting, []
        for condition, wake in waiting:
            self._when(condition, wake)

    def _when(self, condition: Callable[[], bool], wake: Callable[[], None]) -> None:
        if condition():
            wake()
        else:
            self._waiting.append((condition, wake))

    def when_applied(self, index: int, wake: Callable[[], None]) -> None:
        self._when(lambda: self.node.applied >= index, wake)

    def _until(self, condition: Callable[[], bool]) -> Result:
        """The result is True once the condition holds, or None after a timeout."""
        result = Result()
        self._when(lambda: result.done or condition(), lambda: result.set(True))
        if not result.done:
            self._world.after(WAIT_SECONDS, result.set)
        return result

    def _barrier(self) -> Result:
        """Wait until the image has every command that is committed now (RF14)."""
        index = len(self._world.consensus.committed)
        return self._until(lambda: self.node.applied >= index)

    def submit(self, operation: commands.TransactionOperation, attempt: Attempt | None = None) -> Result:
        """Propose an operation in the next batch. The result is its `OperationResult`, or None if that is unknown."""
        if not self._batch:
            self.node.schedule(
                self.node.process_number, self._world.rng.choice((0.0, 0.0, 0.005)), self._propose(), None
            )
        self._batch.append(_Submitted(operation, attempt, result := Result()))
        self._world.after(WAIT_SECONDS, result.set)
        return result

    def _propose(self) -> Process:
        proposal, self._batch = Proposal(self, self._batch, self._wall_ms()), []
        self._world.proposals[id(proposal.command)] = proposal
        self._world.propose(self.node.id, proposal.command)
        yield from ()

    # -- requests ---------------------------------------------------------------------------------------------

    def handle(self, connection: Connection, request: Any, attempt: Attempt | None) -> Process:
        """Return the response or the error. `attempt` is the one that an `end` request is meant for."""
        announced = None if connection.retries else connection.announced
        response = yield from self._handle(request, connection.seen, attempt, announced)
        connection.seen = self.node.image.index
        if isinstance(response, FlyqError):
            connection.announced = None
        elif isinstance(request, messages.InitTransactionsRequest | messages.EndTransactionRequest):
            connection.announced = 0
        elif isinstance(request, messages.AddGroupToTransactionRequest):
            connection.announced = decisions.announce(self.node.image, request, connection.announced)
        return response

    def _handle(self, request: Any, seen: int, attempt: Attempt | None, announced: int | None) -> Process:
        node = self.node
        if isinstance(request, messages.AddGroupToTransactionRequest) and decisions.is_open(node.image, request):
            return messages.TransactionResponse(request.producer_id, request.producer_epoch)
        operation = self._operation(request, seen)
        if isinstance(operation, commands.EndTransaction):
            operation = decisions.with_announcement(operation, announced)
        result = yield self.submit(operation, attempt)
        if result is None:
            return OutcomeUnknown()
        if not result.ok:
            return result.error()
        if any(result.codes):
            return error_from_code(result.codes[0], "the offset was refused", {})
        if isinstance(request, messages.AddPartitionsToTransactionRequest):
            reported = yield self._until(lambda: not decisions.awaited_markers(node.image, operation))
            if not reported:
                return TransactionNotReady()
        if isinstance(request, messages.InitTransactionsRequest):
            reported = yield self._until(lambda: not decisions.inherited_markers(node.image, request, result.index))
            if not reported:
                return TransactionNotReady()
        return messages.TransactionResponse(result.producer_id, result.producer_epoch, result.index)

    def _operation(self, request: Any, seen: int) -> commands.TransactionOperation:
        if isinstance(request, messages.InitTransactionsRequest):
            return decisions.init_operation(request, seen, self._spare_id())
        if isinstance(request, messages.AddPartitionsToTransactionRequest):
            return decisions.add_operation(request, seen, [(p.topic_id, p.partition) for p in request.partitions])
        if isinstance(request, messages.AddGroupToTransactionRequest):
            return decisions.add_operation(request, seen, ())
        if isinstance(request, Offsets):
            return decisions.offsets_operation(request.message, seen, [request.offset])
        spare_id = self._spare_id() if decisions.needs_spare_id(request) else None
        return decisions.end_operation(request, seen, self._wall_ms(), spare_id)

    def _spare_id(self) -> decisions.SpareId:
        return decisions.SpareId(next(self._world.producer_ids))

    def _wall_ms(self) -> int:
        return self.node.clock.wall_ms()

    def fetch_offset(self, source: Input) -> Process:
        """Return the group's offset once no transaction can change it (O2, T6), or an error."""
        if (yield self._barrier()):
            image = self.node.image
            if source.partition not in image.transactions.pending_partitions(source.group):
                return source.stored_offset(image)
        return NotReady()

    def produce(self, transactional_id: bytes, write: Write, version_2: bool) -> Process:
        """Hold a write until the image admits it (T3, T5), and append it. Return True or an error."""
        node, partition, producer = self.node, write.partition, write.producer[:2]

        def verdict() -> Verdict:
            return admission.early_write(node.image.transactions, transactional_id, partition, *producer)

        try:
            node.engine.leader(partition)
        except FlyqError as error:
            return error
        if verdict() is Verdict.CONFIRM:
            self._world.counts["write held"] += 1
            add = commands.AddToTransaction(transactional_id, *producer, [tuple(partition)])
            if not (yield self.submit(add) if version_2 else self._barrier()):
                return TransactionNotReady()
            if verdict() is Verdict.CONFIRM:
                return admission.refusal(node.image.transactions.get(transactional_id), str(partition), *producer)
        if verdict() is Verdict.WAIT:
            yield self._until(lambda: verdict() is not Verdict.WAIT)
        if verdict() is not Verdict.ADMIT:
            return TransactionNotReady()
        workers = self._world.workers
        if workers.chance(workers.lateness):
            yield workers.delay(transactional_id)  # validation in a busy worker thread
        return (yield self._append(write))

    def _append(self, write: Write) -> Result:
        node, pending = self.node, PendingWrite(write, Result())
        batch = self._world.clients.encode_write(write)
        try:
            if node.disk is not None and not node.disk.admit_produce(write.partition, len(batch)):
                raise StorageFull
            node.engine.produce(
                write.partition, pending, memoryview(batch), [(0, parse_header(batch))], ACKS_ALL, node.now()
            )
            self._world.count("produce")
        except FlyqError as error:
            pending.result.set(error)
        node.flush_outputs()
        return pending.result

    def tick(self) -> None:
        """Propose the timeouts that are due."""
        for operation in self._timeouts.due(self.node.image, self._world.now, self._wall_ms()):
            self.submit(operation)
