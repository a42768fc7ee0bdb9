"""Workers that process an input exactly once: they write records and commit the input's offset in one transaction.

They use Kafka's original protocol, its version 2, or the native one, whose offsets travel in `end`. A worker that is
replaced keeps running until a broker refuses it. Groups are changed with direct metadata commands, because the group
simulation covers coordinators.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from flyq.metadata.commands.group_commands import (
    JoinGroup,
    KafkaOffset,
    RemoveMember,
    SetClassicGroup,
    SetMember,
    StoredMember,
)
from flyq.model.errors import (
    DuplicateSequence,
    FencedProducer,
    FlyqError,
    InvalidTransactionState,
    OutcomeUnknown,
    OutOfOrderSequence,
    TransactionNotReady,
    UnknownProducer,
    UnknownTransactionalId,
)
from flyq.model.ids import PartitionId
from flyq.model.messages import transaction as messages
from flyq.model.messages.group import Generation
from flyq.model.messages.offset import OffsetCommitPartition, OffsetCommitRequest
from tests.sim.replication.node import UP
from tests.sim.transactions.attempts import Attempt, Input, Write, require
from tests.sim.transactions.processes import Process, Result, advance
from tests.sim.transactions.service import Connection, Offsets

if TYPE_CHECKING:
    from tests.sim.transactions.world import TransactionNode, TransactionWorld

ORIGINAL, VERSION_2, NATIVE = PROTOCOLS = ("original", "version-2", "native")
REQUEST_SECONDS = 0.25
BACKOFF_SECONDS = 0.02
_FINAL_WRITE_ERRORS = (
    FencedProducer,
    UnknownTransactionalId,
    InvalidTransactionState,
    OutOfOrderSequence,
    UnknownProducer,
)


class Workers:
    """Keeps one current worker for each input. The rates are probabilities, which the seed chooses."""

    def __init__(self, world: TransactionWorld, protocol: str | None) -> None:
        self.world, self._protocol = world, protocol
        rng = world.rng
        self.loss, self.lateness = rng.choice((0, 0.01, 0.05)), rng.choice((0, 0.02, 0.08))
        self.repetition, self.reconnection = rng.choice((0, 0.05, 0.3)), rng.choice((0.02, 0.1, 0.5))
        self.aborts, self.impatience = rng.choice((0.05, 0.2, 0.5)), rng.choice((0, 0.2, 0.6))
        self.handovers, self.takeovers = rng.choice((0, 0.03, 0.1)), rng.choice((0, 0.03, 0.1))
        self.late_offsets = 0.0
        self.current: list[Worker] = []
        self.started = 0
        self._delayed: dict[bytes, list[tuple[int, Result]]] = {}
        self.may_begin: Callable[[Input], bool] = lambda source: True

    def start(self) -> None:
        for number in range(self.world.rng.choice((1, 2, 2, 3))):
            protocol = self._protocol or self.world.rng.choice(PROTOCOLS)
            self.current.append(Worker(self, number, protocol, None))

    def replace(self, worker: Worker) -> None:
        """Start a successor, unless the worker has one. The worker is not told."""
        if self.current[worker.slot] is worker:
            self.world.counts["worker replaced"] += 1
            self.current[worker.slot] = Worker(self, worker.slot, worker.protocol, worker.input)

    def chance(self, rate: float) -> bool:
        return not self.world.healing and self.world.rng.random() < rate

    def transmit(self, name: bytes, call: Callable[..., None], *args: Any) -> None:
        """Carry a request or response of the transactional id `name`. It may be lost or late."""
        if self.chance(self.lateness):
            self.delay(name).waiter = lambda _: self._deliver(call, args)
        elif not self.chance(self.loss):
            self._deliver(call, args)

    def _deliver(self, call: Callable[..., None], args: tuple[Any, ...]) -> None:
        self.world.after(0.001 * (0.2 + self.world.rng.expovariate(1.0)), call, *args)

    def delay(self, name: bytes) -> Result:
        """Wait beyond a client's timeout: often until the id's next transaction has written, when it does most harm."""
        result, rng = Result(), self.world.rng
        self.world.after(REQUEST_SECONDS * (1 + 2 * rng.random()), result.set)
        if rng.random() < 0.7:
            self._delayed.setdefault(name, []).append((len(self.world.attempts.all), result))
        return result

    def release(self, name: bytes, attempt: Attempt) -> bool:
        """End the delays that began before the attempt, and return whether there were any."""
        delayed = self._delayed.get(name, [])
        self._delayed[name] = [entry for entry in delayed if entry[0] > attempt.number]
        due = [result for next_number, result in delayed if next_number <= attempt.number and not result.done]
        for result in due:
            result.set()
        return bool(due)


class Worker:
    """One process. It has one of two transactional ids, so a successor fences it by epoch or only by membership."""

    def __init__(self, workers: Workers, slot: int, protocol: str, source: Input | None) -> None:
        self._workers, self._world, self._rng = workers, workers.world, workers.world.rng
        self.slot, self.protocol, self.input = slot, protocol, source
        self.name = b"id-%d-%d" % (slot, self._rng.randrange(2))
        self.stopped, self.paused_until = False, 0.0
        self.attempt: Attempt | None = None
        workers.started += 1
        self._retries = protocol != ORIGINAL or workers.started % 2 == 0
        self._has_late_offsets = False
        self._member, self._member_epoch = b"member-%d" % workers.started, 0
        self._producer, self._started_at = (-1, -1), 0
        self._sequences: dict[PartitionId, int] = {}
        self._connections: dict[str, Connection] = {}
        self._schedule(0.01, self._run(), None)

    def _schedule(self, delay: float, process: Process, value: Any) -> None:
        self._world.after(delay, self._resume, process, value)

    def _resume(self, process: Process, value: Any) -> None:
        if self.paused_until > self._world.now:
            self._world.at(self.paused_until, self._resume, process, value)
        elif not self.stopped:
            advance(process, value, self._schedule)

    def _run(self) -> Process:
        yield from self._work()
        self.stopped = True
        self._workers.replace(self)

    def _work(self) -> Process:
        """Process the input until the worker is fenced, loses its membership or hands over a commit."""
        source = yield from self._join()
        if not (yield from self._init()):
            return
        position = None
        while self._world.consensus.image.partition(source.partition) is not None:
            if not self._workers.may_begin(source):
                yield 0.2
            elif position is None:
                position = yield from self._read_position(source)
            else:
                # The next transaction's own offsets would hide the late ones.
                end = position if self._has_late_offsets else position + self._rng.choice((0, 1, 1, 2, 3))
                self._has_late_offsets = False
                attempt = self.attempt = self._world.attempts.begin(
                    source, position, end, self.name, self._producer, self._started_at
                )
                outcome = yield from self._transact(attempt)
                self.attempt, position = None, attempt.end if outcome == "committed" else None
                self._world.trace("worker", self.name, attempt, outcome)
                self._world.counts[f"attempt {outcome}"] += 1
                if outcome in ("handed over", "refused") or (outcome == "failed" and not (yield from self._init())):
                    return
                yield self._rng.choice((0.0, 0.0, 0.02))

    # -- the group --------------------------------------------------------------------------------------------

    def _join(self) -> Process:
        """Become the only member of the input's group. An input whose topic was deleted is replaced."""
        world = self._world
        while self.input is None or world.consensus.image.partition(self.input.partition) is None:
            if partitions := world.partitions():
                self.input = Input(b"group-%d" % len(world.attempts.inputs), self._rng.choice(partitions))
                world.attempts.inputs.append(self.input)
            else:
                yield 0.2
        source, groups = self.input, world.consensus.image.groups
        epoch, group = groups.partition_of(source.group).leader_epoch, groups.group(source.group)
        others = sorted(group.members) if group is not None else []
        if self.protocol == NATIVE:
            for member in others:
                world.decide(RemoveMember(epoch, source.group, member, 0))
            joined = world.decide(JoinGroup(epoch, source.group, self._member, [], 60_000, 60_000))["epoch"]
            assignment = SetMember(epoch, source.group, self._member, joined, [tuple(source.partition)])
            self._member_epoch = world.decide(assignment)["epoch"]
        else:
            self._member_epoch = self._workers.started
            generation = Generation(self._member_epoch, "stable", b"consumer", b"range", self._member)
            stored = StoredMember(self._member, None, "", "", 60_000, 60_000, ((b"range", b""),))
            previous = group.classic_index if group is not None else 0
            world.decide(SetClassicGroup(epoch, source.group, previous, generation, others, [stored], 0))
        return source

    def _read_position(self, source: Input) -> Process:
        """Return the committed offset, or None if the request must be repeated."""
        connection = yield from self._connect("group")
        response = yield self._exchange(connection, lambda service: service.fetch_offset(source))
        if isinstance(response, int):
            return response
        del self._connections["group"]
        yield 5 * BACKOFF_SECONDS
        return None

    # -- transactions -----------------------------------------------------------------------------------------

    def _init(self) -> Process:
        timeout_ms = self._rng.choice((500, 1000, 2500))
        response = yield from self._call(messages.InitTransactionsRequest(self.name, timeout_ms, *self._producer))
        if isinstance(response, messages.TransactionResponse) and not self._started_at:
            self._started_at = response.index
            self._world.attempts.taken_over(self.name, response.index)
        return self._adopt(response)

    def _adopt(self, response: Any) -> bool:
        """Continue with the producer id and epoch of a response. Returns False if it is an error."""
        if not isinstance(response, messages.TransactionResponse):
            return False
        if (response.producer_id, response.producer_epoch) != self._producer:
            self._world.counts["new producer id"] += self._producer[0] not in (-1, response.producer_id)
            self._producer, self._sequences = (response.producer_id, response.producer_epoch), {}
        return True

    def _transact(self, attempt: Attempt) -> Process:
        """Return `committed`, `aborted`, `failed` (a new epoch is needed), `refused` or `handed over`."""
        workers, rng, known = self._workers, self._rng, self._world.partitions()
        partitions = attempt.partitions = rng.sample(known, rng.randint(1, min(3, len(known))))
        if self.protocol == ORIGINAL:
            request = messages.AddPartitionsToTransactionRequest(self.name, *self._producer, self._refs(partitions))
            if isinstance((yield from self._call(request)), FlyqError):
                return "failed"
        results = [Result() for _ in partitions]
        for partition, result in zip(partitions, results, strict=True):
            self._schedule(0.0, self._write_all(attempt, partition, result), None)
        for result in results:
            if not (yield result):
                # The original protocol needs a new epoch, or an abandoned batch could join the next transaction.
                return "failed" if self.protocol == ORIGINAL else (yield from self._end(attempt, False))
        if workers.release(self.name, attempt):
            yield 0.02
        if self.protocol != NATIVE and attempt.end > attempt.start:
            response = yield from self._send_offsets(attempt)
            if response is None or isinstance(response, FlyqError):
                outcome = yield from self._end(attempt, False)
                return outcome if response is None else "refused"
        if workers.chance(workers.takeovers):  # the successor starts while this worker's offsets are pending
            workers.replace(self)
            yield 0.1
        if workers.chance(workers.handovers) and self.protocol != NATIVE:
            return (yield from self._hand_over(attempt))
        return (yield from self._end(attempt, not workers.chance(workers.aborts)))

    @staticmethod
    def _refs(partitions: list[PartitionId]) -> list[Any]:
        return [messages.PartitionRef(*partition) for partition in partitions]

    def _send_offsets(self, attempt: Attempt) -> Process:
        """Return the response, or None if the worker gave up and the request may still arrive."""
        source, version_2 = attempt.input, self.protocol == VERSION_2
        if not version_2:
            response = yield from self._call(
                messages.AddGroupToTransactionRequest(self.name, *self._producer, source.group)
            )
            if isinstance(response, FlyqError):
                return response
        message = messages.TransactionOffsetsRequest(
            self.name, *self._producer, source.group, [], self._member, self._member_epoch, None, version_2
        )
        request = Offsets(message, KafkaOffset(*source.partition, attempt.end))
        if self._workers.late_offsets and self._workers.chance(self._workers.late_offsets):
            return (yield from self._abandon_offsets(request))
        return (yield from self._call(request, role="group", impatient=True))

    def _abandon_offsets(self, request: Offsets) -> Process:
        """Give up on a delayed request. If the client retries, it is the retry of one whose response was lost."""

        def send(connection: Connection) -> Result:
            return self._exchange(connection, lambda service: service.handle(connection, request, None))

        if self._retries:
            yield send((yield from self._connect("group")))
            del self._connections["group"]
        connection = yield from self._connect("group")
        del self._connections["group"]
        self._workers.delay(self.name).waiter = lambda _: send(connection)
        self._has_late_offsets = True
        self._world.counts["offsets abandoned"] += 1

    def _end_request(self, attempt: Attempt, commit: bool, version_2: bool) -> messages.EndTransactionRequest:
        offsets = []
        if self.protocol == NATIVE and commit and attempt.end > attempt.start:
            partitions = [OffsetCommitPartition(*attempt.input.partition, attempt.end)]
            offsets = [
                OffsetCommitRequest(
                    group=attempt.input.group,
                    member=self._member,
                    epoch=self._member_epoch,
                    seq=attempt.number + 1,
                    partitions=partitions,
                )
            ]
        return messages.EndTransactionRequest(self.name, *self._producer, commit, version_2, offsets)

    def _end(self, attempt: Attempt, commit: bool) -> Process:
        response = yield from self._call(self._end_request(attempt, commit, self.protocol != ORIGINAL), attempt)
        if self._adopt(response):
            require(attempt.committed_at if commit else attempt.aborted, f"false success: {attempt} has not ended so")
            return "committed" if commit else "aborted"
        if commit and self.protocol == NATIVE and not isinstance(response, FencedProducer):
            yield from self._end(attempt, False)
            return "refused"
        return "failed"

    def _hand_over(self, attempt: Attempt) -> Process:
        """Commit from another process, which has only the saved id and epoch, as Flink does after a restart."""
        if self._rng.random() < 0.5:
            request = self._end_request(attempt, True, self.protocol == VERSION_2)
            connection = yield from self._connect("transactions")
            self._exchange(connection, lambda service: service.handle(connection, request, attempt))
        self._connections = {}
        yield self._rng.choice((0.001, 0.1, 0.6))
        version_2 = self.protocol == VERSION_2 and self._rng.random() < 0.5
        yield from self._call(self._end_request(attempt, True, version_2), attempt)
        return "handed over"

    # -- writes -----------------------------------------------------------------------------------------------

    def _write_all(self, attempt: Attempt, partition: PartitionId, done: Result) -> Process:
        producer, sequences = self._producer, self._sequences
        for _ in range(self._rng.choice((1, 1, 2))):
            name, count = b"<%d.%d>" % (attempt.number, len(attempt.writes)), self._rng.choice((1, 1, 3))
            write = Write(attempt, partition, (*producer, sequences.get(partition, 0)), name, count)
            sequences[partition] = write.producer[2] + count
            attempt.writes.append(write)
            if not (yield from self._write(write)):
                done.set(False)
                return
        done.set(True)

    def _write(self, write: Write) -> Process:
        """Return whether the batch was acknowledged."""
        world, workers = self._world, self._workers
        while self.attempt is write.attempt and world.consensus.image.partition(write.partition) is not None:
            image = world.consensus.image if self._rng.random() < 0.7 else self._rng.choice(world.all_nodes).image
            state, response = image.partition(write.partition), None
            if state is not None and state.leader is not None:
                node = world.nodes[state.leader]
                connection = Connection(node)

                def serve(service: Any) -> Process:
                    return service.produce(self.name, write, self.protocol != ORIGINAL)

                if workers.chance(workers.repetition):
                    world.after(0.15 * self._rng.expovariate(1.0), self._exchange, connection, serve)
                response = yield self._exchange(connection, serve)
            if response is True or isinstance(response, DuplicateSequence):
                return True
            if isinstance(response, _FINAL_WRITE_ERRORS) or (response is None and workers.chance(workers.impatience)):
                return False
            yield 5 * BACKOFF_SECONDS
        return False

    # -- requests ---------------------------------------------------------------------------------------------

    def _connect(self, role: str) -> Process:
        """Return the connection for `role`. A client sends its first request only after the broker has accepted."""
        if self._workers.chance(self._workers.reconnection):
            self._connections.pop(role, None)
        while role not in self._connections:
            node: TransactionNode = self._rng.choice(self._world.all_nodes)
            if node.state == UP and node.paused_until <= self._world.now:
                self._connections[role] = Connection(node, self._retries)
            else:
                yield BACKOFF_SECONDS
        return self._connections[role]

    def _exchange(self, connection: Connection, serve: Callable[[Any], Process]) -> Result:
        """Send one request. The result is the response, or None after a timeout."""
        result, transmit = Result(), partial(self._workers.transmit, self.name)
        transmit(connection.node.serve, connection.process_number, serve, lambda value: transmit(result.set, value))
        self._world.after(REQUEST_SECONDS, result.set)
        return result

    def _call(
        self, request: Any, attempt: Attempt | None = None, role: str = "transactions", impatient: bool = False
    ) -> Process:
        """Repeat a request until its response is final. A timeout abandons the connection, but not its request."""
        while True:
            connection = yield from self._connect(role)
            response = yield self._exchange(
                connection, lambda service, c=connection: service.handle(c, request, attempt)
            )
            if response is not None and not isinstance(response, TransactionNotReady | OutcomeUnknown):
                return response
            self._world.counts["request repeated"] += 1
            if response is None:
                del self._connections[role]
            if impatient and not self._retries and not isinstance(response, TransactionNotReady):
                return None  # like KafkaJS, whose refused offsets the broker repeats
            if impatient and self._workers.chance(self._workers.impatience):
                return None
            yield BACKOFF_SECONDS
