"""Update transactions when a topic is deleted or a partition starts a recovery epoch (T11).

A recovery epoch is a leader epoch whose election may have lost records.
"""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from flyq.metadata.controller.transaction_draft import TransactionsDraft
from flyq.metadata.image.group_image import PartitionKey
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.records import PartitionsChanged, Record, TopicDeleted
from flyq.metadata.image.replay import replay_all
from flyq.metadata.image.transaction_image import EMPTY, TransactionState

_TOPIC_RECORDS = frozenset({TopicDeleted, PartitionsChanged})


def follow_topics(image: MetadataImage, index: int, records: Sequence[Record]) -> tuple[Record, ...]:
    """Return the changes to transactions that follow from the metadata `records` of any command.

    Looking at the records, and not at the command, covers every way to start a recovery epoch.
    """
    if _TOPIC_RECORDS.isdisjoint(map(type, records)):
        return ()
    deleted = {record.topic_id for record in records if isinstance(record, TopicDeleted)}
    recovered = _recovered_partitions(image, records)
    if not deleted and not recovered:
        return ()
    draft = TransactionsDraft(replay_all(image, index, records), index)
    draft.forget_markers(deleted)
    for name in sorted(image.transactions.active):
        state = image.transactions.active[name]
        if deleted:
            state = _without_topics(draft, state, deleted)
        # A pending offset may point past the surviving records. The recovery moves committed offsets back (O10), and
        # committing the pending offset would undo that.
        if not recovered.isdisjoint(state.partitions) or any(key[1:] in recovered for key in state.offsets):
            draft.fence(state, "recovery")
    return draft.records()


def _recovered_partitions(image: MetadataImage, records: Sequence[Record]) -> set[PartitionKey]:
    return {
        (record.topic_id, state.partition)
        for record in records
        if isinstance(record, PartitionsChanged)
        for state in record.partitions
        if state.recovery_epoch != image.topics_by_id[record.topic_id].partitions[state.partition].recovery_epoch
    }


def _without_topics(draft: TransactionsDraft, state: TransactionState, deleted: set[int]) -> TransactionState:
    partitions = frozenset(key for key in state.partitions if key[0] not in deleted)
    unmarked = {key: decision for key, decision in state.unmarked.items() if key[0] not in deleted}
    offsets = {key: pending for key, pending in state.offsets.items() if key[1] not in deleted}
    if (partitions, unmarked, offsets) == (state.partitions, state.unmarked, state.offsets):
        return state
    for key in state.offsets.keys() - offsets.keys():
        draft.offsets_partition(key[0]).reserved -= state.offsets[key].reserved
    return draft.put(replace(state, partitions=partitions, unmarked=unmarked or EMPTY, offsets=offsets or EMPTY))
