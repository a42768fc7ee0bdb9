"""Computes a group's target assignment: the partitions that each member should own after rebalancing (O4)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from flyq.groups.assignors import ASSIGNORS, Assignment, Candidate
from flyq.metadata.image.group_configs import ASSIGNOR, DEFAULT_ASSIGNOR
from flyq.metadata.image.group_image import GroupState, MemberState, PartitionKey
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import InvalidConfig
from flyq.model.limits import MAX_ASSIGNED_PARTITIONS


def compute_target(
    image: MetadataImage, configs: Mapping[str, str], subscribers: Sequence[tuple[MemberState, tuple[str, ...]]]
) -> Assignment:
    """Run the group's assignor on (member, topic names) pairs. Topics that do not exist are ignored."""
    topics = {names: partition_counts(image, names) for names in dict.fromkeys(names for _, names in subscribers)}
    topic_ids = {names: frozenset(counts) for names, counts in topics.items()}
    candidates = [
        Candidate(member.member_id, member.instance or member.member_id, topic_ids[names], member.assigned)
        for member, names in subscribers
    ]
    counts = {topic_id: count for topic_counts in topics.values() for topic_id, count in topic_counts.items()}
    target = ASSIGNORS.get(assignor_of(configs))(candidates, counts)
    return {member: _limit_assignment(keys) for member, keys in target.items()}


def target_from_metadata(image: MetadataImage, group: GroupState) -> Assignment:
    """Compute the target from the metadata alone, which any broker can do."""
    if group.share:
        return {}
    return compute_target(image, group.configs, [(member, member.topics) for member in group.members.values()])


def shared_partitions(image: MetadataImage, names: Iterable[str]) -> list[PartitionKey]:
    """Return the partitions that a member of a share group reads: all those of its topics (Q12)."""
    counts = sorted(partition_counts(image, names).items())
    return [(topic_id, number) for topic_id, count in counts for number in range(count)][:MAX_ASSIGNED_PARTITIONS]


def partition_counts(image: MetadataImage, names: Iterable[str]) -> dict[int, int]:
    """Return the number of partitions by topic id, for the topics that exist."""
    topics = (image.topic(name) for name in names)
    return {topic.topic_id: len(topic.partitions) for topic in topics if topic is not None}


def assignor_of(configs: Mapping[str, str]) -> str:
    """Return the name of the group's assignor, or of the default assignor if this broker lacks the configured one."""
    name = configs.get(ASSIGNOR, DEFAULT_ASSIGNOR)
    try:
        ASSIGNORS.get(name)
    except InvalidConfig:
        return DEFAULT_ASSIGNOR
    return name


def _limit_assignment(keys: set[PartitionKey]) -> set[PartitionKey]:
    """Limit an assignment to the number of partitions that fit in a heartbeat. The rest stay without an owner."""
    return keys if len(keys) <= MAX_ASSIGNED_PARTITIONS else set(sorted(keys)[:MAX_ASSIGNED_PARTITIONS])
