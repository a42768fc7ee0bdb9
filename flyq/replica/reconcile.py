"""Decide at startup which partition directories to keep, delete or quarantine.

Absence from the metadata does not prove a deletion: the metadata may have been lost or restored, and topic ids are
reused after that. A directory is deleted only if this broker has applied the deletion of that very topic, or the
removal of its replica (A7).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from flyq.metadata.commands.commands import MAX_PARTITIONS_PER_COMMAND, DropReplica, PartitionAtEpoch
from flyq.metadata.image.group_image import OFFSETS_TOPIC
from flyq.metadata.image.image import MetadataImage, PartitionState, TopicState
from flyq.model.ids import PartitionId
from flyq.storage.files.identity import PartitionIdentity
from flyq.storage.log.log import Log


class Reconciliation(NamedTuple):
    """Partitions to delete, to quarantine, and to keep offline, with reasons. All others are served."""

    delete: list[PartitionId]
    quarantine: dict[PartitionId, str]
    offline: dict[PartitionId, str]


def reconcile(
    found: Iterable[PartitionIdentity],
    logs: Mapping[PartitionId, Log],
    image: MetadataImage,
    deleted: Mapping[int, TopicState],
    broker_id: int,
) -> Reconciliation:
    """Compare the directories on disk with the metadata.

    Args:
        found: The identity of every partition directory.
        logs: The logs that could be opened.
        image: Metadata that includes this broker's current registration.
        deleted: Topics whose deletion this broker has applied, by id.
        broker_id: This broker.
    """
    result = Reconciliation([], {}, {})
    for identity in found:
        partition = identity.partition_id
        log, state = logs.get(partition), image.partition(partition)
        deleted_topic = deleted.get(identity.topic_id)
        topic = image.topic_by_id(identity.topic_id) or deleted_topic
        if _is_replica_of(identity, deleted_topic, broker_id) or _was_removed(identity, log, topic, broker_id):
            result.delete.append(partition)
        elif reason := _mismatch_reason(identity, log, image, broker_id):
            result.quarantine[partition] = reason
        elif log is not None and state is not None and log.leader_epochs.latest > state.leader_epoch:
            reason = (
                f"its log has leader epoch {log.leader_epochs.latest}, but the metadata has only reached "
                f"{state.leader_epoch}"
            )
            # Quarantine the log, because replication from another leader could truncate it. A sole replica can have no
            # other leader, so it stays in place, offline.
            (result.offline if state.is_sole_replica(broker_id) else result.quarantine)[partition] = reason
        elif log is not None and state is not None and _would_reuse_epoch(log, state, broker_id):
            result.quarantine[partition] = (
                f"its log already has leader epoch {state.leader_epoch}, which the metadata has only just begun"
            )
    return result


def drop_quarantined(partitions: Iterable[PartitionId], image: MetadataImage, broker_id: int) -> DropReplica | None:
    """Return a command for the quarantined replicas that are still electable, and so could block their partitions."""
    electable = [
        PartitionAtEpoch(*partition, state.leader_epoch)
        for partition in sorted(partitions)
        if (state := image.partition(partition)) is not None
        and broker_id in state.isr + state.elr
        and not state.is_sole_replica(broker_id)
    ]
    if not electable:
        return None
    return DropReplica(broker_id, image.brokers[broker_id].incarnation, electable[:MAX_PARTITIONS_PER_COMMAND])


def _would_reuse_epoch(log: Log, state: PartitionState, broker_id: int) -> bool:
    """Return whether this broker would lead followers in an epoch that its log already has.

    Registration ends every leadership (M1), so the log's epoch comes from lost metadata. Followers would reject its
    batches, which lie before the leader epoch start offset.
    """
    has_followers = state.leader == broker_id and not state.is_sole_replica(broker_id)
    return has_followers and log.leader_epochs.latest == state.leader_epoch


def _state_of(identity: PartitionIdentity, topic: TopicState | None) -> PartitionState | None:
    """Return the partition's metadata if the directory belongs to `topic`. A `created_ms` of 0 means unknown."""
    if (
        topic is not None
        and topic.name == identity.topic
        and identity.created_ms in (0, topic.created_ms)
        and identity.partition < len(topic.partitions)
    ):
        return topic.partitions[identity.partition]
    return None


def _is_replica_of(identity: PartitionIdentity, topic: TopicState | None, broker_id: int) -> bool:
    state = _state_of(identity, topic)
    return state is not None and broker_id in state.replicas


def _was_removed(identity: PartitionIdentity, log: Log | None, topic: TopicState | None, broker_id: int) -> bool:
    """Return whether a reassignment removed this replica (A7).

    `state.removed` pairs each removed broker with the leader epoch of its removal. Return False if the log has seen
    that epoch or a later one: the replica must then have been added again, by a metadata change that was later lost.
    """
    state = _state_of(identity, topic)
    epoch = dict(state.removed).get(broker_id) if state is not None else None
    return epoch is not None and (log is None or max(log.leader_epochs.latest, log.high_watermark_epoch) < epoch)


def _mismatch_reason(identity: PartitionIdentity, log: Log | None, image: MetadataImage, broker_id: int) -> str:
    """Return why the directory does not match the metadata, or an empty string if it does."""
    groups = image.groups
    if groups is not None and (identity.topic, identity.topic_id) == (OFFSETS_TOPIC, groups.topic_id):
        partitions = groups.partitions
        if identity.partition >= len(partitions) or (
            log is not None and log.log_end_offset > partitions[identity.partition].next_offset
        ):
            return "it holds committed offsets that the metadata lacks"
        return ""
    if not _is_replica_of(identity, image.topic_by_id(identity.topic_id), broker_id):
        return "the metadata neither assigns it to this broker nor records its deletion"
    return ""
