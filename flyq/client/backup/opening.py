"""What the brokers and the operator must know before restored or imported topics open (M20). No I/O."""

from __future__ import annotations

from collections.abc import Collection

from flyq.client.backup.manifest import Manifest
from flyq.model.messages.backup import ClusterMetadata, Opening, RestoreRisks


def opening_of(manifest: Manifest, *, raise_feature_level: bool) -> Opening:
    """Backups before 0.9 lack the metadata's epoch, and have only those of their records."""
    of_records = max((file.last_epoch for file in manifest.files()), default=0)
    return Opening(max(manifest.metadata.leader_epoch, of_records), manifest.created_ms, raise_feature_level)


def reuses_epochs(risks: RestoreRisks, cluster: ClusterMetadata, removed: Collection[int], *, may_raise: bool) -> bool:
    """Predict the brokers' decision. `removed` has the ids of the topics that are deleted or replaced first."""
    if may_raise:
        return False
    staying = [topic for topic in cluster.topics if topic.topic_id not in removed]
    is_used = bool(staying) and not min(staying, key=lambda topic: topic.topic_id).incomplete
    return risks.epochs_if_used if is_used else risks.epochs_if_empty
