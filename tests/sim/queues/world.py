"""A cluster with one share group. Consensus is an ideal command log, which brokers apply late."""

from __future__ import annotations

from random import Random
from typing import Any, NamedTuple

from msgspec.structs import replace

from flyq.groups.share.partition import MAX_PARKED_RECORDS
from flyq.metadata.commands.commands import Command, CreateTopic, RegisterBroker, encode_command
from flyq.metadata.commands.group_commands import CreateOffsetsTopic, JoinGroup, RemoveMember, SetGroup
from flyq.metadata.commands.reply import Reply
from flyq.metadata.controller.partitions import elect_unclean
from flyq.metadata.image.group_image import OffsetEntry
from flyq.metadata.image.image import PartitionState
from flyq.metadata.image.records import PartitionsChanged
from flyq.metadata.image.replay import replay_all
from flyq.metadata.image.share_configs import DELIVERY_LIMIT, LOCK_MS, MAX_LOCKS
from flyq.model.feature_levels import HIGHEST_LEVEL
from tests.sim.queues.broker import Broker
from tests.sim.queues.clients import Client, KafkaConsumer, Worker
from tests.sim.queues.events import Scheduler
from tests.sim.queues.logs import Log, Record
from tests.sim.queues.oracle import Oracle
from tests.support.replica.metadata import empty_machine


class Draw(NamedTuple):
    """A seed's settings. A `planned` run has only native workers, clean restarts, slow links and fatal jobs."""

    planned: bool
    brokers: int
    partitions: int
    clients: list[type[Client]]
    lock_seconds: int
    attempts: int
    max_locks: int
    max_unfinished: int
    delay_ms: int
    fatal_seconds: float
    restart_seconds: float
    page_records: int = 0
    """The fewest records of a page, or 0 for the product's minimum, which a run is too short to reach."""
    max_parked: int = MAX_PARKED_RECORDS


def draw_settings(rng: Random, planned: bool) -> Draw:
    kinds = [Worker] if planned else rng.choice(([Worker], [Worker], [KafkaConsumer], [Worker, KafkaConsumer]))
    return Draw(
        planned,
        brokers=rng.choice((1, 2, 2, 3, 3, 3)),
        partitions=rng.choice((2, 3) if planned else (1, 1, 2, 3)),
        clients=[kinds[number % len(kinds)] for number in range(rng.choice((1, 1, 2, 3) if planned else (1, 2, 3, 4)))],
        lock_seconds=rng.choice((1, 1, 1, 2, 2, 8)),
        attempts=rng.choice((2, 3, 3, 5)),
        max_locks=rng.choice((4, 10, 2000)),
        max_unfinished=rng.choice((6, 16, 4000)),
        delay_ms=rng.choice((0, 0, 0, 700)),
        fatal_seconds=rng.choice((0.0001, 0.0001, 0.02, 0.1)),
        restart_seconds=rng.choice((0.1, 0.3, 1.5, 2.5)),
    )


class World(Scheduler):
    """`images[n]` is the metadata after Raft index `n`, and `logs` is keyed by (partition, leader epoch)."""

    group = b"workers"

    def __init__(self, seed: int, planned: bool, parks: bool) -> None:
        super().__init__(seed)
        self.draw = draw = draw_settings(self.rng, planned)
        if parks:
            pages = {"page_records": self.rng.choice((1, 2, 3)), "max_parked": self.rng.choice((3, 1000, 1000))}
            self.draw = draw = draw._replace(**pages)
        self.partitions = range(draw.partitions)
        self.max_unfinished = draw.max_unfinished
        self.letters_fail_until = self.proposal_loss = 0.0
        self.machine = empty_machine("0" * 32)
        self.images = [self.machine.image]
        self.brokers: dict[int, Broker] = {}
        self.clients: list[Client] = []
        self.oracle = Oracle(self)
        numbers = range(1, draw.brokers + 1)
        for number in numbers:
            self.commit(RegisterBroker(number, 1, bytes([number] * 16), {}, level=HIGHEST_LEVEL)).unwrap()
        for command in (CreateOffsetsTopic(1), CreateTopic("jobs", draw.partitions, draw.brokers)):
            self.commit(command).unwrap()
        self.topic = self.index
        self.coordinator_epoch = self.machine.image.groups.partition_of(self.group).leader_epoch
        self.logs = {(partition, self.state(partition).leader_epoch): Log() for partition in self.partitions}
        self.configure()
        self.brokers = {number: Broker(self, number) for number in numbers}
        for kind in draw.clients:
            kind(self)

    @property
    def index(self) -> int:
        return len(self.images) - 1

    def state(self, partition: int, index: int = -1) -> PartitionState:
        return self.images[index].topics_by_id[self.topic].partitions[partition]

    def log(self, partition: int, index: int = -1) -> Log:
        return self.logs[partition, self.state(partition, index).leader_epoch]

    def entry(self, partition: int, index: int = -1) -> OffsetEntry | None:
        group = self.images[index].groups.group(self.group)
        return None if group is None else group.offsets.get((self.topic, partition))

    def recent_offset(self, partition: int) -> int:
        """Draw an offset just below the log end or, because the group may be far behind, its last delivery."""
        end, entry = len(self.log(partition).records), self.entry(partition)
        if entry is not None and entry.share is not None and self.rng.random() < 0.7:
            end = min(end, entry.share.next)
        return max(0, end - self.rng.randrange(10))

    def members(self, index: int = -1) -> Any:
        group = self.images[index].groups.group(self.group)
        return () if group is None else group.members

    def commit(self, command: Command) -> Reply:
        reply = self.machine.apply(self.index + 1, encode_command(command)).reply
        self.step("command", self.index + 1, command, reply)
        self._publish()
        return reply

    def _publish(self) -> None:
        self.images.append(self.machine.image)
        for broker in self.brokers.values():
            broker.replicate(self.index)

    def configure(self) -> None:
        draw = self.draw
        numbers = {LOCK_MS: draw.lock_seconds * 1000, DELIVERY_LIMIT: draw.attempts, MAX_LOCKS: draw.max_locks}
        configs = {key: str(number) for key, number in numbers.items()}
        self.commit(SetGroup(self.coordinator_epoch, self.group, configs, time_ms=self.wall_ms)).unwrap()

    def join(self, member: bytes, *, share: bool = True) -> Reply:
        return self.commit(JoinGroup(self.coordinator_epoch, self.group, member, ["jobs"], 1000, 45_000, share=share))

    def leave(self, member: bytes) -> None:
        if member in self.members():
            self.commit(RemoveMember(self.coordinator_epoch, self.group, member, self.wall_ms)).unwrap()

    def append(self, partition: int, kind: str) -> None:
        records = self.log(partition).records
        records.append(Record(partition, len(records), self.state(partition).leader_epoch, kind, self.wall_ms))
        self.step("record", records[-1])

    def elect(self, partition: int, leader: int, lost_from: int | None = None) -> None:
        """Start a leader epoch. The new leader's retention, compaction and high watermark may be behind."""
        rng, state, old = self.rng, self.state(partition), self.log(partition)
        if lost_from is None:
            state = replace(state, leader=leader, leader_epoch=state.leader_epoch + 1)
        else:
            state = elect_unclean(state, leader)
        records, old.replaced_at = old.records[:lost_from], self.now
        start = max(0, min(old.start, len(records)) - rng.choice((0, 0, 5)))
        watermark = max(start, min(len(records), self.recent_offset(partition)))
        compacted = set(rng.choice((old.compacted, ())))
        caught_up_at = self.now + (1.6 if self.chance(0.3) else 0.005)
        self.logs[partition, state.leader_epoch] = Log(records, start, compacted, watermark, caught_up_at)
        self.machine.image = replay_all(self.machine.image, self.index + 1, (PartitionsChanged(self.topic, (state,)),))
        self._publish()
        self.step("election", self.index, partition, f"broker {leader}, epoch {state.leader_epoch}", lost_from)

    def can_write_letter(self) -> bool:
        return self.now >= self.letters_fail_until and not self.chance(0.1)
