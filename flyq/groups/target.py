"""Computes a group's target assignment: the partitions that each member should own after rebalancing (O4)."""

from __future__ import annotations

import operator
from collections.abc import Iterable, Mapping, Sequence
from copy import copy

from flyq.groups.assignors import ASSIGNORS, Assignment, Assignor, Candidate
from flyq.metadata.image.group_configs import ASSIGNOR, DEFAULT_ASSIGNOR
from flyq.metadata.image.group_image import GroupState, MemberState, PartitionKey
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.paused_partitions import is_key_paused
from flyq.model.errors import InvalidConfig
from flyq.model.limits import MAX_ASSIGNED_PARTITIONS
from flyq.model.plugin_status import PluginStatus
from flyq.model.registry import WrongResult


def compute_target(
    image: MetadataImage,
    configs: Mapping[str, str],
    subscribers: Sequence[tuple[MemberState, tuple[str, ...]]],
    status: PluginStatus | None = None,
) -> Assignment:
    """Run the group's assignor on (member, topic names) pairs. Topics that do not exist are ignored.

    If a plugin is missing or fails, the default assignor replaces it, and `status` records the failure.
    """
    topics = {names: partition_counts(image, names) for names in dict.fromkeys(names for _, names in subscribers)}
    topic_ids = {names: frozenset(counts) for names, counts in topics.items()}
    candidates = [
        Candidate(member.member_id, member.instance or member.member_id, topic_ids[names], member.assigned)
        for member, names in subscribers
    ]
    counts = {topic_id: count for topic_counts in topics.values() for topic_id, count in topic_counts.items()}
    name = configs.get(ASSIGNOR, DEFAULT_ASSIGNOR)
    if ASSIGNORS.is_built_in(name):
        target = ASSIGNORS.call(name, lambda assignor: assignor(candidates, counts), status)
    else:
        try:
            target = ASSIGNORS.call(name, lambda assignor: _run_plugin(assignor, candidates, counts), status)
        except InvalidConfig:
            target = ASSIGNORS.get(DEFAULT_ASSIGNOR)(candidates, counts)
    return {member: _limit_assignment(keys) for member, keys in target.items()}


def without_paused(image: MetadataImage, group: GroupState, target: Assignment) -> Assignment:
    """Remove the paused partitions from a target, so that no member is assigned them (O12)."""
    if not group.pauses:
        return target
    return {
        member: {key for key in keys if not is_key_paused(image, group.pauses, key)} for member, keys in target.items()
    }


def target_from_metadata(image: MetadataImage, group: GroupState) -> Assignment:
    """Compute the target from the metadata alone, which any broker can do."""
    if group.share:
        return {}
    subscribers = [(member, member.topics) for member in group.members.values()]
    return without_paused(image, group, compute_target(image, group.configs, subscribers))


def shared_partitions(image: MetadataImage, names: Iterable[str]) -> list[PartitionKey]:
    """Return the partitions that a member of a share group reads: all those of its topics (Q12)."""
    counts = sorted(partition_counts(image, names).items())
    return [(topic_id, number) for topic_id, count in counts for number in range(count)][:MAX_ASSIGNED_PARTITIONS]


def partition_counts(image: MetadataImage, names: Iterable[str]) -> dict[int, int]:
    """Return the number of partitions by topic id, for the topics that exist."""
    topics = (image.topic(name) for name in names)
    return {topic.topic_id: len(topic.partitions) for topic in topics if topic is not None}


def assignor_of(configs: Mapping[str, str]) -> str:
    """Return the name of the group's assignor, or of the default assignor if the configured one cannot be loaded."""
    name = configs.get(ASSIGNOR, DEFAULT_ASSIGNOR)
    try:
        ASSIGNORS.get(name)
    except InvalidConfig:
        return DEFAULT_ASSIGNOR
    return name


def _run_plugin(assignor: Assignor, candidates: Sequence[Candidate], counts: Mapping[int, int]) -> Assignment:
    """Call a plugin with copies of the metadata, and return a checked copy of its result. Raises `WrongResult`."""
    copies = [candidate._replace(assigned=copy(candidate.assigned)) for candidate in candidates]
    result = assignor(copies, dict(counts))
    if not isinstance(result, Mapping):
        raise WrongResult(f"it returned {type(result).__name__} instead of a mapping")
    target: Assignment = {}
    assigned: set[PartitionKey] = set()
    for candidate in candidates:
        keys = {(operator.index(topic), operator.index(number)) for topic, number in result.get(candidate.member, ())}
        for topic_id, number in keys:
            if topic_id not in candidate.topics or not 0 <= number < counts[topic_id]:
                raise WrongResult(f"it assigned {topic_id, number}, which is no partition of the member's topics")
        if shared := keys & assigned:
            raise WrongResult(f"it assigned {min(shared)} to two members")
        assigned |= keys
        target[candidate.member] = keys
    return target


def _limit_assignment(keys: set[PartitionKey]) -> set[PartitionKey]:
    """Limit an assignment to the number of partitions that fit in a heartbeat. The rest stay without an owner."""
    return keys if len(keys) <= MAX_ASSIGNED_PARTITIONS else set(sorted(keys)[:MAX_ASSIGNED_PARTITIONS])
