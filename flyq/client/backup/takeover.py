"""Decides whether a cluster may continue the backups of another cluster. No I/O."""

from __future__ import annotations

from collections.abc import Iterable

from flyq.client.backup.manifest import Manifest
from flyq.model.messages.backup import ClusterMetadata


def is_successor(cluster: ClusterMetadata, latest: Manifest, backups: Iterable[Manifest]) -> bool:
    """Whether `cluster` is a complete restore of one of `backups`, and no backup was added since that restore.

    An empty or partly restored cluster must not become the latest backup. A backup that was added after the restore
    shows that the original cluster still runs.
    """
    for backup in backups:
        restored = [t for t in cluster.topics if t.restored_from == backup.backup_id and not t.incomplete]
        if not restored or {topic.name for topic in restored} != backup.partitions.keys():
            continue
        if backup.backup_id == latest.backup_id or latest.created_ms <= min(t.created_ms for t in restored):
            return True
    return False
