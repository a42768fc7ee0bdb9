"""When a pod is ready, when it may stop, which brokers vote and which a scale-down removes. No I/O."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from flyq.app.kubernetes.api import Rollout
from flyq.app.kubernetes.pod import Pod, Release, ordinal_of
from flyq.metadata.image.image import MetadataImage, PartitionState
from flyq.model.racks import Racks, choose_voters
from flyq.model.reports.survival import Layout
from flyq.model.slow_broker import needs_demoted
from flyq.replica.demotion.planned_stops import partitions_needing


def replicas_behind(image: MetadataImage, broker_id: int) -> int:
    """Count the broker's replicas that are still catching up.

    A partition without a leader does not count: the broker cannot catch up with it, and must be able to become ready
    while another broker is down. Nor does a replica that a reassignment is adding, since the partition is complete
    without it, or one that its demotion keeps out of the ISR.
    """
    return sum(p.leader is not None and broker_id in _awaited(image, p) for p in _partitions(image, broker_id))


def _awaited(image: MetadataImage, state: PartitionState) -> set[int]:
    """Return the replicas outside the ISR, except those that would stay out even if they had caught up (L18)."""
    missing = {*state.original} - {*state.isr}
    if not missing or needs_demoted(len({*state.original} - missing - image.avoided), image.min_insync(state)):
        return missing
    return missing - (image.demoted - image.fenced - image.impaired)


def all_behind(image: MetadataImage) -> bool:
    """Return whether every live broker has a replica that is catching up, as can happen under overload."""
    return all(replicas_behind(image, broker_id) for broker_id in image.brokers.keys() - image.fenced)


def reason_not_ready(
    image: MetadataImage, broker_id: int, controller: int | None, stale: Collection[int], *, lacks_keys: bool = False
) -> str:
    """Return why the pod of a serving broker is not ready, or "". `stale` is as for `reason_to_stay`."""
    # Clients bootstrap through the ready pods, so one must be ready even if none has caught up since it started.
    if (count := replicas_behind(image, broker_id)) and not (broker_id == controller and all_behind(image)):
        return f"{count} replica(s) are catching up"
    # A restart discards an identity provider's keys, so no further pod may restart. The controller is again exempt.
    if lacks_keys and broker_id != controller:
        return "the broker has not fetched the keys of an OAuth provider; see its log"
    return "clients may still have this pod's old address (dnsCacheSeconds)" if broker_id in stale else ""


class DnsCache:
    """Tracks the brokers that clients may be unable to reach, because a replaced pod has a new address."""

    def __init__(self, release: Release, started_at: float) -> None:
        self._seconds = release.dns_cache_seconds
        self._started_at = started_at
        self._first_seen: dict[int, tuple[int, float]] = {}

    def stale_brokers(self, image: MetadataImage, now: float) -> list[int]:
        """Return the brokers that have restarted recently. Call this regularly once the broker has registered.

        The incarnations seen in the first call count from this pod's start.
        """
        since = now if self._first_seen else self._started_at
        for broker_id, broker in image.brokers.items():
            if self._first_seen.get(broker_id, (0, 0))[0] != broker.incarnation:
                self._first_seen[broker_id] = broker.incarnation, since
        return [
            broker_id
            for broker_id, (incarnation, seen_at) in sorted(self._first_seen.items())
            if len(image.brokers) > 1 and incarnation > 1 and now < seen_at + self._seconds
        ]


def surplus_brokers(image: MetadataImage, release: Release, rollout: Rollout | None) -> list[int]:
    """Return the brokers whose pods the StatefulSet no longer wants."""
    if rollout is None or _is_stopping(release, rollout):
        return []
    return [broker_id for broker_id in _own_brokers(image, release) if ordinal_of(broker_id) >= rollout.replicas]


def target_voters(
    image: MetadataImage, release: Release, rollout: Rollout | None, voters: tuple[int, ...]
) -> tuple[int, ...]:
    """Return the brokers that should vote: in distinct racks, then the current `voters`, then the first pods.

    The wanted number of voters on wanted pods is kept, unless only another choice survives the loss of any rack.
    A new choice takes a majority from the first pods, so that a stopped cluster can start again with fewer pods.
    """
    if rollout is None:
        return voters
    if _is_stopping(release, rollout):
        return _voters_for_fewer_pods(image, release, rollout, voters)
    count, unfit = rollout.voters or release.voters, {*image.fenced, *image.roster.draining} - {*voters}
    fit = [
        broker
        for broker in _own_brokers(image, release)
        if ordinal_of(broker) < rollout.replicas and broker not in unfit
    ]
    fit.sort(key=lambda broker: (broker not in voters, broker in image.fenced, ordinal_of(broker)))
    first = [broker for broker in fit if ordinal_of(broker) < count]
    is_forming = len(image.brokers.keys() & voters) < count
    if is_forming and len(first) < count:
        return voters  # wait for the first pods, so that the choice does not depend on which pod starts faster
    racks = {broker: image.brokers[broker].rack for broker in fit}
    if not all(racks.values()):  # during an update, a pod without a rack can be in any zone
        racks = {}
    best = tuple(choose_voters(racks, fit, count, keep=choose_voters(racks, first, count // 2 + 1)))
    is_valid = len(voters) == count and {*voters} <= {*fit}
    is_safer = _depends_on_a_rack(voters, racks) and not _depends_on_a_rack(best, racks)
    return best if len(best) == count and (is_safer or not is_valid) else voters


def _voters_for_fewer_pods(
    image: MetadataImage, release: Release, rollout: Rollout, voters: Collection[int]
) -> tuple[int, ...]:
    """Return the `voters` with the fewest changes that give the remaining pods a majority, if they are enough."""
    count, unfit = rollout.voters or release.voters, {*image.fenced, *image.roster.draining}
    remaining = [it for it in _own_brokers(image, release) if ordinal_of(it) < rollout.replicas and it not in unfit]
    majority = sorted(remaining, key=lambda broker: broker not in voters)[: count // 2 + 1]
    chosen = choose_voters({}, sorted(voters, key=lambda it: (it in unfit, ordinal_of(it))), count, keep=majority)
    return tuple(chosen if len(majority) > count // 2 and len(chosen) == count else voters)


def _depends_on_a_rack(voters: Collection[int], racks: Racks) -> bool:
    return bool(Layout(frozenset(voters), frozenset(voters), ()).critical_racks(racks))


def wrongly_draining(image: MetadataImage, release: Release, rollout: Rollout | None) -> list[int]:
    """Return the live brokers of the first pods that are draining, as when a recovery had given them up."""
    count = 0 if rollout is None else rollout.voters or release.voters
    live = image.roster.draining.difference(image.fenced)
    return [broker for broker in _own_brokers(image, release) if broker in live and ordinal_of(broker) < count]


def _is_stopping(release: Release, rollout: Rollout) -> bool:
    """Fewer pods than wanted voters means that the cluster is being stopped, not shrunk."""
    return rollout.replicas < (rollout.voters or release.voters)


def _own_brokers(image: MetadataImage, release: Release) -> list[int]:
    """Brokers that were added from outside the StatefulSet have other host names."""
    return [
        broker_id
        for broker_id, broker in sorted(image.brokers.items())
        if (peer := broker.endpoints.get("peer")) is not None and peer.host == release.host_of(ordinal_of(broker_id))
    ]


def reason_to_stay(
    image: MetadataImage,
    voters: Collection[int],
    pod: Pod,
    broker_id: int,
    rollout: Rollout | None,
    stale: Collection[int] = (),
) -> str:
    """Return why a broker that was told to stop should keep serving, or "" if it may stop.

    `stale` has the brokers whose old addresses may still be cached. Pods that are deleted together do not block each
    other: a waiting broker keeps serving, and the StatefulSet replaces each pod that has stopped.
    """
    if rollout is None:
        return ""
    if _is_stopping(pod.release, rollout):
        is_moving = {*_voters_for_fewer_pods(image, pod.release, rollout, voters)} != {*voters}
        return "the remaining pods do not have a majority of the votes yet" if is_moving else ""
    if broker_id in surplus_brokers(image, pod.release, rollout):
        count = sum(1 for _ in _partitions(image, broker_id))
        if (needed := max((len(p.original) for p in _partitions(image, broker_id)), default=0)) > rollout.replicas:
            return (
                f"the cluster was scaled down to {rollout.replicas} broker(s), but a partition of this broker has "
                f"{needed} replicas; lower its replication factor, or undo the scale-down or `helm rollback`"
            )
        return f"the cluster was scaled down, and this broker has not been removed yet; it has {count} replica(s)"
    updating = pod.revision and rollout.revision not in ("", pod.revision)
    if reason := (updating and _update_blocker(image, voters, broker_id)) or _stop_blocker(image, voters, broker_id):
        return reason
    if others := [other for other in stale if other != broker_id]:
        return f"clients may still have the old address of broker {others[0]}"
    return ""


def needs_successor(image: MetadataImage, release: Release, broker_id: int, rollout: Rollout | None) -> bool:
    """Return whether a broker that was told to stop must have the demoted ones readmitted (B16).

    A surplus broker need not, because its replicas move before it stops.
    """
    is_surplus = broker_id in surplus_brokers(image, release, rollout)
    return not is_surplus and bool(partitions_needing(image, broker_id))


def _stop_blocker(image: MetadataImage, voters: Collection[int], broker_id: int) -> str:
    """Return what a stop would interrupt. The disruption budget learns of a failure only after several probes."""
    down = [voter for voter in voters if voter != broker_id and voter in image.fenced]
    if broker_id in voters and down and len(down) >= (len(voters) - 1) // 2:
        return f"the metadata quorum needs this broker while broker {down[0]} is down"
    if not (needing := partitions_needing(image, broker_id)):
        return ""
    demoted = {other for p in needing for other in p.original if other not in p.isr} & (image.demoted - image.fenced)
    replica = f"the demoted broker {min(demoted)}" if demoted else "another replica"
    return f"{len(needing)} partition(s) need this broker until {replica} is in sync"


def _update_blocker(image: MetadataImage, voters: Collection[int], broker_id: int) -> str:
    # A StatefulSet with parallel pod management starts an update even if a pod with a lower ordinal is not ready.
    if down := [voter for voter in voters if voter != broker_id and voter in image.fenced]:
        return f"the update waits for broker {down[0]}, which is down"
    if count := sum(bool(_awaited(image, p) - {broker_id}) for p in _partitions(image, broker_id)):
        return f"the update waits for {count} partition(s) whose other replicas are not in sync"
    return ""


def _partitions(image: MetadataImage, broker_id: int) -> Iterator[PartitionState]:
    return (p for topic in image.topics_by_id.values() for p in topic.partitions if broker_id in p.original)
