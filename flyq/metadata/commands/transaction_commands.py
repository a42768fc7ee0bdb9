"""The metadata command for transactions: a batch of operations, each of which succeeds or fails separately (T1).

Operations are encoded as arrays that start with the operation's name, because a command can hold a thousand.

"Version 2" is Kafka's transaction protocol of KIP-890, which raises the producer epoch after every transaction.

`seen` is the Raft index at which the request's connection was accepted or last got a transaction response. If the
transactional id has had a conflicting operation since then, the request may be a delayed duplicate, and is refused
(T1). None skips that check. In version 2, only `InitProducer` needs it.

`new_producer_id` is an unused producer id that the proposer has allocated for the principal that `owner` identifies.
It is used only if the transactional id needs a new one (T2).
"""

from __future__ import annotations

from typing import Annotated, Any, TypeAlias

import msgspec
from msgspec import Meta

from flyq.metadata.commands.field_types import PartitionName, PartitionNumber, TimeMs, TopicId
from flyq.metadata.commands.group_commands import Commit, GroupId, InstanceId, KafkaOffset, RaftIndex
from flyq.metadata.image.transaction_image import LAST_EPOCH as LAST_EPOCH
from flyq.model.errors import OK_CODE, FlyqError, error_from_code
from flyq.model.limits import (
    MAX_COMMIT_ENTRIES,
    MAX_GROUPS_PER_TRANSACTION,
    MAX_PARTITIONS_PER_TRANSACTION,
    MAX_TRANSACTION_OPERATIONS,
)
from flyq.model.messages.core import TransactionalId
from flyq.model.messages.group import OptionalMemberId
from flyq.model.messages.kafka_group import Int32, Int64

ProducerEpoch: TypeAlias = Annotated[int, Meta(ge=-(2**15), lt=2**15)]
NewProducerId: TypeAlias = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Owner: TypeAlias = Annotated[bytes, Meta(max_length=64)]


class _Operation(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    transactional_id: TransactionalId


class InitProducer(_Operation, frozen=True, tag="init"):
    """T2: create the transactional id, or abort its open transaction and raise its epoch.

    A new producer sends -1 as its producer id and epoch.
    """

    new_producer_id: NewProducerId
    timeout_ms: Int32
    producer_id: Int64 = -1
    producer_epoch: ProducerEpoch = -1
    owner: Owner = b""
    seen: RaftIndex | None = None


class AddToTransaction(_Operation, frozen=True, tag="add"):
    """T3, T5: open a transaction unless one is open, and add all of `partitions` or none. The list may be empty."""

    producer_id: Int64
    producer_epoch: ProducerEpoch
    partitions: Annotated[list[PartitionName], Meta(max_length=MAX_PARTITIONS_PER_TRANSACTION)] = []
    seen: RaftIndex | None = None


class AddOffsets(_Operation, frozen=True, tag="offsets"):
    """T6: add a Kafka client's offsets, each validated independently.

    If no transaction is open, version 2 opens one, and the original protocol fails.
    """

    producer_id: Int64
    producer_epoch: ProducerEpoch
    group: GroupId
    offsets: Annotated[list[KafkaOffset], Meta(max_length=MAX_COMMIT_ENTRIES)]
    member: OptionalMemberId = b""
    generation: Int32 = -1
    instance: InstanceId | None = None
    version_2: bool = False
    seen: RaftIndex | None = None


class EndTransaction(_Operation, frozen=True, tag="end"):
    """T4, T6: commit or abort. Version 2 raises the epoch, and needs `new_producer_id` if the epoch would overflow.

    `offsets` are the consumer offsets that a client of FlyQ's own protocol commits with the transaction. If one is
    refused, the operation fails with that error and changes nothing. An abort ignores them.
    """

    producer_id: Int64
    producer_epoch: ProducerEpoch
    commit: bool
    version_2: bool = True
    offsets: Annotated[list[Commit], Meta(max_length=MAX_GROUPS_PER_TRANSACTION)] = []
    new_producer_id: NewProducerId | None = None
    owner: Owner = b""
    seen: RaftIndex | None = None


class AbortAfterOffsets(EndTransaction, frozen=True, tag="abort-after"):
    """T1: an abort in the original protocol, on a connection that has carried the whole transaction. Needs level 9.

    `announced` is the first Raft index after the producer last announced offsets, or 0. If offsets were added since,
    none are in flight, so the abort need not refuse the next ones.
    """

    announced: RaftIndex = 0


class TimeOutTransaction(_Operation, frozen=True, tag="timeout"):
    """T2: abort the transaction that was opened at Raft index `opened`, if it is still open, and raise the epoch."""

    opened: RaftIndex


class AbortTransaction(_Operation, frozen=True, tag="abort"):
    """T2: abort the open transaction for an operator. The producer id and epoch must be current, unless they are -1."""

    producer_id: Int64 = -1
    producer_epoch: ProducerEpoch = -1


class ReportMarker(_Operation, frozen=True, tag="report"):
    """T4: report that the marker of the transaction that ended at Raft `index` is below the high watermark."""

    topic_id: TopicId
    partition: PartitionNumber
    index: RaftIndex


class ReportMarkerAt(ReportMarker, frozen=True, tag="report-at"):
    """T11: replaces `ReportMarker` from feature level 9. The marker ends at or before `end`, a `LogPosition`."""

    end: tuple[Int32, Int64]


class ExpireTransactionalId(_Operation, frozen=True, tag="expire"):
    """Remove the transactional id if it is idle and was last used before `before_ms`."""

    before_ms: TimeMs


TransactionOperation: TypeAlias = (
    InitProducer
    | AddToTransaction
    | AddOffsets
    | EndTransaction
    | AbortAfterOffsets
    | TimeOutTransaction
    | AbortTransaction
    | ReportMarker
    | ReportMarkerAt
    | ExpireTransactionalId
)


class ChangeTransactions(msgspec.Struct, frozen=True, tag="change-transactions", forbid_unknown_fields=True):
    """Apply operations in order. `time_ms` is the proposer's wall clock. Needs feature level 7.

    Read the reply with `operation_results`.
    """

    operations: Annotated[list[TransactionOperation], Meta(max_length=MAX_TRANSACTION_OPERATIONS)]
    time_ms: TimeMs = 0


class OperationResult(msgspec.Struct, frozen=True, array_like=True):
    """The result of one operation.

    Attributes:
        index: The Raft index of the command. Even on failure, it becomes the connection's next `seen` (T1).
        producer_id: The producer id to use from now on, or -1 on failure. The same applies to `producer_epoch`.
        codes: For `AddOffsets`, an error code for each offset.
        changed: Whether the operation had an effect. It is False for a repeated `EndTransaction`, and for a
            `TimeOutTransaction` whose transaction has already ended.
    """

    index: int
    code: int = OK_CODE
    message: str = ""
    details: dict[str, Any] = {}
    producer_id: int = -1
    producer_epoch: int = -1
    codes: tuple[int, ...] = ()
    changed: bool = False

    @property
    def ok(self) -> bool:
        """Whether the operation succeeded."""
        return self.code == OK_CODE

    def error(self) -> FlyqError | None:
        """Return the typed error, or None on success."""
        return None if self.ok else error_from_code(self.code, self.message, self.details)


def operation_results(payload: dict[str, Any]) -> list[OperationResult]:
    """Return the result of each operation, from the payload of the reply to a `ChangeTransactions`."""
    return msgspec.convert(payload["results"], list[OperationResult])
