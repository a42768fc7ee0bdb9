"""Decides whether a cluster may continue the backups of another cluster. No I/O.

A location has one *owner*. Until `--take-over` confirms that another cluster replaces it, that cluster is a *guest*,
because it may be a rehearsal. Each cluster expires only its own backups, and a restore defaults to the owner's.
"""

from __future__ import annotations

from collections.abc import Iterable

from flyq.backup.manifest import Manifest
from flyq.model.messages.backup import ClusterMetadata, Lineage


def is_same_or_copy(cluster: ClusterMetadata, lineages: Iterable[Lineage], backup: Manifest) -> bool:
    """Whether `backup` is of `cluster`, or one started from the other's disks. A rebuilt cluster also keeps the id."""
    starts = {start for lineage in lineages for start in lineage.starts}
    known = {(topic.topic_id, topic.created_ms) for topic in backup.metadata.topics}
    return cluster.cluster_id == backup.metadata.cluster_id and (
        any((topic.topic_id, topic.created_ms) in known for topic in cluster.topics)
        or any(lineage.starts[0] in starts for lineage in backup.lineages)
    )


def is_unused(latest: Manifest) -> bool:
    """Whether the latest backup has no topics, and no earlier one has records."""
    return not latest.partitions and latest.history is not None and all(b.files == [] for b in latest.history)


def may_be_same_cluster(cluster: ClusterMetadata, index: int, latest: Manifest) -> bool:
    """Whether `cluster`, at Raft index `index`, can be that of `latest` after deleting all topics and restarting.

    The Raft log of a rebuilt cluster starts again. A topic's id is the index of its creation.
    """
    if cluster.cluster_id != latest.metadata.cluster_id:
        return False
    if not latest.metadata.topics:
        return True
    reached = max(latest.index, latest.cut, *(topic.topic_id for topic in latest.metadata.topics))
    # A backup omits a topic that is being restored, so such a topic may be older than the backup.
    return index >= reached and all(topic.topic_id > reached or topic.restored_from for topic in cluster.topics)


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
