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
UNKNOWN_AFTER = 3.0
RETENTION_MS = 12_000
TOMBSTONE_MS = 40_000


class Broker:
    """What survives a kill: `logs`, `incarnation`, and the index of the last snapshot."""

    def __init__(self, world: World, broker_id: int) -> None:
        self.world = world
        self.id = broker_id
        self.state = DOWN
        self.life = 0
        self.incarnation = 0
        self.paused_until = 0.0
        self.cut_until = 0.0
        self.applied = 0
        self.snapshot_at = 0
        self.image: MetadataImage = world.consensus.empty
        self.logs: dict[int, OffsetsLog] = {}
        self._pick_up()

    def _pick_up(self) -> None:
        self.coordinator: GroupCoordinator | None = None
        self.committing = CommitQueue()
        self.lease = Lease(self.incarnation)
        self.answers: dict[int, Callable[[Any], None]] = {}
        self.token = 0
        self.waiting: dict[int, list[Callable[[int, Reply], None]]] = {}
        self.readers: list[tuple[int, Callable[[], None]]] = []

    # -- life -------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """From the last snapshot; what is committed is applied again."""
        self.life += 1
        self.state = STARTING
        self._pick_up()
        rng, world = self.world.rng, self.world
        self.snapshot_at = rng.randint(self.snapshot_at, self.applied)
        self.applied = self.snapshot_at
        self.image = world.consensus.image_at(self.applied)
        self._check_logs_after_snapshot()
        self.register(self.life)
        self.tick(self.life)
        self.housekeep(self.life)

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

    def register(self, life: int) -> None:
        """B1: again with a higher incarnation until it is seen."""
        if life != self.life or self.state != STARTING:
            return
        mine = self.image.brokers.get(self.id)
        if mine is not None and mine.incarnation == self.incarnation and mine.nonce == self.nonce():
            self.state = UP
            self.lease = Lease(self.incarnation)
            self.coordinate()
            self.beat(life)
            return
        self.incarnation = max(self.incarnation, mine.incarnation if mine else 0) + 1
        tried = [(self.incarnation, self.nonce())]
        command = RegisterBroker(self.id, self.incarnation, self.nonce(), _ENDPOINTS, None, tried, level=HIGHEST_LEVEL)
        self.propose(command, lambda index, reply: self.register(life))
        self.world.after(2.0, self.register, life)

    def coordinate(self) -> None:
        self.coordinator = GroupCoordinator(self.id, self.image, self.moment())

    def metadata(self, delta: GroupsDelta, topics: list[str] | None) -> None:
        self.coordinator.metadata(self.image, delta, topics, self.moment())

    def nonce(self) -> bytes:
        """Differs after a restart, so that a broker does not take its earlier registration for its own."""
        return b"%2d%5d%5d" % (self.id, self.life, self.incarnation)

    def stop(self) -> None:
        self.state = DOWN
        self.life += 1
        self._pick_up()

    def power_cut(self) -> None:
        for log in self.logs.values():
            log.power_cut(self.world.rng.randint(0, len(log.batches)))

    # -- time -------------------------------------------------------------------------------------------------

    def moment(self) -> Moment:
        now = self.world.now
        return Moment(now, self.world.wall_ms(), self.lease.held(now))

    def tick(self, life: int) -> None:
        if life != self.life:
            return
        self.world.after(0.1, self.tick, life)
        if self.coordinator is not None:
            self.coordinator.tick(self.moment())
            self.flush()
        for batch in self.committing.take(self.world.now):
            self.send_commits(batch.number, batch.command)

    def beat(self, life: int) -> None:
        """B5."""
        if life != self.life:
            return
        beat = self.lease.next_heartbeat(self.world.now, self.applied)
        if beat is not None and not self.cut():
            self.world.judge.send_beat(self, beat)
        self.world.after(BROKER_HEARTBEAT_SECONDS, self.beat, life)

    def housekeep(self, life: int) -> None:
        """Expiry of what this broker coordinates, and flushes of its logs."""
        if life != self.life:
            return
        self.world.after(self.world.rng.uniform(2, 20), self.housekeep, life)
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

    def cut(self) -> bool:
        """From Raft, not from its clients."""
        return self.cut_until > self.world.now

    # -- consensus --------------------------------------------------------------------------------------------

    def propose(self, command: Command, told: Callable[[int, Reply], None] | None = None) -> None:
        """`told` hears of the result when it is applied here, or never."""
        self.world.propose(self, command, told)

    def confirm(self, life: int, index: int, told: Callable[[int, Reply], None]) -> None:
        """The proposal was committed at `index`."""
        if life != self.life:
            return
        if index <= self.applied:
            told(index, self.world.consensus.committed[index - 1][1].reply)
        else:
            self.waiting.setdefault(index, []).append(told)

    def apply_next(self, life: int) -> None:
        """One more command, or everything at once by a snapshot."""
        world = self.world
        if life != self.life or self.cut() or self.applied >= len(world.consensus.committed):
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
        for told in self.waiting.pop(self.applied, ()):
            told(self.applied, outcome.reply)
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
        """O5: every log is rebuilt."""
        before, self.applied = self.image, len(self.world.consensus.committed)
        self.snapshot_at = self.applied
        self.image = self.world.consensus.image
        delta = groups_delta(before, self.image, None)
        if self.image.groups is not None:
            for partition in self.image.groups.partitions:
                self.logs.setdefault(partition.number, OffsetsLog()).rebuild(partition)
        if self.coordinator is not None:
            self.metadata(delta, None)
        for index in [index for index in self.waiting if index <= self.applied]:
            for told in self.waiting.pop(index):
                told(index, self.world.consensus.committed[index - 1][1].reply)
        self.read()
        self.flush()
        self.world.count("install")

    # -- requests ---------------------------------------------------------------------------------------------

    def heartbeat(self, request: GroupHeartbeatRequest, answer: Callable[[Any], None]) -> None:
        if self.coordinator is None:
            return
        self.token += 1
        self.answers[self.token] = answer
        self.coordinator.heartbeat(self.token, request, self.moment())
        self.flush()

    def flush(self) -> None:
        """Outputs of the coordinator on their way."""
        if self.coordinator is None:
            return
        for out in self.coordinator.take():
            if isinstance(out, MemberResponse):
                self.answers.pop(out.token)(out.response)
            else:
                self._propose(out)

    def _propose(self, out: Propose) -> None:
        def told(index: int, reply: Reply) -> None:
            if not reply.ok and self.coordinator is not None:
                error = reply.error()
                assert error is not None
                self.coordinator.refused(out.key, error, self.moment())

        self.propose(out.command, told)

    def commit(self, commit: Commit, answer: Callable[[Any], None]) -> None:
        """Takes it into a command."""
        if self.state != UP:
            return
        self.token += 1
        self.answers[self.token] = answer
        try:
            self.committing.add(self.token, commit, self.world.now)
        except FlyqError as error:
            self._done([CommitResult(self.token, (), error)])
        life = self.life
        due = self.committing.next_due
        if due is not None:
            self.world.at(due, self.linger, life)

    def linger(self, life: int) -> None:
        if life == self.life:
            for batch in self.committing.take(self.world.now):
                self.send_commits(batch.number, batch.command)

    def send_commits(self, number: int, command: Command) -> None:
        life, open_ = self.life, [True]

        def told(index: int, reply: Reply) -> None:
            if open_[0]:
                open_[0] = False
                error = reply.error()
                self._done(self.committing.done(number, reply.payload["results"]) if error is None
                           else self.committing.failed(number, error))  # fmt: skip

        self.propose(command, told)
        self.world.after(UNKNOWN_AFTER, self.unknown, life, number, open_)

    def unknown(self, life: int, number: int, open_: list[bool]) -> None:
        if life == self.life and open_[0]:
            open_[0] = False
            self._done(self.committing.failed(number, OutcomeUnknown()))

    def _done(self, all_done: list[CommitResult]) -> None:
        for done in all_done:
            self.answers.pop(done.token)(done)

    def fetch(self, read: Callable[[MetadataImage], None]) -> None:
        """OffsetFetch: behind a barrier (O2)."""
        if self.state != UP or self.cut():
            return
        self.readers.append((len(self.world.consensus.committed), lambda: read(self.image)))
        self.read()

    def read(self) -> None:
        ready = [call for index, call in self.readers if index <= self.applied]
        self.readers = [reader for reader in self.readers if reader[0] > self.applied]
        for call in ready:
            call()


_ENDPOINTS = {"client": BrokerEndpoint("h", 1)}


def partition_there(image: MetadataImage, key: tuple[int, int]) -> bool:
    return image.partition(PartitionId(*key)) is not None
