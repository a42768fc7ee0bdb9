"""A simulated broker: the real group state machines, applied to a prefix of the committed commands."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from flyq.groups.commits import CommitQueue, CommitResult
from flyq.groups.coordinator import GroupCoordinator
from flyq.groups.expiry import expired
from flyq.groups.members import MemberResponse, Moment, Propose
from flyq.metadata.commands.commands import BrokerEndpoint, Command, RegisterBroker
from flyq.metadata.commands.group_commands import Commit
from flyq.metadata.commands.reply import Reply
from flyq.metadata.image.delta import GroupsDelta, delta_between, groups_delta
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import FlyqError, OutcomeUnknown
from flyq.model.feature_levels import HIGHEST_LEVEL
from flyq.model.ids import PartitionId
from flyq.model.messages.group import GroupHeartbeatRequest
from flyq.replica.core.lease import BROKER_HEARTBEAT_SECONDS, Lease
from tests.sim.groups.logs import OffsetsLog

if TYPE_CHECKING:
    from tests.sim.groups.world import World

DOWN, STARTING, UP = "down", "starting", "up"
PROPOSAL_TIMEOUT = 3.0
RETENTION_MS = 12_000
TOMBSTONE_MS = 40_000


class Broker:
    """Only `logs`, `incarnation` and the index of the last snapshot survive a kill."""

    def __init__(self, world: World, broker_id: int) -> None:
        self.world = world
        self.id = broker_id
        self.state = DOWN
        self.process_id = 0
        self.incarnation = 0
        self.paused_until = 0.0
        self.isolated_until = 0.0
        self.applied = 0
        self.snapshot_index = 0
        self.image: MetadataImage = world.consensus.empty
        self.logs: dict[int, OffsetsLog] = {}
        self._reset_process_state()

    def _reset_process_state(self) -> None:
        self.coordinator: GroupCoordinator | None = None
        self.commit_queue = CommitQueue()
        self.lease = Lease(self.incarnation)
        self.responders: dict[int, Callable[[Any], None]] = {}
        self.token = 0
        self.waiting: dict[int, list[Callable[[int, Reply], None]]] = {}
        self.readers: list[tuple[int, Callable[[], None]]] = []

    # -- startup ----------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start from the last snapshot. Later committed commands are applied again."""
        self.process_id += 1
        self.state = STARTING
        self._reset_process_state()
        rng, world = self.world.rng, self.world
        self.snapshot_index = rng.randint(self.snapshot_index, self.applied)
        self.applied = self.snapshot_index
        self.image = world.consensus.image_at(self.applied)
        self._check_logs_after_snapshot()
        self.register(self.process_id)
        self.tick(self.process_id)
        self.housekeep(self.process_id)

    def _check_logs_after_snapshot(self) -> None:
        """A log that ends before the snapshot can never be appended to: it is rebuilt at once, or by the next batch."""
        if self.image.groups is not None:
            for partition in self.image.groups.partitions:
                log = self.logs.setdefault(partition.number, OffsetsLog())
                if log.end < partition.next_offset:
                    if self.world.rng.random() < 0.5:
                        log.rebuild(partition)
                    else:
                        log.behind = True

    def register(self, process_id: int) -> None:
        """Register with increasing incarnations until the registration appears in the image (B1)."""
        if process_id != self.process_id or self.state != STARTING:
            return
        registered = self.image.brokers.get(self.id)
        if registered is not None and registered.incarnation == self.incarnation and registered.nonce == self.nonce():
            self.state = UP
            self.lease = Lease(self.incarnation)
            self.coordinate()
            self.send_heartbeat(process_id)
            return
        self.incarnation = max(self.incarnation, registered.incarnation if registered else 0) + 1
        tried = [(self.incarnation, self.nonce())]
        command = RegisterBroker(self.id, self.incarnation, self.nonce(), _ENDPOINTS, None, tried, level=HIGHEST_LEVEL)
        self.propose(command, lambda index, reply: self.register(process_id))
        self.world.after(2.0, self.register, process_id)

    def coordinate(self) -> None:
        self.coordinator = GroupCoordinator(self.id, self.image, self.moment())

    def metadata(self, delta: GroupsDelta, topics: list[str] | None) -> None:
        self.coordinator.metadata(self.image, delta, topics, self.moment())

    def nonce(self) -> bytes:
        """Return a value that changes at each restart, so that an earlier registration is not mistaken for this one."""
        return b"%2d%5d%5d" % (self.id, self.process_id, self.incarnation)

    def stop(self) -> None:
        self.state = DOWN
        self.process_id += 1
        self._reset_process_state()

    def power_cut(self) -> None:
        for log in self.logs.values():
            log.power_cut(self.world.rng.randint(0, len(log.batches)))

    # -- time -------------------------------------------------------------------------------------------------

    def moment(self) -> Moment:
        now = self.world.now
        return Moment(now, self.world.wall_ms(), self.lease.held(now))

    def tick(self, process_id: int) -> None:
        if process_id != self.process_id:
            return
        self.world.after(0.1, self.tick, process_id)
        if self.coordinator is not None:
            self.coordinator.tick(self.moment())
            self.flush()
        for batch in self.commit_queue.take(self.world.now):
            self.send_commits(batch.number, batch.command)

    def send_heartbeat(self, process_id: int) -> None:
        """Send a broker heartbeat and schedule the next one (B5)."""
        if process_id != self.process_id:
            return
        heartbeat = self.lease.next_heartbeat(self.world.now, self.applied)
        if heartbeat is not None and not self.is_isolated():
            self.world.liveness.send_heartbeat(self, heartbeat)
        self.world.after(BROKER_HEARTBEAT_SECONDS, self.send_heartbeat, process_id)

    def housekeep(self, process_id: int) -> None:
        """Flush the logs, and expire offsets in the partitions that this broker coordinates."""
        if process_id != self.process_id:
            return
        self.world.after(self.world.rng.uniform(2, 20), self.housekeep, process_id)
        for log in self.logs.values():
            log.flushed = len(log.batches)
        groups = self.image.groups
        if groups is None or self.state != UP:
            return
        for partition in groups.partitions:
            if partition.coordinator == self.id:
                for command in expired(
                    partition, self.world.wall_ms(), retention_ms=RETENTION_MS, tombstone_ms=TOMBSTONE_MS
                ):
                    if command.entries or command.groups or command.tombstones_below:
                        self.propose(command)

    def is_isolated(self) -> bool:
        """Whether the broker is cut off from Raft. Its clients still reach it."""
        return self.isolated_until > self.world.now

    # -- consensus --------------------------------------------------------------------------------------------

    def propose(self, command: Command, on_applied: Callable[[int, Reply], None] | None = None) -> None:
        """Propose a command. `on_applied` gets the reply once this broker applies it, unless the reply is lost."""
        self.world.propose(self, command, on_applied)

    def confirm(self, process_id: int, index: int, on_applied: Callable[[int, Reply], None]) -> None:
        """The proposal was committed at `index`."""
        if process_id != self.process_id:
            return
        if index <= self.applied:
            on_applied(index, self.world.consensus.committed[index - 1][1].reply)
        else:
            self.waiting.setdefault(index, []).append(on_applied)

    def apply_next(self, process_id: int) -> None:
        """Apply the next command, or catch up by installing a snapshot."""
        world = self.world
        if process_id != self.process_id or self.is_isolated() or self.applied >= len(world.consensus.committed):
            return
        behind = len(world.consensus.committed) - self.applied
        if behind > 20 and world.rng.random() < world.snapshot_rate:
            self.install()
            return
        _, outcome = world.consensus.committed[self.applied]
        self.applied += 1
        self.image = outcome.after
        delta = groups_delta(outcome.before, outcome.after, outcome.records)
        self.append(delta)
        if self.coordinator is not None and outcome.records:
            moved = delta_between(outcome.before, outcome.after, outcome.records)
            topics = [p.topic.name for p in (*moved.created, *moved.deleted)]
            self.metadata(delta, topics)
        for on_applied in self.waiting.pop(self.applied, ()):
            on_applied(self.applied, outcome.reply)
        self.read()
        self.flush()
        world.count("apply")

    def append(self, delta: GroupsDelta) -> None:
        groups = self.image.groups
        if groups is None:
            return
        for record in delta.appended:
            self.logs.setdefault(record.partition, OffsetsLog()).append(record, groups.partitions[record.partition])

    def install(self) -> None:
        """Install a snapshot, which rebuilds every log (O5)."""
        before, self.applied = self.image, len(self.world.consensus.committed)
        self.snapshot_index = self.applied
        self.image = self.world.consensus.image
        delta = groups_delta(before, self.image, None)
        if self.image.groups is not None:
            for partition in self.image.groups.partitions:
                self.logs.setdefault(partition.number, OffsetsLog()).rebuild(partition)
        if self.coordinator is not None:
            self.metadata(delta, None)
        for index in [index for index in self.waiting if index <= self.applied]:
            for on_applied in self.waiting.pop(index):
                on_applied(index, self.world.consensus.committed[index - 1][1].reply)
        self.read()
        self.flush()
        self.world.count("install")

    # -- requests ---------------------------------------------------------------------------------------------

    def heartbeat(self, request: GroupHeartbeatRequest, respond: Callable[[Any], None]) -> None:
        if self.coordinator is None:
            return
        self.token += 1
        self.responders[self.token] = respond
        self.coordinator.heartbeat(self.token, request, self.moment())
        self.flush()

    def flush(self) -> None:
        """Send the coordinator's responses and proposals."""
        if self.coordinator is None:
            return
        for out in self.coordinator.take():
            if isinstance(out, MemberResponse):
                self.responders.pop(out.token)(out.response)
            else:
                self._propose(out)

    def _propose(self, out: Propose) -> None:
        def on_applied(index: int, reply: Reply) -> None:
            if not reply.ok and self.coordinator is not None:
                error = reply.error()
                assert error is not None
                self.coordinator.refused(out.key, error, self.moment())

        self.propose(out.command, on_applied)

    def commit(self, commit: Commit, respond: Callable[[Any], None]) -> None:
        """Queue an offset commit for the next command."""
        if self.state != UP:
            return
        self.token += 1
        self.responders[self.token] = respond
        try:
            self.commit_queue.add(self.token, commit, self.world.now)
        except FlyqError as error:
            self._complete_commits([CommitResult(self.token, (), error)])
        process_id = self.process_id
        due = self.commit_queue.next_due
        if due is not None:
            self.world.at(due, self.linger, process_id)

    def linger(self, process_id: int) -> None:
        if process_id == self.process_id:
            for batch in self.commit_queue.take(self.world.now):
                self.send_commits(batch.number, batch.command)

    def send_commits(self, number: int, command: Command) -> None:
        process_id, pending = self.process_id, [True]

        def on_applied(index: int, reply: Reply) -> None:
            if pending[0]:
                pending[0] = False
                error = reply.error()
                if error is None:
                    self._complete_commits(self.commit_queue.done(number, reply.payload["results"], self.world.now))
                else:
                    self._complete_commits(self.commit_queue.failed(number, error))

        self.propose(command, on_applied)
        self.world.after(PROPOSAL_TIMEOUT, self.on_commit_timeout, process_id, number, pending)

    def on_commit_timeout(self, process_id: int, number: int, pending: list[bool]) -> None:
        if process_id == self.process_id and pending[0]:
            pending[0] = False
            self._complete_commits(self.commit_queue.failed(number, OutcomeUnknown()))

    def _complete_commits(self, results: list[CommitResult]) -> None:
        for done in results:
            self.responders.pop(done.token)(done)

    def fetch(self, read: Callable[[MetadataImage], None]) -> None:
        """Serve an OffsetFetch after a read barrier (O2)."""
        if self.state != UP or self.is_isolated():
            return
        self.readers.append((len(self.world.consensus.committed), lambda: read(self.image)))
        self.read()

    def read(self) -> None:
        ready = [call for index, call in self.readers if index <= self.applied]
        self.readers = [reader for reader in self.readers if reader[0] > self.applied]
        for call in ready:
            call()


_ENDPOINTS = {"client": BrokerEndpoint("h", 1)}


def partition_exists(image: MetadataImage, key: tuple[int, int]) -> bool:
    return image.partition(PartitionId(*key)) is not None
