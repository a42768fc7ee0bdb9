"""`replay` of the records about groups: decides nothing."""

from __future__ import annotations

import msgspec

from flyq.metadata.image.group_image import GroupsImage, OffsetsPartition
from flyq.metadata.image.group_records import CoordinatorsChanged, GroupRecord, GroupsChanged, GroupsCreated
from flyq.metadata.image.tombstones import Tombstone
from flyq.model.limits import MAX_OFFSETS_EPOCHS


def replay_groups(groups: GroupsImage | None, record: GroupRecord) -> GroupsImage:
    """The groups after `record`, which was made from `groups`."""
    if isinstance(record, GroupsCreated):
        return record.groups
    assert groups is not None
    if isinstance(record, CoordinatorsChanged):
        return groups.with_partitions(
            {
                change.partition: msgspec.structs.replace(
                    groups.partitions[change.partition],
                    coordinator=change.coordinator,
                    leader_epoch=change.leader_epoch,
                )
                for change in record.changes
            }
        )
    return groups.with_partitions({record.partition: _changed(groups.partitions[record.partition], record)})


def _changed(partition: OffsetsPartition, record: GroupsChanged) -> OffsetsPartition:
    tombstones, epochs = partition.tombstones, partition.epochs
    if record.tombstones_below:
        tombstones = tombstones.without_below(record.tombstones_below)
    if record.written:
        erased = [
            Tombstone(w.group, w.topic_id, w.partition, log_offset, w.time_ms)
            for log_offset, w in enumerate(record.written, record.base_offset)
            if w.entry is None
        ]
        tombstones = tombstones.with_more(erased)
        if not epochs or epochs[-1][0] != record.leader_epoch:
            epochs = _remembered((*epochs, (record.leader_epoch, record.base_offset)))
    return OffsetsPartition(
        partition.number,
        partition.coordinator,
        partition.leader_epoch,
        record.base_offset + len(record.written),
        epochs,
        partition.groups.changed(dict(record.groups)),
        tombstones,
        record.size,
    )


def _remembered(epochs: tuple[tuple[int, int], ...]) -> tuple[tuple[int, int], ...]:
    """The newest ones; what the oldest wrote is taken for the next one's."""
    if len(epochs) <= MAX_OFFSETS_EPOCHS:
        return epochs
    (_, start), (epoch, _) = epochs[0], epochs[1]
    return ((epoch, start), *epochs[2:])
