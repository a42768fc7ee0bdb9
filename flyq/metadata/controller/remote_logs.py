"""The controller's handlers for tiered storage (U1, U2, U5, U7, U9, U12)."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import pairwise

from msgspec.structs import replace

from flyq.metadata.commands.remote_commands import (
    AddRemoteObject,
    DropRemoteLog,
    HoldRemoteRemovals,
    OpenRemoteLog,
    RaiseRemoteStart,
    RecordRemoteStore,
    RemoteLogCommand,
    SkipRemoteOffsets,
)
from flyq.metadata.commands.reply import Reply
from flyq.metadata.controller.decision import Decision
from flyq.metadata.image.image import MetadataImage, TopicState
from flyq.metadata.image.records import Record, RemoteChanged
from flyq.model.errors import InvalidConfig, InvalidRequest, MetadataConflict, NotLeader
from flyq.model.feature_levels import TIERED_LEVEL
from flyq.model.ids import PartitionId
from flyq.model.remote_log import RemoteLog, RemoteObject, cluster_prefix
from flyq.model.settings.tiered_config import DELETE_ON_DISABLE, REMOTE_STORAGE, is_tiered
from flyq.model.settings.topic_config import RESTORE_INCOMPLETE


def uses_store(image: MetadataImage) -> bool:
    """Whether a topic is tiered, or the objects of a former one remain."""
    return bool(len(image.remote.retired)) or any(is_tiered(topic.configs) for topic in image.topics_by_id.values())


def record_store(image: MetadataImage, index: int, command: RecordRemoteStore) -> Decision:
    """Return the recorded id, which is another one if two brokers made the first use at the same time."""
    if image.feature_level < TIERED_LEVEL:
        raise InvalidRequest(f"tiered storage needs feature level {TIERED_LEVEL}; upgrade all brokers first")
    if image.remote.store_id and uses_store(image):
        return (), Reply({"store_id": image.remote.store_id})
    return (RemoteChanged(replace(image.remote, store_id=command.store_id)),), Reply({"store_id": command.store_id})


def check_tiering(image: MetadataImage, topic_id: int, before: Mapping[str, str], after: Mapping[str, str]) -> None:
    """Raise `InvalidConfig` if a change of a topic's settings may not start or end its tiering."""
    if is_tiered(before) and not is_tiered(after) and RESTORE_INCOMPLETE in before:  # its copy would seem complete
        raise InvalidConfig(f"{REMOTE_STORAGE} cannot be turned off during a restore or import; delete the topic")
    if is_tiered(before) and not is_tiered(after) and after.get(DELETE_ON_DISABLE) != "true":
        raise InvalidConfig(
            f"turning {REMOTE_STORAGE} off deletes the records that are only in the remote store; "
            f"to allow that, set {DELETE_ON_DISABLE}=true"
        )
    if is_tiered(after) and not is_tiered(before) and any(key.topic_id == topic_id for key in image.remote.retired):
        raise InvalidConfig(
            f"{REMOTE_STORAGE}=true: the topic's earlier objects have yet to be removed from the remote store; "
            "retry later, and check `flyq admin cluster health`; if the store is lost, run `flyq admin store give-up`"
        )


def end_tiering(image: MetadataImage, index: int, topic: TopicState) -> tuple[Record, ...]:
    """Return the records that retire the remote logs of a topic that is deleted, or will not be tiered (U9)."""
    if not is_tiered(topic.configs):
        return ()
    remote = image.remote
    prefixes = {state.id: log.prefix for state in topic.partitions if (log := remote.logs.get(state.id)) is not None}
    logs, retired = remote.logs.changed(dict.fromkeys(prefixes)), remote.retired.changed(prefixes)
    return (RemoteChanged(replace(remote, logs=logs, retired=retired, retired_at=index)),)


def open_log(image: MetadataImage, index: int, command: OpenRemoteLog) -> Decision:
    """A command from before the end of any tiering is refused, because its `start` may have been deleted since."""
    partition = _led_partition(image, command)
    if not is_tiered(image.topics_by_id[command.topic_id].configs) or command.seen_index < image.remote.retired_at:
        raise MetadataConflict(f"the settings of partition {image.partition_name(partition)} have changed")
    _check_store(image)
    if image.remote_log(partition) is not None:
        return (), Reply({})
    prefix = f"{cluster_prefix(image.cluster_id)}/{command.topic_id}/{command.partition}-{command.random_id}"
    log = RemoteLog(prefix, command.start, command.start, epochs=command.epochs, opened_in_epoch=command.leader_epoch)
    return _with_log(image, partition, log)


def add_object(image: MetadataImage, index: int, command: AddRemoteObject) -> Decision:
    partition, log = _led_log(image, command)
    row, epochs = RemoteObject(*command.row), command.epochs
    if row.base != log.end:
        raise MetadataConflict(f"the remote log of {image.partition_name(partition)} ends at {log.end}, not {row.base}")
    is_ordered = all(a[0] < b[0] and a[1] < b[1] for a, b in pairwise(epochs))
    if row.end <= row.base or not is_ordered or (epochs and epochs[-1][1] >= row.end):
        raise InvalidRequest("the offsets or leader epochs of the object are out of order")
    return _with_log(image, partition, log.with_object(row, epochs, command.transactional, command.unmarked))


def raise_start(image: MetadataImage, index: int, command: RaiseRemoteStart) -> Decision:
    partition, log = _led_log(image, command)
    if command.start <= log.start:
        return (), Reply({})
    return _with_log(image, partition, log.with_start(command.start, command.epochs))


def skip_offsets(image: MetadataImage, index: int, command: SkipRemoteOffsets) -> Decision:
    partition, log = _led_log(image, command)
    if command.end <= log.skipped_to:
        return (), Reply({})
    return _with_log(image, partition, replace(log, skipped_to=command.end))


def hold_removals(image: MetadataImage, index: int, command: HoldRemoteRemovals) -> Decision:
    _check_store(image)
    return (RemoteChanged(replace(image.remote, holds_removals=command.is_held)),), Reply({})


def drop_log(image: MetadataImage, index: int, command: DropRemoteLog) -> Decision:
    remote, partition = image.remote, PartitionId(command.topic_id, command.partition)
    if remote.retired.get(partition) != command.prefix:
        return (), Reply({})
    return (RemoteChanged(replace(remote, retired=remote.retired.changed({partition: None}))),), Reply({})


def _check_store(image: MetadataImage) -> None:
    if not image.remote.store_id:
        raise InvalidRequest("the cluster has not recorded a remote store")


def _led_partition(image: MetadataImage, command: OpenRemoteLog | RemoteLogCommand) -> PartitionId:
    partition = PartitionId(command.topic_id, command.partition)
    state = image.partition(partition)
    if state is None or state.leader_epoch != command.leader_epoch:
        raise NotLeader(f"the leader of partition {image.partition_name(partition)} has changed")
    return partition


def _led_log(image: MetadataImage, command: RemoteLogCommand) -> tuple[PartitionId, RemoteLog]:
    partition = _led_partition(image, command)
    log = image.remote_log(partition)
    if log is None or log.prefix != command.prefix:
        raise MetadataConflict(f"the remote log of partition {image.partition_name(partition)} was deleted")
    return partition, log


def _with_log(image: MetadataImage, partition: PartitionId, log: RemoteLog) -> Decision:
    return (RemoteChanged(replace(image.remote, logs=image.remote.logs.changed({partition: log}))),), Reply({})
