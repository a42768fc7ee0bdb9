"""The pending group changes of one command, layered over the immutable metadata image."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cached_property

from msgspec.structs import replace

from flyq.metadata.image.group_configs import ASSIGNOR
from flyq.metadata.image.group_image import (
    DELETED_TOPIC_COST,
    END_COST,
    NO_GROUP,
    GroupState,
    MemberState,
    OffsetEntry,
    OffsetsPartition,
    PartitionKey,
    entry_cost,
    group_cost,
    member_cost,
    pauses_cost,
)
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.records import GroupsChanged, WrittenOffset
from flyq.model.errors import GroupFull
from flyq.model.feature_levels import UNUSED_GROUPS_LEVEL
from flyq.model.limits import MAX_OFFSETS_PARTITION_BYTES
from flyq.model.messages.pause import Pause


class PartitionDraft:
    """The pending changes that the command at Raft `index` makes to one partition of `__consumer_offsets`."""

    def __init__(self, partition: OffsetsPartition, index: int) -> None:
        self.index = index
        self.leader_epoch = partition.leader_epoch
        self.size_delta = 0
        """The change in the estimated size of the partition's groups, in bytes."""
        self.reserved = partition.reserved
        """The bytes reserved for the offsets of open transactions, so that a commit cannot run out of room (T6)."""
        self.written: list[WrittenOffset] = []
        self.offsets: dict[bytes, dict[PartitionKey, OffsetEntry | None]] = {}
        """The changed offsets of each group that the command has named, with or without a draft. None deletes one."""
        self._before = partition
        self._groups: dict[bytes, GroupDraft] = {}

    @property
    def next_offset(self) -> int:
        """The offset that the next record in this `__consumer_offsets` partition will get."""
        return self._before.next_offset + len(self.written)

    def group(self, group_id: bytes) -> GroupDraft:
        """Return the draft of a group, which need not exist yet."""
        draft = self._groups.get(group_id)
        if draft is None:
            draft = self._groups[group_id] = GroupDraft(group_id, self.stored(group_id), self)
        return draft

    def stored(self, group_id: bytes) -> GroupState:
        """Return a group as it was before the command, or `NO_GROUP`. Commits are checked against this state."""
        if group_id not in self.offsets:
            self.offsets[group_id] = {}
        return self._before.groups.get(group_id, NO_GROUP)

    def entry(self, group_id: bytes, stored: GroupState, key: PartitionKey) -> OffsetEntry | None:
        """Return a group's committed offset of a partition, if any. `stored` is the result of `stored`."""
        changed = self.offsets[group_id]
        return changed[key] if key in changed else stored.offsets.get(key)

    def overwrite(self, group_id: bytes, key: PartitionKey, current: OffsetEntry | None, entry: OffsetEntry) -> bool:
        """Replace a consumer group's `current` offset if nothing else changes, not even the size of the group.

        Nearly every commit is of this kind, and needs no draft of its group. Return False if the caller must use
        `GroupDraft.write` instead.
        """
        if current is None or len(entry.metadata) != len(current.metadata) or group_id in self._groups:
            return False
        self.offsets[group_id][key] = entry
        self.written.append(WrittenOffset(group_id, key[0], key[1], entry, entry.time_ms))
        return True

    def has_capacity(self, extra_bytes: int) -> bool:
        """Whether the partition's group state can grow by `extra_bytes` bytes."""
        used = self._before.size + self.size_delta + self.reserved
        return extra_bytes <= 0 or used + extra_bytes <= MAX_OFFSETS_PARTITION_BYTES

    def check_capacity(self, extra_bytes: int) -> None:
        """Raise `GroupFull` if `extra_bytes` bytes would take the partition's group state over its limit."""
        if extra_bytes > 0 and not self.has_capacity(extra_bytes):
            raise GroupFull(
                f"the group state in __consumer_offsets partition {self._before.number} has reached the limit of "
                f"{MAX_OFFSETS_PARTITION_BYTES} bytes; delete unused groups"
            )

    def record(self, image: MetadataImage, tombstones_below: int = 0) -> tuple[GroupsChanged, ...]:
        """Return the metadata record of the pending changes, or an empty tuple if there are none.

        This ends the draft. A non-zero `tombstones_below` also expires the tombstones below that log offset.
        """
        # The group drafts refer to this one. Left in that cycle, they would all need the garbage collector.
        drafts = self._groups
        del self._groups
        groups: list[tuple[bytes, GroupState | None]] = []
        size = self._before.size + self.size_delta
        # A group with no members, offsets or settings is kept only while the partition is at most half full, so that
        # such groups cannot use up the capacity that active groups need.
        has_spare_capacity = size <= MAX_OFFSETS_PARTITION_BYTES // 2
        for group_id, offsets in self.offsets.items():
            if group_id not in drafts:
                if offsets:
                    stored = self._before.groups[group_id]
                    groups.append((group_id, replace(stored, offsets=stored.offsets.changed(offsets))))
                continue
            draft = drafts[group_id]
            keep = (has_spare_capacity and draft.before is not None) or draft.is_configured
            after = draft.after(keep_unused=keep and image.feature_level >= UNUSED_GROUPS_LEVEL)
            if after is not draft.before:
                groups.append((group_id, after))
                if after is None or draft.before is None or after.configs is not draft.before.configs:
                    size += _cost(group_id, after) - _cost(group_id, draft.before)
        if not groups and not self.written and not tombstones_below and self.reserved == self._before.reserved:
            return ()
        partition = self._before
        return (
            GroupsChanged(
                partition.number,
                tuple(groups),
                size,
                partition.next_offset,
                partition.leader_epoch,
                tuple(self.written),
                tombstones_below,
                self.reserved,
            ),
        )


def _cost(group_id: bytes, group: GroupState | None) -> int:
    return group_cost(group_id, group) if group is not None else 0


class GroupDraft:
    """The pending changes of one group."""

    def __init__(self, group_id: bytes, base: GroupState, partition: PartitionDraft) -> None:
        self.group_id = group_id
        self.before = None if base is NO_GROUP else base
        self._base = base
        self._partition = partition
        self._members: dict[bytes, MemberState | None] = {}
        self._offsets = partition.offsets[group_id]
        self._owners: dict[PartitionKey, bytes | None] = {}
        self._instances: dict[bytes, bytes | None] = {}
        self._deleted_topics = base.deleted_topics
        self.member_count = len(base.members)
        self.configs = base.configs
        self.classic = base.classic
        """The group's generation, if its current or last members use the classic protocol."""
        self.classic_index = base.classic_index
        """The Raft index of the last `SetClassicGroup` command."""
        self.share = base.share
        self.pauses = base.pauses
        self.unapplied_pauses = base.unapplied_pauses
        self._ends: dict[PartitionKey, int | None] = {}
        self._emptied_ms = base.emptied_ms
        self._changed_ms = 1
        """The time of this change, which `after` stores as the `emptied_ms` of an unused group. It is at least 1,
        because a snapshot that contains an unused group with an `emptied_ms` of 0 is rejected as corrupt."""
        self._remove_if_unused = False

    def configure(self, configs: Mapping[str, str], time_ms: int) -> None:
        """Replace the configuration. Raises `GroupFull` if there is no room for a new group."""
        if self.before is None:
            self._partition.check_capacity(group_cost(self.group_id, GroupState(configs=configs)))
        self.configs, self._changed_ms = configs, max(self._changed_ms, time_ms)

    @property
    def is_configured(self) -> bool:
        """Whether the group has settings.

        The assignor setting counts only if this command changed the configuration. An assignor stored earlier may have
        been set implicitly by a joining member.
        """
        if not self.configs:
            return False
        changed = self.configs is not self._base.configs
        return any(changed or key != ASSIGNOR for key in self.configs)

    def remove_if_unused(self) -> None:
        """Remove the group with this command, unless it has members, offsets, pauses, ends or deleted topics."""
        self._remove_if_unused = True

    def set_pauses(self, pauses: tuple[Pause, ...], time_ms: int) -> None:
        """Change which partitions are paused. Raises `GroupFull` if there is no room for another pause."""
        if len(pauses) > len(self.pauses):
            self._partition.check_capacity(pauses_cost(pauses) - pauses_cost(self.pauses))
        self.store_pauses(pauses)
        self.unapplied_pauses = self._partition.index
        if not self.member_count:  # the time of a pause does not count towards the offsets' retention
            self._emptied_ms = max(self._emptied_ms, time_ms, 1)

    def store_pauses(self, pauses: tuple[Pause, ...]) -> None:
        """Replace the pauses, without asking a classic group to rebalance."""
        self._partition.size_delta += pauses_cost(pauses) - pauses_cost(self.pauses)
        self.pauses = pauses

    # -- members --------------------------------------------------------------------------------------------

    def member(self, member_id: bytes) -> MemberState | None:
        """Return the member with this id, if any."""
        if self._members and member_id in self._members:
            return self._members[member_id]
        return self._base.members.get(member_id)

    @cached_property
    def had_kafka_members(self) -> bool:
        """Whether a Kafka client was a member before this command."""
        return any(member.kafka or member.classic for member in self._base.members.values())

    def static_member(self, instance: bytes) -> MemberState | None:
        """Return the static member with this instance id, if any."""
        member_id = self._instances[instance] if instance in self._instances else self._base.instances.get(instance)
        return None if member_id is None else self.member(member_id)

    def owner(self, key: PartitionKey) -> bytes | None:
        """Return the id of the member to which the partition is assigned, if any."""
        return self._owners[key] if key in self._owners else self._base.owners.get(key)

    def set_member(self, member: MemberState) -> None:
        """Add or replace a member. Raises `GroupFull`."""
        before = self.member(member.member_id)
        extra_bytes = member_cost(member) - (member_cost(before) if before else 0)
        self._partition.check_capacity(extra_bytes + (0 if self.before else 1_000))  # 1,000 bytes for a new group
        self._partition.size_delta += extra_bytes
        self._update_owners(member.member_id, before.assigned if before else {}, member.assigned)
        if before is None:
            self.member_count += 1
        if member.instance is not None:
            self._instances[member.instance] = member.member_id
        self._members[member.member_id] = member

    def remove_member(self, member: MemberState, time_ms: int) -> None:
        """Remove a member, which must be in the group."""
        self._partition.size_delta -= member_cost(member)
        self._update_owners(member.member_id, member.assigned, {})
        self._members[member.member_id] = None
        if member.instance is not None:
            self._instances[member.instance] = None
        self.member_count -= 1
        if not self.member_count:
            self._emptied_ms = max(time_ms, 1)

    def _update_owners(
        self, member_id: bytes, before: Mapping[PartitionKey, int], after: Mapping[PartitionKey, int]
    ) -> None:
        for key in before:
            if key not in after:
                self._owners[key] = None
        for key in after:
            if key not in before:
                self._owners[key] = member_id

    # -- offsets --------------------------------------------------------------------------------------------

    def entry(self, key: PartitionKey) -> OffsetEntry | None:
        """Return the committed offset of a partition, if any."""
        return self._partition.entry(self.group_id, self._base, key)

    @property
    def emptied_ms(self) -> int:
        """The time at which the last member left."""
        return self._emptied_ms

    def keys_of_topic(self, topic_id: int) -> Iterator[PartitionKey]:
        """Iterate over the topic's partitions that had a committed offset before this command."""
        return (key for key in self._base.offsets if key[0] == topic_id)

    def committed_partitions(self) -> list[PartitionKey]:
        """Return the partitions that had a committed offset before this command.

        They are sorted, so that every broker writes their records in the same order.
        """
        return sorted(self._base.offsets)

    def write(self, key: PartitionKey, entry: OffsetEntry, *, checked: bool = False) -> None:
        """Store a committed offset. Its `log_offset` must be `PartitionDraft.next_offset`.

        Raises `GroupFull` if there is no room. Set `checked` if the room has already been checked or reserved.
        """
        before = self.entry(key)
        extra_bytes = len(entry.metadata) - len(before.metadata) if before else entry_cost(entry)
        if self.share and before:
            extra_bytes = entry_cost(entry) - entry_cost(before)
        if not checked and (extra_bytes > 0 or self.before is None):
            self._partition.check_capacity(extra_bytes + (0 if self.before else 1_000))  # 1,000 bytes for a new group
        self._partition.size_delta += extra_bytes
        self._offsets[key] = entry
        self.delete_end(key)
        self._partition.written.append(WrittenOffset(self.group_id, key[0], key[1], entry, entry.time_ms))

    def delete_offset(self, key: PartitionKey, time_ms: int) -> None:
        """Delete a committed offset, if it exists, and write a tombstone. Also delete the partition's stored end."""
        self.delete_end(key)
        before = self.entry(key)
        if before is not None:
            self._partition.size_delta -= entry_cost(before)
            self._offsets[key] = None
            self._changed_ms = max(self._changed_ms, time_ms)
            self._partition.written.append(WrittenOffset(self.group_id, *key, None, max(time_ms, before.time_ms)))

    def end(self, key: PartitionKey) -> int | None:
        """Return the partition's entry in `GroupState.ends`, if any."""
        return self._ends[key] if key in self._ends else self._base.ends.get(key)

    def lower_end(self, key: PartitionKey, offset: int) -> None:
        """Store a partition's end, unless a lower one is stored. Raises `GroupFull`."""
        before = self.end(key)
        if before is None:
            self._partition.check_capacity(END_COST)
            self._partition.size_delta += END_COST
        if before is None or offset < before:
            self._ends[key] = offset

    def delete_end(self, key: PartitionKey) -> None:
        """Delete a partition's stored end, if it has one."""
        if self.end(key) is not None:
            self._partition.size_delta -= END_COST
            self._ends[key] = None

    def set_deleted_topic(self, name: str, deleted: tuple[int, int] | None) -> None:
        """Remember the (topic id, time of deletion) of a topic that the group consumed. None forgets it."""
        before = len(self._deleted_topics)
        self._deleted_topics = self._deleted_topics.changed({name: deleted})
        self._partition.size_delta += DELETED_TOPIC_COST * (len(self._deleted_topics) - before)

    # -- outcome --------------------------------------------------------------------------------------------

    def after(self, *, keep_unused: bool) -> GroupState | None:
        """Return the group's new state: `before` itself if nothing changed, or None if the group is removed (O4).

        A group is unused if it has no members, offsets, pauses or ends and remembers no deleted topic. A change that
        leaves the group unused removes it, unless `keep_unused` is set and `remove_if_unused` was not called.
        """
        base = self._base
        if self._remove_if_unused and base.is_unused:
            return None
        unchanged = self.configs is base.configs and self._deleted_topics is base.deleted_topics
        unchanged = unchanged and self.pauses is base.pauses and not self._ends
        if unchanged and self.classic_index == base.classic_index and not self._members and not self._offsets:
            return self.before
        after = GroupState(
            base.members.changed(self._members) if self._members else base.members,
            base.offsets.changed(self._offsets),
            base.owners.changed(self._owners) if self._owners else base.owners,
            base.instances.changed(self._instances) if self._instances else base.instances,
            self.configs,
            self._emptied_ms,
            self._deleted_topics,
            self.classic,
            self.classic_index,
            self.share,
            self.pauses,
            self.unapplied_pauses if self.classic is not None and self.member_count else 0,
            base.ends.changed(self._ends) if self._ends else base.ends,
        )
        if not after.is_unused:
            return after
        if self._remove_if_unused or not keep_unused:
            return None
        return replace(after, emptied_ms=max(self._emptied_ms, self._changed_ms))
