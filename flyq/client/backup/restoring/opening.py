"""What the brokers and the operator must know before restored or imported topics open (M20). No I/O."""

from __future__ import annotations

from collections.abc import Collection

from flyq.client.backup.manifest import Manifest
from flyq.model.feature_levels import SKIP_EPOCHS_LEVEL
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


def restart_advice(risks: RestoreRisks, supported_level: int, *, is_failover: bool, has_gap: bool) -> list[str]:
    """Name the running clients that the brokers cannot protect, because their requests look like any other's."""
    is_upgraded, advice = supported_level >= SKIP_EPOCHS_LEVEL, []
    if not is_upgraded:
        advice.append(
            "restart every Kafka client before it reaches this cluster: with a broker older than FlyQ 0.9, consumers "
            "can skip records, and acknowledged records can be dropped"
        )
    elif risks.offsets:
        if not has_gap:
            advice.append(
                "new records take the offsets of any that the backup lacks, so a consumer that ignores leader epochs "
                "and has no group, such as Sarama's ConsumePartition, can skip them; restart such consumers before "
                "they reach this cluster, or restore with --offset-gap"
            )
        advice.append("restart the Kafka consumers of any topic or partition that is newer than the backup")
    if is_failover and (risks.earlier_release or not is_upgraded):
        advice.append(
            "restart any manually assigned consumer that has waited at this standby since it ran FlyQ 0.8, or it "
            "ignores its group's restored offset"
        )
    return advice
