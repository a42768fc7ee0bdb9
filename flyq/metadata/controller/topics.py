"""The controller's handlers for topic commands (M7, and M5 for min.insync.replicas).

A handler receives the current metadata and the command's Raft index, and returns metadata records and a reply.
"""

from __future__ import annotations

from types import MappingProxyType

import msgspec

from flyq.metadata.commands.commands import AddPartitions, AlterTopicConfigs, CreateTopic, DeleteTopic
from flyq.metadata.commands.reply import Reply
from flyq.metadata.controller.configs import altered_configs, check_share_delay, checked_configs
from flyq.metadata.controller.decision import Decision, apply_min_insync, change_isr
from flyq.metadata.controller.group_topics import partitions_added, topic_created, topic_deleted
from flyq.metadata.controller.placement import place, position_after_leader
from flyq.metadata.controller.remote_logs import check_tiering, end_tiering
from flyq.metadata.image.group_image import OFFSETS_TOPIC
from flyq.metadata.image.image import MetadataImage, PartitionState, TopicState, min_insync_of
from flyq.metadata.image.records import ConfigsChanged, PartitionsAdded, Record, TopicCreated, TopicDeleted
from flyq.model.errors import (
    InternalTopic,
    InvalidPartitions,
    InvalidReplicationFactor,
    InvalidRequest,
    MetadataConflict,
    NotEnoughBrokers,
    TopicExists,
    UnknownTopicId,
)
from flyq.model.feature_levels import KAFKA_LEVEL, RESTORE_LEVEL, UNDERSCORE_TOPICS_LEVEL
from flyq.model.limits import MAX_PARTITIONS_PER_CLUSTER, MAX_PARTITIONS_PER_TOPIC
from flyq.model.names import check_topic_name, is_internal
from flyq.model.settings.tiered_config import is_tiered
from flyq.model.settings.topic_config import FROZEN, RESTORE_INCOMPLETE, RESTORED_FROM


def create_topic(image: MetadataImage, index: int, command: CreateTopic) -> Decision:
    """Create a topic whose id is the command's Raft index (M7). Fails if the name is in use."""
    name = check_topic_name(command.name)
    if is_internal(name):
        raise InternalTopic(f"the name {name!r} is reserved for an internal topic")
    if image.feature_level < feature_level_for_name(name):
        raise InternalTopic(
            f"the name {name!r} needs feature level {feature_level_for_name(name)}; upgrade all brokers first"
        )
    if (existing := image.topic(name)) is not None:
        raise TopicExists(f"topic {name!r} already exists", {"topic_id": existing.topic_id})
    if not 1 <= command.partitions <= MAX_PARTITIONS_PER_TOPIC:
        raise InvalidPartitions(
            f"a topic must have 1 to {MAX_PARTITIONS_PER_TOPIC} partitions, not {command.partitions}"
        )
    _check_partition_limit(image, command.partitions)
    brokers = len(image.assignable_brokers)
    if not 1 <= command.replication_factor <= brokers:
        raise InvalidReplicationFactor(
            f"the replication factor must be from 1 to {brokers} (the number of brokers), not "
            f"{command.replication_factor}"
        )
    configs = MappingProxyType(_initial_configs(image, command))
    empty = TopicState(name, index, configs, (), command.time_ms)
    assignable_brokers = image.assignable_brokers
    replicas = place(assignable_brokers, image.partition_count, command.partitions, command.replication_factor)
    if command.replicas is not msgspec.UNSET:
        replicas = _checked_assignment(image, command.replicas, command.partitions, command.replication_factor)
    topic = msgspec.structs.replace(empty, partitions=_new_partitions(image, empty, 0, replicas))
    # Commit offset 0 for groups that consumed an earlier topic of this name, so that they miss no record of this one.
    offsets = topic_created(image, index, topic)
    return (TopicCreated(topic), *offsets), Reply({"topic_id": index, "partitions": command.partitions})


def feature_level_for_name(name: str) -> int:
    """Return the cluster feature level that is needed to create a topic with this name."""
    return UNDERSCORE_TOPICS_LEVEL if name.startswith("__") and not is_internal(name) else 1


def _initial_configs(image: MetadataImage, command: CreateTopic) -> dict[str, str]:
    configs = dict(command.configs)
    # A backup restore marks its topics with these keys. They are not settings, so they bypass validation.
    allowed = (RESTORED_FROM, RESTORE_INCOMPLETE) if image.feature_level >= RESTORE_LEVEL else ()
    markers = {key: configs.pop(key) for key in allowed if key in configs}
    check_share_delay(configs := checked_configs(configs, image.feature_level))
    return dict(sorted((configs | markers).items()))


def delete_topic(image: MetadataImage, index: int, command: DeleteTopic) -> Decision:
    topic = require_topic(image, command.topic_id)
    offsets = topic_deleted(image, index, topic, command.time_ms)
    return (TopicDeleted(topic.topic_id), *offsets, *end_tiering(image, index, topic)), Reply(
        {"topic_id": topic.topic_id}
    )


def alter_topic_configs(image: MetadataImage, index: int, command: AlterTopicConfigs) -> Decision:
    """Compare-and-set the configuration. If min.insync.replicas changes, recompute the affected ELRs (M0, M5)."""
    topic = require_topic(image, command.topic_id)
    configs = altered_configs(topic.configs, command, f"topic {topic.name!r}", image.feature_level)
    check_share_delay(configs)
    check_tiering(image, topic.topic_id, topic.configs, configs)
    if configs == topic.configs:
        return (), Reply({"configs": configs})
    records: list[Record] = [ConfigsChanged(topic.topic_id, configs)]
    records += apply_min_insync(image, topic, {**image.configs, **configs})
    if not is_tiered(configs):
        records += end_tiering(image, index, topic)
    return tuple(records), Reply({"configs": configs})


def add_partitions(image: MetadataImage, index: int, command: AddPartitions) -> Decision:
    topic = require_topic(image, command.topic_id)
    if topic.configs.get(RESTORED_FROM) == FROZEN:  # its copy would lack the new partitions (M14)
        raise InvalidRequest(f"topic {topic.name!r} is being replaced; finish the restore first")
    count = len(topic.partitions)
    if count != command.expected_count:
        raise MetadataConflict(
            f"topic {topic.name!r} has {count} partitions, expected {command.expected_count}; describe it and retry",
            {"partitions": count},
        )
    if not count < command.count_total <= MAX_PARTITIONS_PER_TOPIC:
        raise InvalidPartitions(
            f"topic {topic.name!r} has {count} partitions; the new count must be higher and at most "
            f"{MAX_PARTITIONS_PER_TOPIC}, not {command.count_total}"
        )
    _check_partition_limit(image, command.count_total - count)
    brokers = image.assignable_brokers
    if topic.replication_factor > len(brokers):
        raise InvalidReplicationFactor(
            f"topic {topic.name!r} needs {topic.replication_factor} brokers, but only {len(brokers)} are not draining"
        )
    first = position_after_leader(brokers, topic.partitions[-1].replicas[0], image.partition_count)
    replicas = place(brokers, first, command.count_total - count, topic.replication_factor)
    if command.replicas is not msgspec.UNSET:
        replicas = _checked_assignment(image, command.replicas, command.count_total - count, topic.replication_factor)
    partitions = _new_partitions(image, topic, count, replicas)
    # Commit offset 0 in the new partitions for the groups that consume the topic, so that they miss no record.
    offsets = partitions_added(image, index, topic, command.count_total)
    return (PartitionsAdded(topic.topic_id, partitions), *offsets), Reply({"partitions": command.count_total})


def _checked_assignment(
    image: MetadataImage, assignment: list[list[int]], count: int, factor: int
) -> list[tuple[int, ...]]:
    if image.feature_level < KAFKA_LEVEL:
        raise InvalidRequest(f"replica assignments need feature level {KAFKA_LEVEL}; upgrade all brokers first")
    if len(assignment) != count:
        raise InvalidReplicationFactor(
            f"the replica assignment lists {len(assignment)} partitions, but {count} are being created"
        )
    assignable_brokers = {broker.broker_id for broker in image.assignable_brokers}
    for replicas in assignment:
        if not len(replicas) == len(assignable_brokers.intersection(replicas)) == factor:
            raise InvalidReplicationFactor(
                f"each partition needs {factor} distinct brokers out of {sorted(assignable_brokers)}, "
                f"not {replicas[:20]}"
            )
    return [tuple(replicas) for replicas in assignment]


def _new_partitions(
    image: MetadataImage, topic: TopicState, first: int, assignment: list[tuple[int, ...]]
) -> tuple[PartitionState, ...]:
    """Build partitions numbered from `first` (M7).

    Each starts leaderless in epoch 0. `change_isr` then reduces its ISR to the unfenced replicas and elects a leader in
    epoch 1.
    """
    fenced, configs = image.fenced, image.effective_configs(topic)
    partitions = []
    for number, replicas in enumerate(assignment, first):
        unfenced = [broker for broker in replicas if broker not in fenced]
        if not unfenced:
            raise NotEnoughBrokers(f"none of brokers {list(replicas)} is live; partition {number} would have no leader")
        leaderless = PartitionState(topic.topic_id, number, replicas, replicas, (), None, 0, 0)
        partitions.append(change_isr(image, leaderless, unfenced, min_insync_of(configs, len(replicas))))
    return tuple(partitions)


def require_topic(image: MetadataImage, topic_id: int) -> TopicState:
    """Return a topic that commands may change. Raises `InternalTopic` or `UnknownTopicId`."""
    topic = image.topic_by_id(topic_id)
    if image.groups is not None and image.groups.topic_id == topic_id:
        raise InternalTopic(f"topic {OFFSETS_TOPIC!r} is internal and cannot be changed")
    if topic is None:
        raise UnknownTopicId(f"topic id {topic_id} does not exist; the topic was deleted or recreated")
    return topic


def _check_partition_limit(image: MetadataImage, added: int) -> None:
    if image.partition_count + added > MAX_PARTITIONS_PER_CLUSTER:
        raise InvalidPartitions(
            f"the cluster has {image.partition_count} partitions; {added} more would exceed the limit of "
            f"{MAX_PARTITIONS_PER_CLUSTER}"
        )
