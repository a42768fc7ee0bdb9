"""Outputs of the replication state machines, which do no I/O themselves. The replication driver executes them.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from flyq.metadata.commands.commands import IsrProposal, PartitionAtEpoch
from flyq.metadata.commands.transaction_commands import ReportMarker
from flyq.model.errors import FlyqError
from flyq.model.ids import PartitionId
from flyq.replica.core.messages import NONE, OK, PartitionAck, PartitionPush
from flyq.replica.core.steps import Step


class Now:
    """The current time, passed to the state machines as an input.

    `seconds` is monotonic and includes suspend (CLOCK_BOOTTIME). `wall_ms` is Unix time and may jump.
    """

    __slots__ = ("seconds", "wall_ms")

    def __init__(self, seconds: float, wall_ms: int) -> None:
        self.seconds = seconds
        self.wall_ms = wall_ms


class SweptTransaction(NamedTuple):
    """A transaction that a new leader ends without a decision in the metadata (T11)."""

    partition: PartitionId
    producer_id: int
    first_offset: int
    reason: str
    commit: bool = False


class WriteOutcome:
    """The outcome of a produce or DeleteRecords request: offsets [base_offset, next_offset), or an error.

    `offsets` has the base offset of each batch if duplicates make the batches non-contiguous. Every request gets one
    outcome. For acks=0, the outcome only signals that the request's buffer is free.
    """

    __slots__ = ("base_offset", "error", "has_duplicates", "next_offset", "offsets", "request")

    def __init__(
        self,
        request: Any,
        base_offset: int = NONE,
        next_offset: int = NONE,
        error: FlyqError | None = None,
        offsets: tuple[int, ...] = (),
        has_duplicates: bool = False,
    ) -> None:
        self.request = request
        self.base_offset = base_offset
        self.next_offset = next_offset
        self.error = error
        self.offsets = offsets
        self.has_duplicates = has_duplicates


def _same_rewinds(ack: PartitionAck, other: PartitionAck) -> bool:
    return (
        ack.topic_id == other.topic_id
        and ack.partition == other.partition
        and ack.leader_epoch == other.leader_epoch
        and ack.rewinds == other.rewinds
    )


class Outbox:
    """Collects the outputs of all of a broker's partitions until the driver takes them."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Start with empty lists and dicts. The old ones are not cleared, because they were handed to the driver."""
        self.pushes: dict[int, list[PartitionPush]] = {}
        self.acks: dict[int, list[PartitionAck]] = {}
        self.partitions_to_push: dict[PartitionId, None] = {}
        """Partitions that this broker leads and that may have something to push. Pushes are built when the outputs are
        taken, so that several appends and offset updates are sent in one push."""
        self.steps: list[tuple[PartitionId, Step]] = []
        self.outcomes: list[WriteOutcome] = []
        self.isr_proposals: list[IsrProposal] = []
        self.resigns: list[PartitionAtEpoch] = []
        """Partitions that this broker leads and for which it asks the controller to elect another leader."""
        self.replicas_to_drop: list[PartitionAtEpoch] = []
        """Damaged or conflicting replicas that the controller must remove from the ISR and ELR (S5, F5)."""
        self.marker_reports: list[ReportMarker] = []
        self.swept: list[SweptTransaction] = []
        self.advanced: list[PartitionId] = []
        """Partitions whose high watermark or last stable offset advanced. Fetches may be waiting for them."""
        self.fatal: FlyqError | None = None
        """The error with which the broker must stop (I8, S3)."""

    def __bool__(self) -> bool:
        return bool(
            self.pushes
            or self.partitions_to_push
            or self.acks
            or self.steps
            or self.outcomes
            or self.isr_proposals
            or self.resigns
            or self.replicas_to_drop
            or self.marker_reports
            or self.swept
            or self.advanced
            or self.fatal
        )

    def push(self, peer: int, push: PartitionPush) -> None:
        """Queue a push, the message in which a leader sends batches and offsets to a follower."""
        self.pushes.setdefault(peer, []).append(push)

    def ack(self, peer: int, ack: PartitionAck) -> None:
        """Queue an ack to a leader.

        Acks are cumulative (F6), so an `OK` ack replaces the last queued `OK` ack for the same partition and `rewinds`.
        """
        acks = self.acks.setdefault(peer, [])
        if acks and acks[-1].code == ack.code == OK and _same_rewinds(acks[-1], ack):
            acks[-1] = ack
        else:
            acks.append(ack)

    def echo(self, peer: int) -> None:
        """Send the peer a frame even if it has no acks, to confirm the frames that have arrived (L17)."""
        self.acks.setdefault(peer, [])

    def fail(self, error: FlyqError) -> None:
        """Record a fatal error. Only the first is kept."""
        self.fatal = self.fatal or error
