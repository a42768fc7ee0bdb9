"""Topic metadata for `__consumer_offsets`."""

from __future__ import annotations

from flyq.metadata.image.group_image import OFFSETS_TOPIC
from flyq.metadata.image.image import MetadataImage, PartitionState, TopicState


def offsets_topic(image: MetadataImage) -> TopicState | None:
    """`__consumer_offsets` as metadata shows a topic: led by its coordinators, whole on every broker (O5). None before
    the first group."""
    groups = image.groups
    if groups is None:
        return None
    everywhere = tuple(sorted(image.brokers))
    live = tuple(broker for broker in everywhere if broker not in image.fenced)
    return TopicState(
        OFFSETS_TOPIC,
        groups.topic_id,
        # whatever the cluster asks of topics, no replica has to be in sync for a commit: metadata keeps it
        {"cleanup.policy": "compact", "flush.policy": "os", "min.insync.replicas": "1"},
        tuple(
            PartitionState(groups.topic_id, p.number, everywhere, live, (), p.coordinator, p.leader_epoch, 0)
            for p in groups.partitions
        ),
    )


def topic_named(image: MetadataImage, name: str) -> TopicState | None:
    """The topic, FlyQ's own included."""
    return offsets_topic(image) if name == OFFSETS_TOPIC else image.topic(name)


def name_of_id(image: MetadataImage, topic_id: int) -> str | None:
    """The name of the topic, FlyQ's own included."""
    topic = image.topic_by_id(topic_id)
    if topic is not None:
        return topic.name
    return OFFSETS_TOPIC if image.groups is not None and image.groups.topic_id == topic_id else None


def topic_names(image: MetadataImage) -> list[str]:
    """All, FlyQ's own included, sorted."""
    return sorted([OFFSETS_TOPIC, *image.topics]) if image.groups is not None else list(image.topics)
