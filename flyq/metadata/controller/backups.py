"""The controller's handlers for recording a backup, and for replaced (M14), standby (M19) and restored topics (M20)."""

from __future__ import annotations

from msgspec.structs import replace

from flyq.metadata.commands.commands import (
    ContinueStandby,
    DeleteStandby,
    DeleteTopic,
    FreezeTopic,
    RecordBackup,
    ReplaceTopic,
    SkipEpochs,
)
from flyq.metadata.commands.reply import Reply
from flyq.metadata.controller.configs import check_share_delay, checked_configs
from flyq.metadata.controller.decision import Decision, apply_min_insync, changed_partitions
from flyq.metadata.controller.remote_logs import check_tiering
from flyq.metadata.controller.topics import add_partitions, create_topic, delete_topic, require_topic
from flyq.metadata.image.image import MetadataImage, TopicState
from flyq.metadata.image.records import BackupRecorded, ConfigsChanged, Record
from flyq.metadata.image.replay import replay_all
from flyq.model.errors import InvalidRequest, MetadataConflict, TopicExists
from flyq.model.feature_levels import BACKUP_LEVEL, SKIP_EPOCHS_LEVEL, STANDBY_LEVEL, WAITING_CONSUMERS_LEVEL
from flyq.model.settings.topic_config import FROZEN, RESTORE_INCOMPLETE, RESTORED_FROM
from flyq.model.standby import FAILOVER, STANDBY, is_standby, marker_conflict, no_longer_standby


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


def continue_standby(image: MetadataImage, index: int, command: ContinueStandby) -> Decision:
    """Prepare a standby topic for the records of a backup, unless another restore has overtaken this one."""
    topic = _require_standby(image, command.topic_id)
    if conflict := marker_conflict(topic.configs[RESTORED_FROM], command.marker):
        raise TopicExists(f"standby topic {topic.name!r} cannot be continued: {conflict}; run the restore again")
    check_share_delay(configs := checked_configs(command.configs, image.feature_level))
    check_tiering(image, topic.topic_id, topic.configs, configs)
    configs[RESTORED_FROM] = command.backup_id or command.marker
    final = FAILOVER if image.feature_level >= WAITING_CONSUMERS_LEVEL else "true"
    configs[RESTORE_INCOMPLETE] = final if command.backup_id else STANDBY
    records: tuple[Record, ...] = ()
    if configs != topic.configs:
        records = ConfigsChanged(topic.topic_id, configs), *apply_min_insync(image, topic, {**image.configs, **configs})
    if command.added is not None:
        records += add_partitions(replay_all(image, index, records), index, command.added)[0]
    return records, Reply({})


def delete_standby(image: MetadataImage, index: int, command: DeleteStandby) -> Decision:
    topic = _require_standby(image, command.topic_id)
    return delete_topic(image, index, DeleteTopic(topic.topic_id, command.time_ms))


def skip_epochs(image: MetadataImage, index: int, command: SkipEpochs) -> Decision:
    """Start a recovery epoch with the same leaders. A late duplicate does nothing once the topic is open."""
    _check_level(image, "skipping leader epochs", SKIP_EPOCHS_LEVEL)
    topic, epoch = require_topic(image, command.topic_id), command.leader_epoch
    if RESTORE_INCOMPLETE not in topic.configs:
        return (), Reply({})
    states = [
        replace(state, leader_epoch=epoch, recovery_epoch=epoch, partition_epoch=state.partition_epoch + 1)
        if state.leader_epoch < epoch
        else state
        for state in topic.partitions
    ]
    return tuple(changed_partitions(topic, states)), Reply({})


def _require_standby(image: MetadataImage, topic_id: int) -> TopicState:
    _check_level(image, "a standby", STANDBY_LEVEL)
    topic = require_topic(image, topic_id)
    if not is_standby(topic.configs):
        raise no_longer_standby(topic.name)
    return topic


def _check_level(image: MetadataImage, action: str, level: int = BACKUP_LEVEL) -> None:
    if image.feature_level < level:
        raise InvalidRequest(f"{action} needs feature level {level}; upgrade all brokers first")
