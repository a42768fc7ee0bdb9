"""Decide at startup which partition directories to keep, delete or quarantine.

Absence from the metadata does not prove a deletion: the metadata may have been lost or restored, and topic ids are
reused after that. A directory is deleted only if this broker has applied the deletion of that very topic.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from flyq.metadata.image.group_image import OFFSETS_TOPIC
from flyq.metadata.image.image import MetadataImage, TopicState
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
        if _is_replica_of(identity, deleted.get(identity.topic_id), broker_id):
            result.delete.append(partition)
        elif reason := _mismatch(identity, log, image, broker_id):
            result.quarantine[partition] = reason
        elif log is not None and state is not None and log.leader_epochs.latest > state.leader_epoch:
            reason = (
                f"its log has leader epoch {log.leader_epochs.latest}, but the metadata has only reached "
                f"{state.leader_epoch}"
            )
            # Replication could truncate such a log. A single replica only has to wait for a higher epoch.
            (result.quarantine if len(state.replicas) > 1 else result.offline)[partition] = reason
    return result


def _is_replica_of(identity: PartitionIdentity, topic: TopicState | None, broker_id: int) -> bool:
    return (
        topic is not None
        and topic.name == identity.topic
        and identity.created_ms in (0, topic.created_ms)
        and identity.partition < len(topic.partitions)
        and broker_id in topic.partitions[identity.partition].replicas
    )


def _mismatch(identity: PartitionIdentity, log: Log | None, image: MetadataImage, broker_id: int) -> str:
    """Return why the directory does not match the metadata, or an empty string if it does."""
    groups = image.groups
    if groups is not None and (identity.topic, identity.topic_id) == (OFFSETS_TOPIC, groups.topic_id):
        known = groups.partitions
        if identity.partition >= len(known) or (
            log is not None and log.log_end_offset > known[identity.partition].next_offset
        ):
            return "it holds committed offsets that the metadata lacks"
        return ""
    if not _is_replica_of(identity, image.topic_by_id(identity.topic_id), broker_id):
        return "the metadata neither assigns it to this broker nor records its deletion"
    return ""
