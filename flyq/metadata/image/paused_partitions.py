"""Which partitions of a group are paused, and which members still have them (O12)."""

from __future__ import annotations

from collections.abc import Sequence

from flyq.metadata.image.consumer_protocol import decode_assignment, decode_owned, is_assignment
from flyq.metadata.image.group_image import ClassicMember, GroupState, MemberState, PartitionKey
from flyq.metadata.image.image import MetadataImage
from flyq.model.messages.pause import Pause, is_paused


def is_key_paused(image: MetadataImage, pauses: Sequence[Pause], key: PartitionKey) -> bool:
    """Return whether a pause applies to the partition. None applies to a deleted topic."""
    topic = image.topics_by_id.get(key[0]) if pauses else None
    return topic is not None and is_paused(pauses, topic.name, key[1])


def holders(image: MetadataImage, group: GroupState, pause: Pause) -> list[bytes]:
    """Return the sorted ids of the members that may still consume a partition of the pause.

    Workers own no partitions. If the assignments cannot be read, as in Kafka Streams, every member counts. It also
    does while a classic group awaits assignments, which the coordinator may have accepted before it saw the pause.
    """
    if group.share:
        return []
    is_syncing = group.classic is not None and group.classic.phase == "syncing"
    if not group.has_only_consumers or (is_syncing and group.unapplied_pauses):
        return sorted(group.members)
    return sorted(member_id for member_id, member in group.members.items() if _holds(image, member, pause))


def _holds(image: MetadataImage, member: MemberState, pause: Pause) -> bool:
    if member.classic is not None:
        return _classic_holds(member.classic, pause)
    # An absent static member cannot commit, and its successor does not inherit paused partitions.
    return not member.left_temporarily and any(is_key_paused(image, (pause,), key) for key in member.assigned)


def _classic_holds(member: ClassicMember, pause: Pause) -> bool:
    """A cooperative member commits after the sync that takes its partition, and then joins again without it."""
    if not is_assignment(member.assignment):
        return True
    held = [decode_assignment(member.assignment), *(decode_owned(metadata) for _, metadata in member.protocols)]
    return any(pause.covers(topic, n) for partitions in held for topic, numbers in partitions.items() for n in numbers)


def is_owner(image: MetadataImage, group: GroupState, member_id: bytes, key: PartitionKey) -> bool:
    """Return whether the partition is assigned to the member or, if `member_id` is empty, to any member."""
    if group.classic is None:
        return key in group.owners and member_id in (b"", group.owners[key])
    topic = image.topics_by_id[key[0]].name
    members = [group.members[member_id]] if member_id in group.members else group.members.values()
    return any(m.classic and key[1] in decode_assignment(m.classic.assignment).get(topic, ()) for m in members)
