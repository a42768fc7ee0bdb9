"""The partitions that a consumer group's members are assigned, whichever protocol they use."""

from __future__ import annotations

from collections.abc import Collection

from flyq.metadata.image.consumer_protocol import decode_assignment
from flyq.metadata.image.group_image import GroupState, MemberState, PartitionKey
from flyq.metadata.image.image import MetadataImage
from flyq.model.messages.group import CONSUMER, Generation


def assigned_to(image: MetadataImage, classic: Generation | None, member: MemberState) -> Collection[PartitionKey]:
    """Return a member's partitions. A classic member's assignment is opaque unless the member is a consumer."""
    if classic is None or member.classic is None:
        return member.assigned.keys()
    if classic.protocol_type != CONSUMER:
        return ()
    return {
        (topic.topic_id, number)
        for name, numbers in decode_assignment(member.classic.assignment).items()
        if (topic := image.topic(name)) is not None
        for number in numbers
        if 0 <= number < len(topic.partitions)
    }


def owners_of(image: MetadataImage, group: GroupState) -> dict[PartitionKey, MemberState]:
    """Return the member that has each partition. A queue's workers own none."""
    if group.share or not len(group.members):
        return {}
    return {key: member for member in group.members.values() for key in assigned_to(image, group.classic, member)}


def count_uncommitted(image: MetadataImage, group: GroupState) -> int:
    """Return the number of assigned partitions without a committed offset."""
    return sum(key not in group.offsets and image.topic_by_id(key[0]) is not None for key in owners_of(image, group))
