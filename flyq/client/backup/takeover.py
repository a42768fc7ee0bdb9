"""Decides whether a cluster may continue the backups of another cluster. No I/O."""

from __future__ import annotations

from collections.abc import Iterable

from flyq.client.backup.manifest import Manifest
from flyq.model.messages.backup import ClusterMetadata


def is_same_cluster(cluster: ClusterMetadata, index: int, latest: Manifest) -> bool:
    """Whether `cluster`, which is at Raft index `index`, is the one that `latest` was copied from.

    A cluster that is rebuilt from the same configuration has the same id, but none of the topics, and its Raft log
    starts again. A topic's id is the index of its creation.
    """
    if cluster.cluster_id != latest.metadata.cluster_id:
        return False
    known = {(topic.topic_id, topic.created_ms) for topic in latest.metadata.topics}
    if not known or any((topic.topic_id, topic.created_ms) in known for topic in cluster.topics):
        return True
    reached = max(latest.index, latest.cut, max(known)[0])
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
