"""What the workers attempted, and the checks of the decisions (T1, T2, T6).

An attempt is one transaction as its worker sees it. It counts as committed only if its own commit request succeeded.
The oracle never asks the metadata or a marker which records are committed.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from flyq.metadata.image.image import MetadataImage
from flyq.metadata.machine import Outcome
from flyq.model.ids import PartitionId
from flyq.model.limits import MAX_MARKERS_PER_PARTITION
from flyq.records.message import StoredRecord

if TYPE_CHECKING:
    from tests.sim.replication.world import World

ATTEMPT_HEADER = "attempt"


class Violation(AssertionError):
    """A guarantee of transactions is broken."""


def require(condition: object, message: str) -> None:
    if not condition:
        raise Violation(message)


@dataclass(eq=False)
class Input:
    """A partition that one group processes. `position` is the end of the last attempt that committed."""

    group: bytes
    partition: PartitionId
    position: int = 0

    def stored_offset(self, image: MetadataImage) -> int:
        """Return the group's committed offset, or 0."""
        group = image.groups.group(self.group) if image.groups is not None else None
        entry = group.offsets.get(self.partition) if group is not None else None
        return 0 if entry is None else entry.offset


@dataclass(eq=False)
class Attempt:
    """A transaction that processes the offsets from `start` to `end` of its input, which may be none."""

    number: int
    input: Input
    start: int
    end: int
    transactional_id: bytes
    producer: tuple[int, int]
    started_at: int
    """The Raft index at which its worker took over the transactional id."""
    partitions: list[PartitionId] = field(default_factory=list)
    writes: list[Write] = field(default_factory=list)
    committed_at: int = 0
    """The Raft index by which the commit succeeded, or 0."""
    aborted: bool = False
    skipped: str = ""
    """Where a reader passed one of its records without getting it. The attempt must then never commit."""

    def __repr__(self) -> str:
        return f"attempt {self.number} ({self.input.group.decode()} {self.start}-{self.end})"


@dataclass(eq=False)
class Write:
    """One batch of an attempt. `producer` is (id, epoch, first sequence). `offset` is -1 until it is acknowledged."""

    attempt: Attempt
    partition: PartitionId
    producer: tuple[int, int, int]
    name: bytes
    count: int
    offset: int = -1

    def __repr__(self) -> str:
        return f"write {self.name.decode()} {self.producer} to {self.partition}"


class Attempts:
    """All attempts of a run. Every check raises `Violation`."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.all: list[Attempt] = []
        self.inputs: list[Input] = []
        self.recovered_at: dict[PartitionId, int] = {}
        """The Raft index of each partition's latest recovery (M1, M5)."""
        self.taken_over_at: dict[bytes, int] = {}
        """The Raft index at which a worker last took over each transactional id."""
        self.knows_outcomes = False
        """Whether the metadata has recorded the positions of all markers."""

    def begin(self, source: Input, start: int, end: int, name: bytes, producer: tuple[int, int], since: int) -> Attempt:
        self.all.append(Attempt(len(self.all), source, start, end, name, producer, since))
        return self.all[-1]

    def taken_over(self, name: bytes, index: int) -> None:
        """Check that a new worker can read what its predecessors committed before Raft `index` (T2)."""
        world = self._world
        self.taken_over_at[name] = max(index, self.taken_over_at.get(name, 0))
        for attempt in self.all:
            for write in (
                attempt.writes if attempt.transactional_id == name and 0 < attempt.committed_at < index else ()
            ):
                state = world.consensus.image.partition(write.partition)
                if state is None or state.leader is None or self.may_be_lost(attempt, write.partition):
                    continue
                node = world.nodes[state.leader]
                log = node.log(write.partition) if node.image.partition(write.partition) == state else None
                found = None if log is None else log.open_transactions.get(write.producer[0])
                is_open = found is not None and log.log_start_offset <= found.first_offset <= write.offset
                require(not is_open, f"early takeover: {write} of {attempt} is committed, but not readable")

    def of(self, record: StoredRecord) -> Attempt | None:
        """Return the attempt that wrote the record, or None if it was written outside a transaction."""
        name, value = record.headers[0]
        return self.all[int(value or b"")] if name == ATTEMPT_HEADER else None

    def ended(self, attempt: Attempt, commit: bool) -> None:
        """Record that a request to end the attempt succeeded, whether or not its worker learns of it."""
        world, source = self._world, attempt.input
        if not commit:
            require(not attempt.committed_at, f"two outcomes: {attempt} was committed, and its abort succeeded")
            attempt.aborted = True
            return
        if attempt.committed_at:
            return
        require(not attempt.aborted, f"two outcomes: {attempt} was aborted, and its commit succeeded")
        require(not attempt.skipped, f"lost commit: {attempt} commits, but a reader has skipped {attempt.skipped}")
        is_replaced = attempt.started_at < self.taken_over_at[attempt.transactional_id]
        require(not is_replaced, f"zombie: {attempt} commits after its worker was replaced")
        attempt.committed_at = len(world.consensus.committed)
        world.counts["transaction committed"] += 1
        if attempt.end > attempt.start and world.consensus.image.partition(source.partition) is not None:
            require(attempt.start == source.position, f"not exactly once: {attempt} commits after {source.position}")
            source.position = attempt.end

    def check_offsets(self) -> None:
        """Check that the committed offsets have moved with the decisions, and only with them (T6)."""
        image = self._world.consensus.image
        for source in self.inputs:
            stored = source.stored_offset(image)
            expected = source.position if image.partition(source.partition) is not None else 0
            require(stored == expected, f"torn offsets: {source} has the committed offset {stored}")

    def note_recoveries(self, outcome: Outcome) -> None:
        if outcome.before.topics_by_id is outcome.after.topics_by_id:
            return
        for topic in outcome.after.topics_by_id.values():
            for state in topic.partitions:
                before = outcome.before.partition(state.id)
                if before is not None and before.recovery_epoch != state.recovery_epoch:
                    self.recovered_at[state.id] = len(self._world.consensus.committed)

    def may_be_hidden(self, attempt: Attempt, partition: PartitionId) -> bool:
        """Return whether a recovery may have aborted the surviving records of a committed attempt (T11).

        It may if they could be those of a later attempt that did not commit, or if many such attempts followed.
        """
        if not self.may_be_lost(attempt, partition):
            return False
        others = [a for a in self.all[attempt.number + 1 :] if partition in a.partitions and not a.committed_at]
        is_ambiguous = any(other.producer == attempt.producer for other in others)
        return not self.knows_outcomes or is_ambiguous or len(others) >= MAX_MARKERS_PER_PARTITION // 2

    def may_be_lost(self, attempt: Attempt, partition: PartitionId) -> bool:
        """Return whether the partition accepted a loss after the attempt had committed (T11)."""
        return attempt.committed_at < self.recovered_at.get(partition, 0)
