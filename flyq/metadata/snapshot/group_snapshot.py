"""The groups section of a metadata snapshot (O5). Arrays are sorted by id, so the encoding is deterministic.

groups    = [topic_id, [partition ...]]
partition = [coordinator or null, leader_epoch, next_offset, [[leader_epoch, first offset] ...], [group ...],
             [tombstone ...]]
group     = [id, emptied_ms, configs, [member ...], [entry ...], [deleted ...] if there are any (feature level 4)]
deleted   = [topic name, topic_id, time_ms]
member    = [id, epoch, [[topic_id, partition, assigned_epoch] ...], [topic ...], rebalance_timeout_ms, session_ms,
             instance or null, client_id, host, left temporarily]
entry     = [topic_id, partition, offset, leader_epoch, metadata, time_ms, member, seq, index, log_offset]
tombstone = [group, topic_id, partition, log_offset, time_ms]

`assigned_epoch` is the member epoch in which the partition was assigned. `emptied_ms` is when the group's last member
left, or 0 if it never had one. A `partition` is a partition of __consumer_offsets, and `deleted` is a deleted topic.

An `entry` is a committed offset. Its `member` (a member id) and `seq` (a sequence number) identify the commit, `index`
is the commit's Raft index, and `log_offset` is its offset in __consumer_offsets.

From feature level 5, a group that uses Kafka's classic protocol always has [deleted ...], followed by `generation` and
`classic_index`. A member that is a Kafka client ends with two more fields, `kafka` (for the KIP-848 protocol) and
`classic`, one of which is null:

generation = [number, phase, protocol type, protocol, leader]
kafka      = [joined, [[topic ...], pattern]]
classic    = [[[protocol, metadata] ...], assignment]

`classic_index` is the Raft index of the last `set-classic-group` command, and `joined` is the member's first epoch.

From feature level 9, a share group has [deleted ...], null and 0, and then a `ShareState` map or null for each entry.

From feature level 14, a group with pauses, `unapplied_pauses` or ends has all these fields, and then [`Pause` map ...]
and that Raft index, followed by [[topic_id, partition, end] ...] if there are any ends.

A group must have a member, an entry, a deleted topic, a pause or an end. From level 6, a nonzero `emptied_ms` is also
enough.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import msgspec

from flyq.metadata.image.group_image import (
    NO_CONFIGS,
    NO_DELETED_TOPICS,
    NO_ENDS,
    NO_INSTANCES,
    NO_MEMBERS,
    NO_OFFSETS,
    NO_OWNERS,
    ClassicMember,
    GroupsImage,
    GroupState,
    KafkaMember,
    MemberState,
    OffsetEntry,
    OffsetsPartition,
    PartitionKey,
    total_group_cost,
)
from flyq.metadata.image.persistent_map import PersistentMap
from flyq.metadata.image.tombstones import Tombstone, Tombstones
from flyq.model.cbor import Encoded, Layout, LazyArray, encode, spliced_array
from flyq.model.errors import CorruptState
from flyq.model.messages.group import Generation
from flyq.model.messages.offset import ShareState
from flyq.model.messages.pause import Pause


class MemberRow(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """`member` in the format above."""

    member_id: bytes
    epoch: int
    assigned: list[tuple[int, int, int]]
    topics: list[str]
    rebalance_timeout_ms: int
    session_ms: int
    instance: bytes | None
    client_id: str
    host: str
    left_temporarily: bool
    kafka: KafkaMember | None = None
    classic: ClassicMember | None = None


EntryRow = tuple[int, int, int, int, bytes, int, bytes, int, int, int]


class GroupRow(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """`group` in the format above."""

    group_id: bytes
    emptied_ms: int
    configs: dict[str, str]
    members: list[MemberRow]
    offsets: list[EntryRow]
    deleted_topics: list[tuple[str, int, int]] = []
    classic: Generation | None = None
    classic_index: int = 0
    share: list[ShareState | None] | None = None
    pauses: tuple[Pause, ...] = ()
    unapplied_pauses: int = 0
    ends: list[tuple[int, int, int]] = []


class _TombstoneRow(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    group: bytes
    topic_id: int
    partition: int
    log_offset: int
    time_ms: int


class OffsetsPartitionRow(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """`partition` in the format above."""

    coordinator: int | None
    leader_epoch: int
    next_offset: int
    epochs: list[tuple[int, int]]
    groups: list[Any]
    """Pairs of id and state. `GROUPS_LAYOUT` has already validated and converted these and the tombstones."""
    tombstones: list[Any]


class GroupsRow(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """`groups` in the format above."""

    topic_id: int
    partitions: list[OffsetsPartitionRow]


def groups_fields(groups: GroupsImage) -> LazyArray:
    """Convert all groups to plain values for the snapshot."""
    return LazyArray([groups.topic_id, LazyArray(groups.partitions, _partition_fields)])


def _partition_fields(p: OffsetsPartition) -> LazyArray:
    groups = LazyArray(sorted(p.groups), lambda group_id: _encoded_group(group_id, p.groups[group_id]))
    tombstones = LazyArray(p.tombstones, lambda t: (t.group, t.topic_id, t.partition, t.log_offset, t.time_ms))
    return LazyArray([p.coordinator, p.leader_epoch, p.next_offset, p.epochs, groups, tombstones])


def _by_key(item: tuple[Any, Any]) -> Any:
    return item[0]


def group_fields(group_id: bytes, group: GroupState) -> list[Any]:
    """Convert one group to plain values for the snapshot."""
    return [*_fields_before_offsets(group_id, group), _offset_fields(group), *_fields_after_offsets(group)]


def _encoded_group(group_id: bytes, group: GroupState) -> Encoded:
    """Encode `group_fields`. Offsets are most of the work, so they are encoded again only after a change."""
    if not hasattr(group.offsets, "encoded"):
        group.offsets.encoded = encode(_offset_fields(group))
    return spliced_array(_fields_before_offsets(group_id, group), group.offsets.encoded, _fields_after_offsets(group))


def _fields_before_offsets(group_id: bytes, group: GroupState) -> list[Any]:
    members = [
        [
            m.member_id,
            m.epoch,
            [(*key, assigned_epoch) for key, assigned_epoch in sorted(m.assigned.items())],
            m.topics,
            m.rebalance_timeout_ms,
            m.session_ms,
            m.instance,
            m.client_id,
            m.host,
            m.left_temporarily,
            *(_to_builtins((m.kafka, m.classic)) if m.kafka or m.classic else ()),
        ]
        for _, m in sorted(group.members.items(), key=_by_key)
    ]
    return [group_id, group.emptied_ms, dict(sorted(group.configs.items())), members]


def _offset_fields(group: GroupState) -> list[EntryRow]:
    return [
        (*key, e.offset, e.leader_epoch, e.metadata, e.time_ms, e.member, e.seq, e.index, e.log_offset)
        for key, e in sorted(group.offsets.items(), key=_by_key)
    ]


def _fields_after_offsets(group: GroupState) -> list[Any]:
    deleted = [(name, *topic) for name, topic in sorted(group.deleted_topics.items())]
    states = [entry.share for _, entry in sorted(group.offsets.items(), key=_by_key)] if group.share else None
    if group.pauses or group.unapplied_pauses or len(group.ends):
        ends = [(*key, end) for key, end in sorted(group.ends.items())]
        rest = [group.classic, group.classic_index, states, group.pauses, group.unapplied_pauses]
        return [deleted, *_to_builtins(rest), *([ends] if ends else [])]
    if group.share:
        return [deleted, None, 0, _to_builtins(states)]
    if group.classic is not None:
        return [deleted, _to_builtins(group.classic), group.classic_index]
    return [deleted] if deleted else []


def _to_builtins(value: object) -> Any:
    return msgspec.to_builtins(value, builtin_types=(bytes,))


def _group_item(fields: Any) -> tuple[bytes, GroupState]:
    row = msgspec.convert(fields, GroupRow)
    return row.group_id, _group(row)


def _tombstone(fields: Any) -> Tombstone:
    return Tombstone(*msgspec.structs.astuple(msgspec.convert(fields, _TombstoneRow)))


GROUPS_LAYOUT: Layout = {1: [{4: [_group_item], 5: [_tombstone]}]}
"""Decodes `groups` in the format above one group or tombstone at a time."""


def groups_from(row: GroupsRow) -> GroupsImage:
    """Build the groups from a decoded row. Raises `CorruptState` if the row is inconsistent."""
    if not row.partitions:
        raise CorruptState("the metadata snapshot has groups without offsets partitions")
    image = GroupsImage(row.topic_id, tuple(_partition(number, item) for number, item in enumerate(row.partitions)))
    for partition in image.partitions:
        if any(image.partition_of(group_id) is not partition for group_id in partition.groups):
            raise CorruptState("the metadata snapshot has a group in the wrong offsets partition")
    return image


def _partition(number: int, row: OffsetsPartitionRow) -> OffsetsPartition:
    groups: PersistentMap[bytes, GroupState] = PersistentMap(row.groups)
    tombstones = Tombstones(row.tombstones)
    log_offsets = [entry.log_offset for group in groups.values() for entry in group.offsets.values()]
    log_offsets += [tombstone.log_offset for tombstone in tombstones]
    epochs = tuple(row.epochs)
    if (
        len(groups) != len(row.groups)
        or len(set(log_offsets)) != len(log_offsets)
        or not all(0 <= log_offset < row.next_offset for log_offset in log_offsets)
        or any(a[0] >= b[0] or a[1] >= b[1] for a, b in pairwise(epochs))
        or (epochs and not (epochs[0][1] == 0 and epochs[-1][0] <= row.leader_epoch))
        or (row.next_offset > 0) != bool(epochs)
        or any(a.log_offset >= b.log_offset for a, b in pairwise(tombstones))
    ):
        raise CorruptState(f"the metadata snapshot is inconsistent for partition {number} of __consumer_offsets")
    size = sum(total_group_cost(group_id, group) for group_id, group in groups.items())
    return OffsetsPartition(
        number, row.coordinator, row.leader_epoch, row.next_offset, epochs, groups, tombstones, size
    )


def _group(row: GroupRow) -> GroupState:
    topics: dict[tuple[str, ...], tuple[str, ...]] = {}
    members: dict[bytes, MemberState] = {}
    owners: dict[PartitionKey, bytes] = {}
    instances: dict[bytes, bytes] = {}
    for member_row in row.members:
        assigned: dict[PartitionKey, int] = {
            (topic_id, number): assigned_epoch for topic_id, number, assigned_epoch in member_row.assigned
        }
        names = tuple(member_row.topics)
        members[member_row.member_id] = MemberState(
            member_row.member_id,
            member_row.epoch,
            assigned,
            topics.setdefault(names, names),
            member_row.rebalance_timeout_ms,
            member_row.session_ms,
            member_row.instance,
            member_row.client_id,
            member_row.host,
            member_row.left_temporarily,
            member_row.kafka,
            member_row.classic,
        )
        if owners.keys() & assigned.keys() or member_row.instance in instances:
            raise CorruptState("the metadata snapshot assigns a partition or instance id to two members")
        owners |= dict.fromkeys(assigned, member_row.member_id)
        if member_row.instance is not None:
            instances[member_row.instance] = member_row.member_id
    ids: dict[bytes, bytes] = {}
    offsets = {
        (entry[0], entry[1]): OffsetEntry(*entry[2:6], ids.setdefault(entry[6], entry[6]), *entry[7:])
        for entry in row.offsets
    }
    deleted = {name: (topic_id, time_ms) for name, topic_id, time_ms in row.deleted_topics}
    exists = members or offsets or deleted or row.pauses or row.ends or row.emptied_ms
    if len(members) != len(row.members) or len(offsets) != len(row.offsets) or not exists:
        raise CorruptState("the metadata snapshot lists a member or an offset twice, or has an empty group")
    if row.share is not None:
        if len(row.share) != len(offsets):
            raise CorruptState("the metadata snapshot lacks the state of a share group's offset")
        for key, state in zip(list(offsets), row.share, strict=True):
            offsets[key] = msgspec.structs.replace(offsets[key], share=state)
    return GroupState(
        PersistentMap(members.items()) if members else NO_MEMBERS,
        PersistentMap(offsets.items()) if offsets else NO_OFFSETS,
        PersistentMap(owners.items()) if owners else NO_OWNERS,
        PersistentMap(instances.items()) if instances else NO_INSTANCES,
        row.configs or NO_CONFIGS,
        row.emptied_ms,
        PersistentMap(deleted.items()) if deleted else NO_DELETED_TOPICS,
        row.classic,
        row.classic_index,
        row.share is not None,
        row.pauses,
        row.unapplied_pauses,
        PersistentMap(((topic_id, number), end) for topic_id, number, end in row.ends) if row.ends else NO_ENDS,
    )
