"""The transactions section of a metadata snapshot. Arrays are sorted, so the encoding is deterministic.

transactions = [id ...]
id           = [transactional_id, producer_id, producer_epoch, timeout_ms, owner, index, updated_ms, ended or null,
                init_stamp, control_stamp, offsets_stamp, opened, started_ms, [[topic_id, partition] ...],
                [offset ...], [unmarked ...], aborted_epoch]
ended        = [cause, producer_id, producer_epoch]
offset       = [group, topic_id, partition, [offset, leader_epoch, metadata, index, reserved]]
unmarked     = [topic_id, partition, [index, commit, producer_id, producer_epoch]]
history      = [[[topic_id, partition, markers] ...], [recent, older, is_complete], first_topic_id]
markers      = [end, index, [marker ...], older_aborts_end, [marker ...]]
marker       = [producer_id, producer_epoch, end]
end          = [leader_epoch, offset]

`TransactionState`, `TransactionHistory`, `MarkerHistory` and `DroppedIds` describe the fields.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

import msgspec
from msgspec.structs import astuple, replace

from flyq.metadata.image.dropped_ids import DroppedIds
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.marker_history import MarkerHistory
from flyq.metadata.image.persistent_map import PersistentMap
from flyq.metadata.image.transaction_image import (
    EMPTY,
    LAST_EPOCH,
    NO_PARTITIONS,
    NO_TRANSACTIONS,
    Ending,
    PendingOffset,
    TransactionDecision,
    TransactionHistory,
    TransactionsImage,
    TransactionState,
)
from flyq.model.cbor import LazyArray
from flyq.model.errors import CorruptState
from flyq.model.ids import PartitionId
from flyq.model.messages.core import Id, TransactionalId


class TransactionRow(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """`id` in the format above."""

    transactional_id: TransactionalId
    producer_id: Id
    producer_epoch: Id
    timeout_ms: Id
    owner: bytes
    index: Id
    updated_ms: Id
    ended: Ending | None
    init_stamp: Id
    control_stamp: Id
    offsets_stamp: Id
    opened: Id
    started_ms: Id
    partitions: list[tuple[int, int]]
    offsets: list[tuple[bytes, int, int, PendingOffset]]
    unmarked: list[tuple[int, int, TransactionDecision]]
    aborted_epoch: int


class HistoryRow(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """`history` in the format above."""

    markers: list[tuple[int, int, MarkerHistory]]
    dropped: tuple[bytes, bytes, bool]
    first_topic_id: Id


def history_fields(history: TransactionHistory) -> LazyArray:
    """Convert the history to plain values for the snapshot."""
    markers = LazyArray(sorted(history.markers), lambda key: (*key, msgspec.to_builtins(history.markers[key])))
    return LazyArray([markers, history.dropped.fields(), history.first_topic_id])


def with_history_from(image: MetadataImage, row: HistoryRow) -> MetadataImage:
    """Add the decoded history to the image. Raises `CorruptState` if it is inconsistent with it."""
    markers = PersistentMap((item[:2], item[2]) for item in row.markers)
    if len(markers) != len(row.markers) or any(image.partition(PartitionId(*key)) is None for key in markers):
        raise CorruptState("the metadata snapshot lists the transaction markers of an unknown or repeated partition")
    try:
        history = TransactionHistory(markers, DroppedIds.from_fields(*row.dropped), row.first_topic_id)
    except ValueError as error:
        raise CorruptState(f"the metadata snapshot cannot be read: {error}") from None
    return image.with_transactions(image.index, image.transactions.changed({}, history=history))


def transactions_fields(transactions: TransactionsImage) -> LazyArray:
    """Convert all transactional ids to plain values for the snapshot."""
    return LazyArray(sorted(transactions.ids), lambda name: transaction_fields(transactions.ids[name]))


def transaction_fields(state: TransactionState) -> tuple[Any, ...]:
    """Convert one transactional id to plain values for the snapshot."""
    offsets, unmarked = state.offsets, state.unmarked
    return (
        state.transactional_id,
        state.producer_id,
        state.producer_epoch,
        state.timeout_ms,
        state.owner,
        state.index,
        state.updated_ms,
        state.ended and astuple(state.ended),
        state.init_stamp,
        state.control_stamp,
        state.offsets_stamp,
        state.opened,
        state.started_ms,
        # Most ids are idle. Allocating nothing for them makes a snapshot faster.
        sorted(state.partitions) if state.partitions else (),
        [(*key, astuple(offsets[key])) for key in sorted(offsets)] if offsets else (),
        [(*key, astuple(unmarked[key])) for key in sorted(unmarked)] if unmarked else (),
        state.aborted_epoch,
    )


def with_transactions_from(image: MetadataImage, rows: list[TransactionRow]) -> MetadataImage:
    """Add the decoded transactional ids to the image. Raises `CorruptState` if they are inconsistent with it."""
    states = {row.transactional_id: _state(image, row) for row in rows}
    transactions = NO_TRANSACTIONS.changed(states)
    if len(states) != len(rows) or any(
        transactions.of_producer(producer_id) is not state
        for state in states.values()
        for producer_id in state.producer_ids
    ):
        raise CorruptState("the metadata snapshot lists a transactional id or its producer id twice")
    image = image.with_transactions(image.index, transactions)
    if image.groups is None:
        return image
    reserved: Counter[int] = Counter()
    for state in transactions.open_transactions():
        for (group, _, _), pending in state.offsets.items():
            reserved[image.groups.partition_of(group).number] += pending.reserved
    changed = {number: replace(image.groups.partitions[number], reserved=size) for number, size in reserved.items()}
    return image.with_groups(image.index, image.groups.with_partitions(changed))


def _state(image: MetadataImage, row: TransactionRow) -> TransactionState:
    partitions = frozenset(row.partitions) or NO_PARTITIONS
    offsets = {item[:3]: item[3] for item in row.offsets} or EMPTY
    unmarked = {item[:2]: item[2] for item in row.unmarked} or EMPTY
    indexes = [row.init_stamp, row.control_stamp, row.offsets_stamp, row.opened]
    indexes += [item.index for item in (*offsets.values(), *unmarked.values())]
    if (
        (len(partitions), len(offsets), len(unmarked)) != (len(row.partitions), len(row.offsets), len(row.unmarked))
        or not max(indexes) <= row.index <= image.index
        or row.producer_epoch > LAST_EPOCH + (not row.opened)
        or not -1 <= row.aborted_epoch <= row.producer_epoch
        or (not row.opened and (partitions or offsets))
        or (offsets and (image.groups is None or min(pending.reserved for pending in offsets.values()) < 0))
        or any(image.partition(PartitionId(*key[-2:])) is None for key in (*partitions, *offsets, *unmarked))
    ):
        raise CorruptState(f"the metadata snapshot is inconsistent for transactional id {row.transactional_id[:100]!r}")
    return replace(TransactionState(*astuple(row)), partitions=partitions, offsets=offsets, unmarked=unmarked)
