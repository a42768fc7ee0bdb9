"""The controller's handlers for recording a backup, and for replacing a topic with a restored one (M14)."""

from __future__ import annotations

from flyq.metadata.commands.commands import DeleteTopic, FreezeTopic, RecordBackup, ReplaceTopic
from flyq.metadata.commands.reply import Reply
from flyq.metadata.controller.decision import Decision
from flyq.metadata.controller.topics import create_topic, delete_topic, require_topic
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.records import BackupRecorded, ConfigsChanged
from flyq.metadata.image.replay import replay_all
from flyq.model.errors import InvalidRequest, MetadataConflict
from flyq.model.feature_levels import BACKUP_LEVEL
from flyq.model.topic_config import FROZEN, RESTORE_INCOMPLETE, RESTORED_FROM


def record_backup(image: MetadataImage, index: int, command: RecordBackup) -> Decision:
    """Store the backup's time, even if the stored one is later: a clock that ran ahead must not hide newer backups."""
    _check_level(image, "recording a backup")
    return (BackupRecorded(command.time_ms),), Reply({})


def freeze_topic(image: MetadataImage, index: int, command: FreezeTopic) -> Decision:
    """Close a topic to clients for good, so that its records can be copied before it is replaced."""
    _check_level(image, "replacing a topic")
    topic = require_topic(image, command.topic_id)
    configs = {**topic.configs, RESTORED_FROM: FROZEN, RESTORE_INCOMPLETE: "true"}
    return () if configs == topic.configs else (ConfigsChanged(topic.topic_id, configs),), Reply({})


def replace_topic(image: MetadataImage, index: int, command: ReplaceTopic) -> Decision:
    """Delete a frozen topic and create another in one step, so that no client can create that name in between."""
    _check_level(image, "replacing a topic")
    old = require_topic(image, command.topic_id)
    new = command.topic
    if old.configs.get(RESTORED_FROM) != FROZEN or old.name != new.name:
        raise InvalidRequest(f"topic {old.name!r} can be replaced only when frozen, and by a topic of the same name")
    # A new leader may accept a write before its log has the frozen configuration. Any leader change raises this sum.
    if sum(partition.leader_epoch for partition in old.partitions) != command.leader_epochs:
        raise MetadataConflict(f"a leader of topic {old.name!r} changed while its records were copied")
    deleted, _ = delete_topic(image, index, DeleteTopic(old.topic_id, new.time_ms))
    created, reply = create_topic(replay_all(image, index, deleted), index, new)
    return (*deleted, *created), reply


def _check_level(image: MetadataImage, action: str) -> None:
    if image.feature_level < BACKUP_LEVEL:
        raise InvalidRequest(f"{action} needs feature level {BACKUP_LEVEL}; upgrade all brokers first")
