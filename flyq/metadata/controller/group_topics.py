"""Update consumer groups when a topic is created, expanded or deleted.

A group that consumes the topic gets a start offset, which is a committed offset of 0, for each new partition. The
command that creates the partition also stores that offset, so the group cannot miss the first records.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from flyq.metadata.commands.commands import (
    AddPartitions,
    ContinueStandby,
    CreateTopic,
    DeleteStandby,
    DeleteTopic,
    ReplaceTopic,
)
from flyq.metadata.controller.group_draft import GroupDraft, PartitionDraft
from flyq.metadata.image.group_image import GroupState, OffsetEntry, PartitionKey, subscription_of
from flyq.metadata.image.image import MetadataImage, TopicState
from flyq.metadata.image.records import Record
from flyq.model.errors import GroupFull, InvalidRequest
from flyq.model.feature_levels import KAFKA_LEVEL, START_OFFSETS_LEVEL
from flyq.model.ids import KAFKA_MEMBERS, START_MEMBER
from flyq.model.limits import MIB

MAX_START_OFFSETS = 100_000
"""The most start offsets that one command may write. More would stall every broker and could exceed the size limit
on the stored groups."""
COMMANDS_OVER_GROUPS = (CreateTopic, AddPartitions, DeleteTopic, ReplaceTopic, ContinueStandby, DeleteStandby)
"""The commands that visit every group."""
MANY_GROUPS_BYTES = MIB
"""About 3,000 offsets."""


def has_many_groups(image: MetadataImage) -> bool:
    """Whether `COMMANDS_OVER_GROUPS` can take too long for the event loop."""
    return image.groups is not None and image.groups.size >= MANY_GROUPS_BYTES


def topic_created(image: MetadataImage, index: int, topic: TopicState) -> tuple[Record, ...]:
    """Give start offsets in the new topic to the groups that consumed a deleted topic with the same name."""
    if image.feature_level < START_OFFSETS_LEVEL:
        return ()

    def change(draft: PartitionDraft, group: GroupDraft) -> None:
        group.set_deleted_topic(topic.name, None)
        _start_at_zero(draft, group, topic.topic_id, range(len(topic.partitions)), topic.created_ms)

    return _change_groups(image, index, lambda group: topic.name in group.deleted_topics, change, len(topic.partitions))


def partitions_added(image: MetadataImage, index: int, topic: TopicState, total: int) -> tuple[Record, ...]:
    """Give the groups that consume `topic` start offsets in the partitions being added, up to `total` partitions."""
    if image.feature_level < START_OFFSETS_LEVEL:
        return ()

    def change(draft: PartitionDraft, group: GroupDraft) -> None:
        # The command has no timestamp. Use the time of the group's last commit in the topic, so that the new offsets
        # expire together with the existing ones.
        entries = filter(None, map(group.entry, group.keys_of_topic(topic.topic_id)))
        time_ms = max((entry.time_ms for entry in entries), default=topic.created_ms)
        _start_at_zero(draft, group, topic.topic_id, range(len(topic.partitions), total), time_ms)

    def is_affected(group: GroupState) -> bool:
        return _needs_start_offsets(image, group, topic) or _subscribes_while_paused(group, topic)

    return _change_groups(image, index, is_affected, change, total - len(topic.partitions))


def topic_deleted(image: MetadataImage, index: int, topic: TopicState, time_ms: int) -> tuple[Record, ...]:
    """Remove the topic's committed offsets (M7). Groups remember the topic's name, in case it is recreated."""

    def change(draft: PartitionDraft, group: GroupDraft) -> None:
        for key in sorted(group.keys_of_topic(topic.topic_id)):
            group.delete_offset(key, time_ms)
        for key in _ends_in(group.before, topic) if group.before else ():
            group.delete_end(key)
        # `group.before` is the group's state before this command, which still has the offsets deleted above.
        if (
            image.feature_level >= START_OFFSETS_LEVEL
            and group.before
            and _needs_start_offsets(image, group.before, topic)
        ):
            group.set_deleted_topic(topic.name, (topic.topic_id, time_ms))

    return _change_groups(image, index, lambda group: _consumes(group, topic) or bool(_ends_in(group, topic)), change)


def _ends_in(group: GroupState, topic: TopicState) -> list[PartitionKey]:
    return [key for key in group.ends if key[0] == topic.topic_id]


def _consumes(group: GroupState, topic: TopicState) -> bool:
    """Whether the group has an offset in the topic.

    A subscription does not count: a group that never commits would return to its start offsets on every restart.
    """
    return any(key[0] == topic.topic_id for key in group.offsets)


def _needs_start_offsets(image: MetadataImage, group: GroupState, topic: TopicState) -> bool:
    """Whether the group has an offset in the topic that a Kafka client did not commit.

    Groups of Kafka clients get no start offsets, because they expect `auto.offset.reset` to decide where they start.
    A paused one does get them: at `latest`, it would skip all that a new partition receives until the resume (O12).
    """
    # Each offset is stored with its committer's member id. `KAFKA_MEMBERS` are the reserved ids of Kafka clients.
    ignored = KAFKA_MEMBERS if image.feature_level >= KAFKA_LEVEL and not group.pauses else ()
    return any(key[0] == topic.topic_id and entry.member not in ignored for key, entry in group.offsets.items())


def _subscribes_while_paused(group: GroupState, topic: TopicState) -> bool:
    """A pause can keep a subscriber from making its first commit in the topic (O12)."""
    members = group.members.values() if group.pauses and not group.share else ()
    return any(topic.name in subscription_of(member) for member in members)


def _start_at_zero(draft: PartitionDraft, group: GroupDraft, topic_id: int, numbers: range, time_ms: int) -> None:
    # A full group must not block the topic change. Its consumers get `GroupFull` when they commit.
    with suppress(GroupFull):
        for number in numbers:
            # Offset 0, with no leader epoch or metadata, stored as commit number 1 of a reserved member id.
            entry = OffsetEntry(0, -1, b"", time_ms, START_MEMBER, 1, draft.index, draft.next_offset)
            group.write((topic_id, number), entry)


def _change_groups(
    image: MetadataImage,
    index: int,
    is_affected: Callable[[GroupState], bool],
    change: Callable[[PartitionDraft, GroupDraft], None],
    new_partitions: int = 0,
) -> tuple[Record, ...]:
    affected = [
        (partition, sorted(group_id for group_id, group in partition.groups.items() if is_affected(group)))
        for partition in (image.groups.partitions if image.groups is not None else ())
    ]
    count = sum(len(group_ids) for _, group_ids in affected)
    if count * new_partitions > MAX_START_OFFSETS:
        raise InvalidRequest(
            f"{new_partitions} new partitions for the topic's {count} consumer groups exceed the limit of "
            f"{MAX_START_OFFSETS} start offsets per request; add partitions in smaller steps or delete unused groups"
        )
    records: list[Record] = []
    for partition, group_ids in affected:
        draft = PartitionDraft(partition, index)
        for group_id in group_ids:
            change(draft, draft.group(group_id))
        records += draft.record(image)
    return tuple(records)
