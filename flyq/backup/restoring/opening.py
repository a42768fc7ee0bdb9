"""What the brokers and the operator must know before restored or imported topics open (M20). No I/O."""

from __future__ import annotations

from flyq.backup.manifest import Manifest
from flyq.model.messages.backup import Opening, RestoreRisks


def opening_of(manifest: Manifest) -> Opening:
    """Backups before 0.9 lack the metadata's epoch, and have only those of their records."""
    of_records = max((file.last_epoch for file in manifest.files()), default=0)
    return Opening(max(manifest.metadata.leader_epoch, of_records), manifest.created_ms)


def restart_advice(risks: RestoreRisks, *, has_gap: bool) -> list[str]:
    """Name the running clients that the brokers cannot protect, because their requests look like any other's."""
    if not risks.offsets:
        return []
    advice = []
    if not has_gap:
        advice.append(
            "new records take the offsets of any that the backup lacks, so a consumer that ignores leader epochs "
            "and has no group, such as Sarama's ConsumePartition, can skip them; restart such consumers before "
            "they reach this cluster, or restore with --offset-gap"
        )
    advice.append("restart the Kafka consumers of any topic or partition that is newer than the backup")
    return advice
