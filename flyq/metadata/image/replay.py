"""Apply metadata records to an image, without validation. All metadata changes go through this module.

An *image* is an immutable snapshot of the cluster's metadata. The controller turns each command in the Raft log into
*records*, each of which describes one change. `index` is the command's index in the Raft log.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import groupby
from types import MappingProxyType
from typing import cast

import msgspec

from flyq.metadata.image.group_image import GroupsImage, OffsetsPartition
from flyq.metadata.image.image import MetadataImage, TopicState
from flyq.metadata.image.records import (
    BackupRecorded,
    BrokerConfigsChanged,
    BrokerFencingChanged,
    BrokerRegistered,
    ClusterConfigsChanged,
    ConfigsChanged,
    CoordinatorsChanged,
    DemotionChanged,
    DiskStateChanged,
    GroupRecord,
    GroupsChanged,
    GroupsCreated,
    ManagedChanged,
    PartitionsAdded,
    PartitionsChanged,
    ProducerIdsChanged,
    Record,
    RemoteChanged,
    RosterChanged,
    SecurityChanged,
    TopicCreated,
    TopicDeleted,
    TransactionsChanged,
)
from flyq.metadata.image.tombstones import Tombstone
from flyq.model.limits import MAX_OFFSETS_EPOCHS


def replay(image: MetadataImage, index: int, record: Record) -> MetadataImage:
    """Apply one record of the command at `index`. The controller must have derived the record from this image."""
    if isinstance(record, PartitionsChanged | ConfigsChanged | PartitionsAdded):
        return image.with_topic(index, _changed_topic(image.topics_by_id[record.topic_id], record))
    if isinstance(record, GroupsChanged | CoordinatorsChanged | GroupsCreated):
        return image.with_groups(index, _replay_groups(image.groups, record))
    if isinstance(record, TransactionsChanged):
        return image.with_transactions(index, image.transactions.changed(record.states, record.oldest, record.history))
    if isinstance(record, TopicCreated):
        return image.with_topic(index, record.topic)
    if isinstance(record, TopicDeleted):
        return image.without_topic(index, image.topics_by_id[record.topic_id])
    if isinstance(record, BrokerRegistered):
        return image.with_broker(index, record.broker)
    if isinstance(record, BrokerFencingChanged):
        broker = msgspec.structs.replace(image.brokers[record.broker_id], fenced=record.fenced)
        return image.with_broker(index, broker)
    if isinstance(record, DiskStateChanged):
        broker = image.brokers[record.broker_id]
        broker = msgspec.structs.replace(broker, disk_full=record.full, disk_stalled=record.stalled)
        return image.with_broker(index, broker)
    if isinstance(record, DemotionChanged):
        broker = msgspec.structs.replace(image.brokers[record.broker_id], demoted=record.demoted, slow=record.slow)
        return image.with_broker(index, broker)
    if isinstance(record, RosterChanged):
        return image.with_roster(index, record.roster)
    if isinstance(record, ClusterConfigsChanged):
        return image.with_configs(index, record.configs)
    if isinstance(record, BrokerConfigsChanged):
        return image.with_broker_configs(index, record.broker_id, record.configs)
    if isinstance(record, ProducerIdsChanged):
        return image.with_producers(index, record.producers)
    if isinstance(record, SecurityChanged):
        return image.with_security(index, record.view)
    if isinstance(record, ManagedChanged):
        return image.with_managed(index, record.keys)
    if isinstance(record, BackupRecorded):
        return image.with_last_backup(index, record.time_ms)
    if isinstance(record, RemoteChanged):
        return image.with_remote(index, record.remote)
    return image.with_feature_level(index, record.level)


def replay_all(image: MetadataImage, index: int, records: Iterable[Record]) -> MetadataImage:
    """Apply all records of one command.

    Consecutive partition changes share one copy of the image, because fencing a broker may change every topic. So do
    consecutive group changes, because a command of offset commits may change every offsets partition.
    """
    for kind, run in groupby(records, type):
        if kind is PartitionsChanged:
            changed: dict[int, TopicState] = {}
            for record in cast("Iterable[PartitionsChanged]", run):
                topic = changed.get(record.topic_id) or image.topics_by_id[record.topic_id]
                changed[record.topic_id] = _changed_topic(topic, record)
            image = image.with_topics(index, changed.values())
        elif kind is GroupsChanged:
            image = image.with_groups(index, _changed_groups(image.groups, cast("Iterable[GroupsChanged]", run)))
        else:
            for other in run:
                image = replay(image, index, other)
    return image


def _changed_topic(topic: TopicState, record: ConfigsChanged | PartitionsAdded | PartitionsChanged) -> TopicState:
    if isinstance(record, ConfigsChanged):
        return msgspec.structs.replace(topic, configs=MappingProxyType(dict(record.configs)))
    if isinstance(record, PartitionsAdded):
        return msgspec.structs.replace(topic, partitions=topic.partitions + record.partitions)
    partitions = list(topic.partitions)
    for partition in record.partitions:
        partitions[partition.partition] = partition
    return msgspec.structs.replace(topic, partitions=tuple(partitions))


def _replay_groups(groups: GroupsImage | None, record: GroupRecord) -> GroupsImage:
    """Apply a group record, which must have been derived from `groups`."""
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
    return _changed_groups(groups, (record,))


def _changed_groups(groups: GroupsImage | None, records: Iterable[GroupsChanged]) -> GroupsImage:
    assert groups is not None
    partitions = list(groups.partitions)
    for record in records:
        partitions[record.partition] = _changed_offsets_partition(partitions[record.partition], record)
    return GroupsImage(groups.topic_id, tuple(partitions))


def _changed_offsets_partition(partition: OffsetsPartition, record: GroupsChanged) -> OffsetsPartition:
    tombstones, epochs = partition.tombstones, partition.epochs
    if record.tombstones_below:
        tombstones = tombstones.without_below(record.tombstones_below)
    if record.written:
        # `written` holds the records appended to this offsets partition's log. One without an entry deletes an offset.
        new_tombstones = []
        for log_offset, w in enumerate(record.written, record.base_offset):
            if w.entry is None:
                new_tombstones.append(Tombstone(w.group, w.topic_id, w.partition, log_offset, w.time_ms))
        if new_tombstones:
            tombstones = tombstones.with_appended(new_tombstones)
        if not epochs or epochs[-1][0] != record.leader_epoch:
            epochs = _trim_epochs((*epochs, (record.leader_epoch, record.base_offset)))
    return OffsetsPartition(
        partition.number,
        partition.coordinator,
        partition.leader_epoch,
        record.base_offset + len(record.written),
        epochs,
        partition.groups.changed(dict(record.groups)),
        tombstones,
        record.size,
        record.reserved,
    )


def _trim_epochs(epochs: tuple[tuple[int, int], ...]) -> tuple[tuple[int, int], ...]:
    """Keep at most `MAX_OFFSETS_EPOCHS` (leader epoch, start offset) pairs by merging the oldest into the next."""
    if len(epochs) <= MAX_OFFSETS_EPOCHS:
        return epochs
    (_, start), (epoch, _) = epochs[0], epochs[1]
    return ((epoch, start), *epochs[2:])
