"""When a pod is ready, when it may stop, and which brokers a scale-down removes. No I/O."""

from __future__ import annotations

from collections.abc import Iterator

from flyq.app.kubernetes.api import Rollout
from flyq.app.kubernetes.pod import Pod, Release, ordinal_of
from flyq.metadata.image.image import MetadataImage, PartitionState


def replicas_behind(image: MetadataImage, broker_id: int) -> int:
    """Count the broker's replicas that are still catching up.

    A partition without a leader does not count: the broker cannot catch up with it, and must be able to become ready
    while another broker is down. Nor does a replica that a reassignment is adding, since the partition is complete
    without it.
    """
    return sum(p.leader is not None and broker_id not in p.isr for p in _partitions(image, broker_id))


def surplus_brokers(image: MetadataImage, release: Release, rollout: Rollout | None) -> list[int]:
    """Return the observers whose pods the StatefulSet no longer wants.

    Fewer pods than voters means that the cluster is being stopped, not shrunk. Observers that were added from outside
    the StatefulSet have other host names, and are left alone.
    """
    if rollout is None or rollout.replicas < release.voters:
        return []
    return [
        broker_id
        for broker_id in sorted(image.roster.added & image.brokers.keys())
        if ordinal_of(broker_id) >= rollout.replicas
        and (peer := image.brokers[broker_id].endpoints.get("peer")) is not None
        and peer.host == release.host_of(ordinal_of(broker_id))
    ]


def reason_to_stay(image: MetadataImage, pod: Pod, broker_id: int, rollout: Rollout | None) -> str:
    """Return why a broker that was told to stop should keep serving, or "" if it may stop.

    A stop is delayed only in a scale-down or a rolling update. Otherwise, pods that are all deleted at once would wait
    for each other.
    """
    if rollout is None or rollout.replicas < pod.release.voters:
        return ""
    if broker_id in surplus_brokers(image, pod.release, rollout):
        count = sum(1 for _ in _partitions(image, broker_id))
        return f"the cluster was scaled down, and this broker has not been removed yet; it has {count} replica(s)"
    if not pod.revision or rollout.revision in ("", pod.revision):
        return ""
    # A StatefulSet with parallel pod management starts an update even if a pod with a lower ordinal is not ready.
    if down := [voter for voter in pod.release.voter_ids if voter != broker_id and voter in image.fenced]:
        return f"the update waits for broker {down[0]}, which is down"
    if count := sum(bool({*p.original} - {*p.isr, broker_id}) for p in _partitions(image, broker_id)):
        return f"the update waits for {count} partition(s) whose other replicas are not in sync"
    return ""


def _partitions(image: MetadataImage, broker_id: int) -> Iterator[PartitionState]:
    return (p for topic in image.topics_by_id.values() for p in topic.partitions if broker_id in p.original)
