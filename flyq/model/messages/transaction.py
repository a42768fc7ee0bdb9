"""Messages that run transactions (T1, T2, T5, T6) and that let an operator inspect or abort them.

Any broker serves any transactional id. A producer identifies itself with its transactional id, producer id and epoch.

Kafka has two transaction protocols. In the original one, an epoch spans many transactions, and the client adds
partitions before it writes to them. In version 2 (KIP-890), which the native client also uses, every commit or abort
raises the epoch, and leaders add partitions on the client's behalf.
"""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, field

from flyq.model.limits import (
    MAX_GROUPS_PER_TRANSACTION,
    MAX_PARTITIONS_PER_REQUEST,
    MAX_TRANSACTIONAL_IDS_PER_REQUEST,
)
from flyq.model.messages.core import Message, Millis, Name, PartitionRef, PartitionResult, Result, TransactionalId
from flyq.model.messages.group import GroupId, InstanceId, OptionalMemberId
from flyq.model.messages.kafka_group import Int32, Int64, NamedOffsets
from flyq.model.messages.offset import OffsetCommitRequest
from flyq.model.messages.producer import NO_ID

ProducerEpoch = Annotated[int, Meta(ge=-(2**15), lt=2**15)]
Partitions = Annotated[list[PartitionRef], Meta(max_length=MAX_PARTITIONS_PER_REQUEST)]


class FindTransactionCoordinatorRequest(Message):
    """Finds the broker that enforces an id's timeouts. The response is a `FindCoordinatorResponse`."""

    transactional_id: TransactionalId


class InitTransactionsRequest(Message):
    """Aborts the id's open transaction, fences its earlier producers and returns a new epoch (T2).

    A producer that already has an id and epoch sends them, so that it cannot fence a producer that has replaced it.
    With `awaited_topic`, a new producer waits for its predecessors' markers only in that topic.
    """

    transactional_id: TransactionalId
    transaction_timeout_ms: Int32 = 60_000
    producer_id: Int64 = NO_ID
    producer_epoch: ProducerEpoch = NO_ID
    timeout_ms: Millis = 30_000
    awaited_topic: Name = ""


class TransactionResponse(Message):
    """The producer id and epoch to use from now on, and the Raft index at which the request was applied."""

    producer_id: int
    producer_epoch: int
    index: int = 0


class TransactionRequest(Message):
    """Base of the requests that a producer sends in a transaction."""

    transactional_id: TransactionalId
    producer_id: Int64
    producer_epoch: ProducerEpoch


class AddPartitionsToTransactionRequest(TransactionRequest):
    """Adds partitions to the transaction in the original protocol.

    The broker responds once those partitions have the markers of the id's previous transaction (T5).
    """

    partitions: Partitions


class AddGroupToTransactionRequest(TransactionRequest):
    """Opens the transaction in the original protocol, before the group's offsets are sent."""

    group: GroupId


class TransactionOffsetsRequest(TransactionRequest):
    """Adds a Kafka client's offsets to the transaction (T6). The response is a `NamedOffsetsResponse`.

    `generation` is negative if the client names no member. With `version_2`, this request may open the transaction.
    """

    group: GroupId
    partitions: NamedOffsets
    member: OptionalMemberId = b""
    generation: Int32 = -1
    instance: InstanceId | None = None
    version_2: bool = False


class EndTransactionRequest(TransactionRequest):
    """Commits or aborts the open transaction. Repeating the request has the same result (T1).

    With `version_2`, the epoch is raised. A native client sends its consumers' `offsets` here. If any offset is
    refused, the request fails with that offset's error and the transaction stays open (T6).
    """

    commit: bool
    version_2: bool = True
    offsets: Annotated[list[OffsetCommitRequest], Meta(max_length=MAX_GROUPS_PER_TRANSACTION)] = field(
        default_factory=list
    )
    timeout_ms: Millis = 30_000


# -- administration -----------------------------------------------------------------------------------------------


class DescribeTransactionsRequest(Message):
    """Describes the given ids or, if None, pages through all ids that the principal may describe.

    `after` is the last id of the previous page. `active_only` leaves out the ids that have no open transaction and
    await no marker.
    """

    transactional_ids: Annotated[list[TransactionalId], Meta(max_length=MAX_TRANSACTIONAL_IDS_PER_REQUEST)] | None = (
        None
    )
    after: bytes = b""
    active_only: bool = False


class TransactionInfo(Result):
    """The state of a transactional id, or the error `UnknownTransactionalId`.

    Attributes:
        state: `empty`, `open`, `committing`, `aborting`, `committed` or `aborted`. In `committing` and `aborting`, the
            outcome is decided, but some partitions lack their marker.
        started_ms: When the open transaction began, or -1.
        partitions: The (topic, partition) pairs of the open transaction or, if none is open, those in `unmarked`.
        groups: The groups whose offsets the open transaction holds.
        coordinator: The broker that enforces the timeout, or -1.
        age_ms: How long the transaction has been open, by the broker's clock, or -1.
        unmarked: The partitions that lack the marker of a decided transaction, even if a later transaction is open.
        unmarked_ms: How long ago the broker learned of the oldest commit or abort that lacks a marker, or -1.
    """

    transactional_id: bytes = b""
    state: str = ""
    producer_id: int = NO_ID
    producer_epoch: int = NO_ID
    timeout_ms: int = 0
    started_ms: int = -1
    partitions: list[tuple[Name, int]] = field(default_factory=list)
    groups: list[bytes] = field(default_factory=list)
    coordinator: int = -1
    age_ms: int = -1
    unmarked: list[tuple[Name, int]] = field(default_factory=list)
    unmarked_ms: int = -1


class DescribeTransactionsResponse(Message):
    """The results in request order or, if the request named no ids, sorted by id.

    If `more` is set, request the next page with the last id as `after`.
    """

    transactions: list[TransactionInfo] = field(default_factory=list)
    more: bool = False


class AbortTransactionRequest(Message):
    """Aborts an id's open transaction for an operator, and fences its producer.

    If `producer_id` and `producer_epoch` are set, they must be current. Fails with `InvalidTransactionState` if no
    transaction is open.
    """

    transactional_id: TransactionalId
    producer_id: Int64 = NO_ID
    producer_epoch: ProducerEpoch = NO_ID
    timeout_ms: Millis = 30_000


class DescribeProducersRequest(Message):
    """Lists the producers that have state in partitions that this broker leads."""

    partitions: Partitions


class ProducerInfo(Message):
    """A producer in one partition. `transaction_start_offset` is -1 unless it has an open transaction there."""

    producer_id: int
    producer_epoch: int
    last_sequence: int = -1
    last_timestamp: int = -1
    transaction_start_offset: int = -1


class PartitionProducers(PartitionResult):
    """The producers of one partition."""

    producers: list[ProducerInfo] = field(default_factory=list)


class DescribeProducersResponse(Message):
    """One result per partition of the request, in its order."""

    partitions: list[PartitionProducers]
