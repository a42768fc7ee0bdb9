"""Decide whether a producer's batches may be written, given the state of its transaction (T3, T5, U12).

The produce service uses `early_write` to delay a request until the metadata admits it. The leader then calls
`check_admitted` immediately before the append, because the transaction may have changed while the request waited in
workers and queues. The image is this broker's copy of the cluster metadata, and may lag behind the controller's.
"""

from __future__ import annotations

import enum

from flyq.metadata.image.transaction_image import TransactionsImage, TransactionState, producer_error
from flyq.model.errors import (
    FlyqError,
    InvalidTransactionState,
    OutOfOrderSequence,
    TransactionNotReady,
    UnknownTransactionalId,
)
from flyq.model.ids import PartitionId
from flyq.model.remote_log import RemoteLog
from flyq.records.header import TRANSACTIONAL, BatchHeader
from flyq.storage.log.replica_log import ReplicaLog


class Verdict(enum.Enum):
    """What to do with a transactional write, according to the local metadata."""

    ADMIT = enum.auto()
    WAIT = enum.auto()
    """The transaction includes the partition, but the previous transaction's marker there is not yet reported to the
    metadata as replicated (T5)."""
    CONFIRM = enum.auto()
    """The metadata does not admit the write, but may be outdated. Propose `AddToTransaction` or wait for a Raft
    barrier. If the verdict is still `CONFIRM` after that, fail the write with the error from `refusal`."""


def early_write(
    transactions: TransactionsImage, transactional_id: bytes, partition: PartitionId, producer_id: int, epoch: int
) -> Verdict:
    """Return what to do with a write. It is admitted only if the producer id belongs to `transactional_id`.

    The caller has authorized the client to use `transactional_id`.
    """
    state = transactions.get(transactional_id)
    if state is None or (state.producer_id, state.producer_epoch) != (producer_id, epoch):
        return Verdict.CONFIRM
    if partition not in state.partitions:
        return Verdict.CONFIRM
    return Verdict.WAIT if partition in state.unmarked else Verdict.ADMIT


def refusal(state: TransactionState | None, partition: str, producer_id: int, epoch: int) -> FlyqError:
    """Return the error for a write that current metadata does not admit. `state` is that of its transactional id."""
    if state is None:
        return UnknownTransactionalId("the transactional id does not exist or has expired; initialize the producer")
    if (error := producer_error(state, producer_id, epoch)) is not None:
        return error
    if not state.opened:
        return InvalidTransactionState(f"producer {producer_id} has no open transaction")
    return InvalidTransactionState(f"partition {partition} was not added to the transaction")


def check_admitted(
    transactions: TransactionsImage, log: ReplicaLog, partition: PartitionId, name: str, header: BatchHeader
) -> None:
    """Check a batch immediately before its append. Raises `TransactionNotReady` or `InvalidTransactionState`.

    A transactional batch that is not admitted gets a retriable error, because the image may be outdated. A duplicate
    whose transaction has ended is refused too: it must not be acknowledged, since it may have been aborted.
    """
    producer_id = header.producer_id
    if header.attributes & TRANSACTIONAL:
        if not transactions.admits(partition, producer_id, header.producer_epoch):
            raise TransactionNotReady(
                f"the transaction of producer {producer_id} changed while its write to partition {name} was "
                "waiting; nothing was written"
            )
    elif producer_id in log.open_transactions:
        # The batch would survive an abort, or move the producer to an epoch that fences the transaction.
        raise InvalidTransactionState(
            f"producer {producer_id} has an open transaction in partition {name}; its batches must be transactional"
        )


def check_duplicate(log: ReplicaLog, remote: RemoteLog | None, header: BatchHeader, offset: int) -> None:
    """Check a duplicate batch whose first copy in the log is at or below `offset`. Raises `InvalidTransactionState`.

    A producer that keeps its epoch can repeat a sequence number of an earlier transaction. Acknowledging that batch
    would tell the producer that the records are part of the open transaction.
    """
    # An evicted batch was uploaded from below the LSO (U3), so its transaction has ended.
    if not header.attributes & TRANSACTIONAL or offset < (log.log_start_offset if remote is None else remote.start):
        return  # if a transaction began below the log start offset, a replica may not know where
    found = log.open_transactions.get(header.producer_id)
    if found is None or offset < found.first_offset:
        raise InvalidTransactionState(
            f"sequence {header.base_sequence} of producer {header.producer_id} belongs to a transaction that has ended"
        )


def check_not_skipped(log: ReplicaLog, remote: RemoteLog, header: BatchHeader) -> None:
    """U12: raise `OutOfOrderSequence` if the producer's sequence is known only from offsets that a leader has skipped.

    The store may lack a batch that seems to be a duplicate, or have one that seems to be new.
    """
    state = log.producers.get(header.producer_id)
    if state is not None and state.epoch == header.producer_epoch and state.batches[-1].base_offset < remote.skipped_to:
        raise OutOfOrderSequence(
            f"the sequence of producer {header.producer_id} was lost in an unclean recovery; bump the producer epoch "
            "and restart at sequence 0"
        )
