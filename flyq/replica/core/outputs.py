"""Outputs of the replication state machines, which the driver executes.

`steps.perform` runs a partition's steps in order. All except `Sync` and `ReadAhead` are exclusive: only one is in
flight, and appends wait until it completes.
"""

from __future__ import annotations

from typing import Any

import msgspec

from flyq.metadata.commands.commands import IsrProposal, LedPartition
from flyq.model.errors import FlyqError
from flyq.model.ids import PartitionId
from flyq.model.topic_config import TopicConfig
from flyq.replica.core.messages import NONE, OK, PartitionAck, PartitionPush
from flyq.storage.compaction.cleaner import Prepared
from flyq.storage.producers.snapshot import Rows


class Now(msgspec.Struct, frozen=True, gc=False):
    """Time as an input. `seconds` counts suspend and never goes back (CLOCK_BOOTTIME); `wall_ms` is since 1970 and may
    jump."""

    seconds: float
    wall_ms: int


class Step(msgspec.Struct, frozen=True, gc=False):
    """Something that may wait for the disk."""


class Sync(Step, frozen=True):
    """Flush what is appended; result: the end offset that is durable. `generation` comes back: a completion from before
    a truncation says nothing of what stands there now."""

    generation: int


class ReadAhead(Step, frozen=True):
    """Read batches for a push that the page cache does not hold, or that begins at the log's start; result:
    `(ReadResult, rows)`. `rows`: what was known of producers before the first of these batches, when it begins at or
    below the log's start (F6); else None."""

    peer: int
    round: int
    offset: int
    max_bytes: int


class MarkUnflushed(Step, frozen=True):
    """B3: before the first append under `interval` or `os`."""


class FlushAll(Step, frozen=True):
    """L1 at a recovery epoch: the whole log is durable; result: its end."""


class Prepare(Step, frozen=True):
    """Open or roll the active segment for `size` bytes."""

    size: int


class Roll(Step, frozen=True):
    """Seal the active segment, which is old, and start a new one."""


class BeginEpoch(Step, frozen=True):
    """S1: the epoch is durable before its first append, at offset `start`."""

    epoch: int
    start: int


class ForgetEpochs(Step, frozen=True):
    """Epochs that were begun here and wrote nothing are void."""


class Truncate(Step, frozen=True):
    """F5: cut from the start of the batch that holds `offset`."""

    offset: int


class Reset(Step, frozen=True):
    """F6: drop everything, begin empty at `offset`, behind a record of `previous_epoch`; take over the horizon and
    what the leader knows of producers there."""

    offset: int
    previous_epoch: int
    learned_in: int
    horizon: int
    generation: int
    producers: Rows = ()


class SetAside(Step, frozen=True):
    """F5, S5: the copy is put aside; result: a new, empty log."""


class MoveStart(Step, frozen=True):
    """L10: the log starts at `offset`, durably; what lies wholly below is deleted; result: segments deleted."""

    offset: int
    learned_in: int


class Swap(Step, frozen=True):
    """S8: a compacted segment takes the place of those it was made from, which readers finish on; result: whether it
    did. It does not if the log is not the one any more that was compacted."""

    prepared: Prepared


class ApplyConfig(Step, frozen=True):
    """Other limits and policies, in the order that B3 asks for; result: the end offset, all of it flushed."""

    config: TopicConfig


class MarkDamaged(Step, frozen=True):
    """S5: say durably that this copy met damage."""


class WriteOutcome(msgspec.Struct, frozen=True, gc=False):
    """The outcome of the produce or DeleteRecords request `request`: offsets [base_offset, next_offset) or an error.
    `offsets` are those of its batches when they do not follow each other (some were in the log already). One for every
    request; for acks=0 it says only that its bytes are free."""

    request: Any
    base_offset: int = NONE
    next_offset: int = NONE
    error: FlyqError | None = None
    offsets: tuple[int, ...] = ()
    has_duplicates: bool = False


def _same_round(one: PartitionAck, other: PartitionAck) -> bool:
    return (
        one.topic_id == other.topic_id
        and one.partition == other.partition
        and one.leader_epoch == other.leader_epoch
        and one.round == other.round
    )


class Outbox:
    """Gathers what all partitions of a broker put out during one input. `partition` ids go with each entry."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Start with new, empty collections; the old ones belong to whoever took them."""
        self.pushes: dict[int, list[PartitionPush]] = {}
        self.acks: dict[int, list[PartitionAck]] = {}
        self.pumps: dict[PartitionId, None] = {}
        """Partitions led here whose followers may have to be sent something: once, when all inputs of this moment are
        in, so that appends, acks and news of a partition share a push."""
        self.steps: list[tuple[PartitionId, Step]] = []
        self.answers: list[WriteOutcome] = []
        self.isr_proposals: list[IsrProposal] = []
        self.resigns: list[LedPartition] = []
        self.drops: list[LedPartition] = []
        self.advanced: list[PartitionId] = []
        """Partitions whose high watermark rose: readers may be waiting."""
        self.fatal: FlyqError | None = None
        """The process must end, with this reason (I8, S3)."""

    def __bool__(self) -> bool:
        """Is there anything in it?"""
        return bool(
            self.pushes
            or self.pumps
            or self.acks
            or self.steps
            or self.answers
            or self.isr_proposals
            or self.resigns
            or self.drops
            or self.advanced
            or self.fatal
        )

    def push(self, peer: int, push: PartitionPush) -> None:
        """To a follower."""
        self.pushes.setdefault(peer, []).append(push)

    def ack(self, peer: int, ack: PartitionAck) -> None:
        """To a leader. What it says replaces what the one before said of the same partition in the same round: it only
        rises (F6)."""
        acks = self.acks.setdefault(peer, [])
        if acks and acks[-1].code == ack.code == OK and _same_round(acks[-1], ack):
            acks[-1] = ack
        else:
            acks.append(ack)

    def fail(self, error: FlyqError) -> None:
        """The first reason counts."""
        self.fatal = self.fatal or error
