"""The partition and group changes between two metadata images (versions of the cluster metadata)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from flyq.metadata.image.group_image import OffsetsPartition
from flyq.metadata.image.image import MetadataImage, PartitionState, TopicState
from flyq.metadata.image.records import GroupsChanged, Record, TopicCreated, TopicRecord


class TopicAndPartition(NamedTuple):
    """A partition and its topic."""

    topic: TopicState
    partition: PartitionState


class PartitionChange(NamedTuple):
    """A partition whose replicas, leader, ISR, ELR or epochs changed."""

    topic: TopicState
    before: PartitionState
    after: PartitionState


class Delta(NamedTuple):
    """The changes between two images, ordered by topic id and partition number.

    `deleted` holds the last state of deleted partitions, `reconfigured` the new state of existing topics whose
    effective configuration changed, and `brokers` the ids of the brokers whose state changed.
    """

    created: tuple[TopicAndPartition, ...]
    deleted: tuple[TopicAndPartition, ...]
    changed: tuple[PartitionChange, ...]
    reconfigured: tuple[TopicState, ...]
    brokers: tuple[int, ...]

    def on_broker(self, broker_id: int) -> Delta:
        """Return only the changes to partitions of which this broker has or had a replica. `brokers` is unfiltered."""
        if self is NO_DELTA:
            return self
        return Delta(
            tuple(p for p in self.created if broker_id in p.partition.replicas),
            tuple(p for p in self.deleted if broker_id in p.partition.replicas),
            tuple(m for m in self.changed if broker_id in m.before.replicas or broker_id in m.after.replicas),
            tuple(t for t in self.reconfigured if any(broker_id in p.replicas for p in t.partitions)),
            self.brokers,
        )


NO_DELTA = Delta((), (), (), (), ())


def delta_between(before: MetadataImage, after: MetadataImage, records: Iterable[Record] | None = None) -> Delta:
    """Return the changes from `before` to `after`.

    If the metadata `records` between the images are given, only the topics that they name are compared, unless the
    cluster-wide topic defaults changed. Without records (after a restart or a snapshot install), all topics are
    compared.
    """
    if (
        before.topics_by_id is after.topics_by_id
        and before.configs is after.configs
        and before.brokers is after.brokers
    ):
        return NO_DELTA
    compare_all = records is None or before.configs != after.configs
    topic_ids = {*before.topics_by_id, *after.topics_by_id} if compare_all else _affected_topic_ids(records or ())
    created: list[TopicAndPartition] = []
    deleted: list[TopicAndPartition] = []
    changed: list[PartitionChange] = []
    reconfigured: list[TopicState] = []
    for topic_id in sorted(topic_ids):
        old, new = before.topics_by_id.get(topic_id), after.topics_by_id.get(topic_id)
        if old is not None and new is not None and _is_reconfigured(before, after, old, new):
            reconfigured.append(new)
        if old is new:
            continue
        _compare(old, new, created, deleted, changed)
    brokers = [
        broker_id
        for broker_id in sorted({*before.brokers, *after.brokers})
        if (old_broker := before.brokers.get(broker_id)) is not (new_broker := after.brokers.get(broker_id))
        and old_broker != new_broker
    ]
    return Delta(tuple(created), tuple(deleted), tuple(changed), tuple(reconfigured), tuple(brokers))


def _is_reconfigured(before: MetadataImage, after: MetadataImage, old: TopicState, new: TopicState) -> bool:
    if before.configs is after.configs and old.configs is new.configs:
        return False
    return before.effective_configs(old) != after.effective_configs(new)


def _compare(
    old: TopicState | None,
    new: TopicState | None,
    created: list[TopicAndPartition],
    deleted: list[TopicAndPartition],
    changed: list[PartitionChange],
) -> None:
    """Compare two states of a topic partition by partition, which works because a topic never loses partitions."""
    old_partitions = old.partitions if old is not None else ()
    new_partitions = new.partitions if new is not None else ()
    if new is not None:
        changed += [
            tuple.__new__(PartitionChange, (new, a, b))  # faster than the constructor
            for a, b in zip(old_partitions, new_partitions, strict=False)
            if a is not b and a != b
        ]
        created += [TopicAndPartition(new, partition) for partition in new_partitions[len(old_partitions) :]]
    if old is not None:
        deleted += [TopicAndPartition(old, partition) for partition in old_partitions[len(new_partitions) :]]


def merge_deltas(deltas: Iterable[Delta], max_partitions: int) -> list[Delta]:
    """Merge consecutive deltas, for a caller that deletes first and creates only the partitions that still exist.

    A delta is not extended once it creates and deletes `max_partitions` partitions, nor by one that deletes as many.
    """
    merged: list[Delta] = []
    for delta in deltas:
        last = merged[-1] if merged else None
        if last is None or max(len(last.created) + len(last.deleted), len(delta.deleted)) >= max_partitions:
            merged.append(delta)
        else:
            merged[-1] = Delta(
                last.created + delta.created,
                last.deleted + delta.deleted,
                last.changed + delta.changed,
                last.reconfigured + delta.reconfigured,
                tuple(sorted({*last.brokers, *delta.brokers})),
            )
    return merged


def _affected_topic_ids(records: Iterable[Record]) -> set[int]:
    topic_ids = set()
    for record in records:
        if isinstance(record, TopicCreated):
            topic_ids.add(record.topic.topic_id)
        elif isinstance(record, TopicRecord):
            topic_ids.add(record.topic_id)
    return topic_ids


class GroupsDelta(NamedTuple):
    """The changes to consumer groups between two images.

    An offsets partition is a partition of the internal topic that stores committed offsets. Its log is an offsets log.

    Attributes:
        coordinators: The offsets partitions whose coordinator or leader epoch changed.
        groups: The (offsets partition, group id) of each changed group, unless only its committed offsets changed.
        appended: The batches to append to the offsets logs, in order.
        restored: A snapshot replaced the state. `groups` and `appended` are then empty, and every offsets log must be
            rebuilt from the image (O5).
    """

    coordinators: tuple[int, ...]
    groups: tuple[tuple[int, bytes], ...]
    appended: tuple[GroupsChanged, ...]
    restored: bool = False


NO_GROUPS_DELTA = GroupsDelta((), (), ())


def groups_delta(before: MetadataImage, after: MetadataImage, records: Sequence[Record] | None) -> GroupsDelta:
    """Return the group changes from `before` to `after`. `records` is None if `after` came from a snapshot."""
    if after.groups is None or (records is not None and before.groups is after.groups):
        return NO_GROUPS_DELTA
    old, new = before.groups.partitions if before.groups else (), after.groups.partitions
    if records is None:
        return GroupsDelta(_changed_coordinators(old, new), (), (), restored=True)
    coordinators: tuple[int, ...] | None = None
    groups, appended = [], []
    for record in records:
        if type(record) is not GroupsChanged:
            if coordinators is None:
                coordinators = _changed_coordinators(old, new)
            continue
        if record.written:
            appended.append(record)
        for group_id, state in record.groups:
            previous = old[record.partition].groups.get(group_id) if old else None
            if state is None or not state.differs_only_in_offsets(previous):
                groups.append((record.partition, group_id))
    return GroupsDelta(coordinators or (), tuple(groups), tuple(appended))


def _changed_coordinators(old: Sequence[OffsetsPartition], new: Sequence[OffsetsPartition]) -> tuple[int, ...]:
    return tuple(
        p.number
        for p in new
        if p.number >= len(old)
        or (p.coordinator, p.leader_epoch) != (old[p.number].coordinator, old[p.number].leader_epoch)
    )
