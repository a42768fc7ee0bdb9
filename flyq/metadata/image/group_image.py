"""Immutable consumer group and offset state, with structural sharing between versions (O1-O5).

Each group belongs to a `__consumer_offsets` partition, whose coordinator and log offsets are tracked here.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import cached_property
from types import MappingProxyType
from typing import TypeAlias
from zlib import crc32

import msgspec
from msgspec.structs import replace

from flyq.metadata.image.consumer_protocol import decode_subscription, is_consumer
from flyq.metadata.image.persistent_map import PersistentMap
from flyq.metadata.image.tombstones import NO_TOMBSTONES, Tombstones
from flyq.model.messages.group import MAX_KAFKA_MEMBER_EPOCH, Generation, Subscription, kafka_member_epoch
from flyq.model.messages.offset import ShareState
from flyq.model.messages.pause import Pause

OFFSETS_TOPIC = "__consumer_offsets"

_OFFSET_COST = 320
_SHARE_COST = 150
DELETED_TOPIC_COST = 320
"""The estimated memory use, in bytes, of one entry in `GroupState.deleted_topics`.

It is at most the cost of one committed offset, so deleting a topic never increases the size of the group state.
"""
END_COST = 150
"""The estimated memory use, in bytes, of one entry in `GroupState.ends`."""

PartitionKey: TypeAlias = tuple[int, int]
"""(topic id, partition). A plain tuple of integers, because the garbage collector stops tracking those."""


class OffsetEntry(msgspec.Struct, frozen=True, gc=False):
    """A committed offset.

    `member` (the committer's id) and `seq` (its sequence number) identify the commit (O1). Both are empty after an
    offset reset. `index` is the Raft index of the command that stored the entry. `log_offset` is the offset of the
    entry's record in `__consumer_offsets`. `share` is a share group's checkpoint, which that record omits.
    """

    offset: int
    leader_epoch: int
    metadata: bytes
    time_ms: int
    member: bytes
    seq: int
    index: int
    log_offset: int
    share: ShareState | None = None


class KafkaMember(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The additional state of a KIP-848 member (O8).

    `joined` is the member epoch with which the member joined. It distinguishes successive memberships, because Kafka
    clients reuse member ids.
    """

    joined: int
    subscription: Subscription


class ClassicMember(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The opaque data of a classic member: its assignment, and each protocol's (name, metadata), preferred first."""

    protocols: tuple[tuple[bytes, bytes], ...]
    assignment: bytes = b""


class MemberState(msgspec.Struct, frozen=True):
    """A member of a group (O4).

    Attributes:
        assigned: For each assigned partition, the member epoch from which the member may commit offsets for it.
        session_ms: The session timeout. It never changes, so a new coordinator cannot expire the member earlier than
            the previous coordinator promised.
        left_temporarily: Set for a static member that left with member epoch -2. It may not commit, and only a member
            with the same instance id can replace it.
    """

    member_id: bytes
    epoch: int
    assigned: Mapping[PartitionKey, int]
    topics: tuple[str, ...]
    rebalance_timeout_ms: int
    session_ms: int
    instance: bytes | None = None
    client_id: str = ""
    host: str = ""
    left_temporarily: bool = False
    kafka: KafkaMember | None = None
    classic: ClassicMember | None = None
    """Set for a member that uses the classic protocol. `epoch`, `assigned` and `topics` are then unused."""

    def resolve_epoch(self, short_epoch: int) -> int | None:
        """Convert the 32-bit epoch `short_epoch`, as sent by this KIP-848 member, back to the full member epoch.

        This is the inverse of `kafka_member_epoch`. Returns None if `short_epoch` is not positive, if the epoch
        predates the join, or if this is not a KIP-848 member.
        """
        epoch = self.epoch - (kafka_member_epoch(self.epoch) - short_epoch) % MAX_KAFKA_MEMBER_EPOCH
        return epoch if short_epoch > 0 and self.kafka is not None and epoch >= self.kafka.joined else None


NO_MEMBERS: PersistentMap[bytes, MemberState] = PersistentMap()
NO_INSTANCES: PersistentMap[bytes, bytes] = PersistentMap()
NO_OWNERS: PersistentMap[PartitionKey, bytes] = PersistentMap()
NO_OFFSETS: PersistentMap[PartitionKey, OffsetEntry] = PersistentMap()
NO_DELETED_TOPICS: PersistentMap[str, tuple[int, int]] = PersistentMap()
NO_ENDS: PersistentMap[PartitionKey, int] = PersistentMap()
NO_CONFIGS: Mapping[str, str] = MappingProxyType({})


class GroupState(msgspec.Struct, frozen=True, dict=True):
    """A consumer group.

    Attributes:
        owners: The member id for each assigned partition; the inverse of the members' `assigned`.
        instances: The member id for each static member's instance id.
        emptied_ms: When the last member left, or 0 if the group never had members. See also `is_unused`.
        deleted_topics: Name -> (topic id, deletion time) of the topics that the group consumed and that have not been
            recreated.
    """

    members: PersistentMap[bytes, MemberState] = NO_MEMBERS
    offsets: PersistentMap[PartitionKey, OffsetEntry] = NO_OFFSETS
    owners: PersistentMap[PartitionKey, bytes] = NO_OWNERS
    instances: PersistentMap[bytes, bytes] = NO_INSTANCES
    configs: Mapping[str, str] = NO_CONFIGS
    emptied_ms: int = 0
    deleted_topics: PersistentMap[str, tuple[int, int]] = NO_DELETED_TOPICS
    classic: Generation | None = None
    """Set if the current or last members use the classic protocol."""
    classic_index: int = 0
    """The Raft index of the last `SetClassicGroup` command that changed this group, or 0 if there was none."""
    share: bool = False
    """Whether this is a share group (Q12)."""
    pauses: tuple[Pause, ...] = ()
    """The operators' pauses, oldest first (O12)."""
    unapplied_pauses: int = 0
    """The Raft index at which `pauses` changed, until a classic group has rebalanced for that change. Otherwise 0."""
    ends: PersistentMap[PartitionKey, int] = NO_ENDS
    """Where each partition ended when the group first subscribed to it during a pause, until it has an offset (O12)."""

    @property
    def has_only_consumers(self) -> bool:
        """Whether the group's members, if any, are plain consumers.

        One classic member stands for all, because they have the same protocol type and a protocol in common.
        """
        member = next(iter(self.members.values()), None)
        if member is None or member.classic is None or self.classic is None:
            return not self.share
        return is_consumer(self.classic.protocol_type, member.classic.protocols)

    @property
    def is_unused(self) -> bool:
        """Whether the group has no members, offsets, deleted topics, pauses or ends.

        For such a group, `emptied_ms` is the time of the group's last change.
        """
        return not (len(self.offsets) or len(self.members) or len(self.deleted_topics) or self.pauses or len(self.ends))

    @cached_property
    def last_active_ms(self) -> int:
        """The time of the latest commit, or when the last member left if that is later."""
        return max([self.emptied_ms, *[entry.time_ms for entry in self.offsets.values()]])

    def differs_only_in_offsets(self, other: GroupState | None) -> bool:
        """Whether both states share everything except the committed offsets."""
        return other is not None and other.members is self.members and replace(other, offsets=self.offsets) == self

    def subscribes_to(self, topic: str) -> bool:
        """Whether any member subscribes to the topic."""
        return any(topic in member.topics for member in self.members.values())

    def expired_topics(self, before_ms: int) -> dict[int, str]:
        """Return id -> name of the deleted topics that can be forgotten.

        A topic qualifies if no member subscribes to it, and if both its deletion and `emptied_ms` precede `before_ms`.
        """
        return {
            topic_id: name
            for name, (topic_id, time_ms) in self.deleted_topics.items()
            if max(time_ms, self.emptied_ms) < before_ms and not self.subscribes_to(name)
        }


NO_GROUP = GroupState()
"""Stands in for a group that does not exist."""
FIRST_COORDINATOR_EPOCH = 1


class OffsetsPartition(msgspec.Struct, frozen=True):
    """A partition of `__consumer_offsets`.

    `epochs` holds (leader epoch, first log offset) in increasing order. `size` is the estimated memory use of the
    groups in bytes, the sum of their `total_group_cost`. `reserved` is the number of bytes set aside for the offsets
    that open transactions will commit (T6).
    """

    number: int
    coordinator: int | None
    leader_epoch: int
    next_offset: int = 0
    epochs: tuple[tuple[int, int], ...] = ()
    groups: PersistentMap[bytes, GroupState] = PersistentMap()
    tombstones: Tombstones = NO_TOMBSTONES
    size: int = 0
    reserved: int = 0


class GroupsImage(msgspec.Struct, frozen=True):
    """All groups. `topic_id` is the id of the topic `__consumer_offsets`."""

    topic_id: int
    partitions: tuple[OffsetsPartition, ...]

    @property
    def size(self) -> int:
        """The estimated memory use of all groups in bytes."""
        return sum(partition.size for partition in self.partitions)

    def partition_of(self, group: bytes) -> OffsetsPartition:
        """Return the offsets partition that holds the group (O5)."""
        return self.partitions[crc32(group) % len(self.partitions)]

    def group(self, group: bytes) -> GroupState | None:
        """Return the group if it exists."""
        return self.partition_of(group).groups.get(group)

    def with_partitions(self, changed: Mapping[int, OffsetsPartition]) -> GroupsImage:
        """Return a copy with the given partitions replaced."""
        partitions = tuple(changed.get(partition.number, partition) for partition in self.partitions)
        return GroupsImage(self.topic_id, partitions)


def subscription_of(member: MemberState | None) -> tuple[str, ...]:
    """Return the sorted topics that a member subscribes to, whichever protocol it uses."""
    if member is None:
        return ()
    if member.classic is None or not member.classic.protocols:
        return tuple(sorted(member.topics))
    return tuple(sorted(decode_subscription(member.classic.protocols[0][1]) or ()))


def entry_cost(entry: OffsetEntry) -> int:
    """Estimate the memory use of a committed offset in bytes."""
    return _OFFSET_COST + len(entry.metadata) + (0 if entry.share is None else _SHARE_COST + entry.share.size)


def offset_cost(metadata: bytes) -> int:
    """Return the `entry_cost` of an offset with this metadata."""
    return _OFFSET_COST + len(metadata)


def member_cost(member: MemberState) -> int:
    """Estimate the memory use of a member in bytes."""
    names = len(member.member_id) + len(member.instance or b"") + len(member.client_id) + len(member.host)
    cost = 1_000 + 2 * names + 250 * len(member.assigned) + sum(80 + len(topic) for topic in member.topics)
    if member.kafka is not None:
        subscription = member.kafka.subscription
        cost += len(subscription.pattern) + sum(80 + len(topic) for topic in subscription.topics)
    if member.classic is not None:
        cost += len(member.classic.assignment) + sum(120 + len(n) + len(data) for n, data in member.classic.protocols)
    return cost


def pauses_cost(pauses: Iterable[Pause]) -> int:
    """Estimate the memory use of pauses in bytes."""
    cost = 0
    for pause in pauses:
        scopes = (*pause.topics.items(), *pause.resumed.items())
        cost += 500 + len(pause.user) + len(pause.reason) + sum(80 + len(member) for member in pause.late)
        cost += sum(150 + len(topic) + 40 * len(numbers) for topic, numbers in scopes)
    return cost


def group_cost(group_id: bytes, group: GroupState) -> int:
    """Estimate the memory use of a group in bytes, without its members, offsets, deleted topics, pauses and ends."""
    return 800 + 2 * len(group_id) + sum(120 + len(key) + len(value) for key, value in group.configs.items())


def total_group_cost(group_id: bytes, group: GroupState) -> int:
    """Estimate the total memory use of a group in bytes."""
    members = sum(member_cost(member) for member in group.members.values())
    offsets = sum(entry_cost(entry) for entry in group.offsets.values())
    deleted_topics = DELETED_TOPIC_COST * len(group.deleted_topics)
    pauses = pauses_cost(group.pauses) + END_COST * len(group.ends)
    return group_cost(group_id, group) + members + offsets + deleted_topics + pauses
