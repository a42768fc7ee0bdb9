"""What creating, growing and deleting a topic does to the groups that consume it.

A new partition gets a start offset of 0 in the command that creates it, so no record can be written before it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from flyq.metadata.group_draft import GroupDraft, PartitionDraft
from flyq.metadata.group_image import START_OFFSETS_LEVEL, GroupState, OffsetEntry
from flyq.metadata.image import MetadataImage, TopicState
from flyq.metadata.records import Record
from flyq.model.errors import GroupFull
from flyq.model.ids import START_MEMBER


def topic_created(image: MetadataImage, index: int, topic: TopicState) -> tuple[Record, ...]:
    """Start the groups that consumed an earlier topic of this name at the beginning of the new one."""
    if image.feature_level < START_OFFSETS_LEVEL:
        return ()

    def change(draft: PartitionDraft, group: GroupDraft) -> None:
        group.set_deleted_topic(topic.name, None)
        _start_at_zero(draft, group, topic.topic_id, range(len(topic.partitions)), topic.created_ms)

    return _change_groups(image, index, lambda group: topic.name in group.deleted_topics, change)


def partitions_added(image: MetadataImage, index: int, topic: TopicState, total: int) -> tuple[Record, ...]:
    """Start the groups that consume `topic` at the beginning of the partitions that it is about to get."""
    if image.feature_level < START_OFFSETS_LEVEL:
        return ()

    def change(draft: PartitionDraft, group: GroupDraft) -> None:
        # The command has no time. The new offsets expire together with the topic's others.
        entries = filter(None, map(group.entry, group.keys_of_topic(topic.topic_id)))
        time_ms = max((entry.time_ms for entry in entries), default=topic.created_ms)
        _start_at_zero(draft, group, topic.topic_id, range(len(topic.partitions), total), time_ms)

    return _change_groups(image, index, lambda group: _consumes(group, topic), change)


def topic_deleted(image: MetadataImage, index: int, topic: TopicState, time_ms: int) -> tuple[Record, ...]:
    """Remove the topic's offsets (M7). Its groups remember the name, in case the topic is recreated."""

    def change(draft: PartitionDraft, group: GroupDraft) -> None:
        for key in sorted(group.keys_of_topic(topic.topic_id)):
            group.erase(key, time_ms)
        if image.feature_level >= START_OFFSETS_LEVEL:
            group.set_deleted_topic(topic.name, (topic.topic_id, time_ms))

    return _change_groups(image, index, lambda group: _consumes(group, topic), change)


def _consumes(group: GroupState, topic: TopicState) -> bool:
    return any(key[0] == topic.topic_id for key in group.offsets) or group.subscribes_to(topic.name)


def _start_at_zero(draft: PartitionDraft, group: GroupDraft, topic_id: int, numbers: range, time_ms: int) -> None:
    with suppress(GroupFull):  # must not block topic changes; the consumers report it when they commit
        for number in numbers:
            entry = OffsetEntry(0, -1, b"", time_ms, START_MEMBER, 1, draft.index, draft.next_offset)
            group.write((topic_id, number), entry)


def _change_groups(
    image: MetadataImage,
    index: int,
    is_affected: Callable[[GroupState], bool],
    change: Callable[[PartitionDraft, GroupDraft], None],
) -> tuple[Record, ...]:
    records: list[Record] = []
    for partition in image.groups.partitions if image.groups is not None else ():
        draft = PartitionDraft(partition, index)
        for group_id in sorted(group_id for group_id, group in partition.groups.items() if is_affected(group)):
            change(draft, draft.group(group_id))
        records += draft.record()
    return tuple(records)
