"""Topic metadata for `__consumer_offsets`.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from flyq.metadata.image.group_image import OFFSETS_TOPIC
from flyq.metadata.image.image import MetadataImage, PartitionState, TopicState


def offsets_topic(image: MetadataImage) -> TopicState | None:
    """Describe `__consumer_offsets` as an ordinary topic, or return None before the first group exists.

    The group coordinators appear as the partition leaders. Every broker appears as a replica, because committed offsets
    are stored in the cluster metadata, which every broker has (O5).
    """
    groups = image.groups
    if groups is None:
        return None
    all_brokers = tuple(sorted(image.brokers))
    live = tuple(broker for broker in all_brokers if broker not in image.fenced)
    return TopicState(
        OFFSETS_TOPIC,
        groups.topic_id,
        # Override the cluster defaults: an offset commit is a metadata write, so it needs no in-sync replicas.
        {"cleanup.policy": "compact", "flush.policy": "os", "min.insync.replicas": "1"},
        tuple(
            PartitionState(groups.topic_id, p.number, all_brokers, live, (), p.coordinator, p.leader_epoch, 0)
            for p in groups.partitions
        ),
    )


def topic_named(image: MetadataImage, name: str) -> TopicState | None:
    """Find a topic by name, including the offsets topic."""
    return offsets_topic(image) if name == OFFSETS_TOPIC else image.topic(name)


def name_of_id(image: MetadataImage, topic_id: int) -> str | None:
    """Find a topic's name by id, including the offsets topic."""
    topic = image.topic_by_id(topic_id)
    if topic is not None:
        return topic.name
    return OFFSETS_TOPIC if image.groups is not None and image.groups.topic_id == topic_id else None


def topic_names(image: MetadataImage) -> list[str]:
    """Return all topic names, sorted, including the offsets topic."""
    return sorted([OFFSETS_TOPIC, *image.topics]) if image.groups is not None else list(image.topics)
