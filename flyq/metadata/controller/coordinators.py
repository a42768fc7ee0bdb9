"""Elect the coordinator of each `__consumer_offsets` partition (O5).

A coordinator stays until it is fenced, or until it is impaired or demoted while another broker is not (M12, M21).
Partition p then goes to the first eligible broker in id order, starting at position p and wrapping around. The
partition's leader epoch increases when its coordinator changes or registers a new incarnation (after a restart).
Only `SpreadCoordinators` takes a partition from a healthy broker.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable

from flyq.metadata.commands.group_commands import CreateOffsetsTopic, SpreadCoordinators
from flyq.metadata.commands.reply import Reply
from flyq.metadata.controller.decision import Decision
from flyq.metadata.image.group_image import FIRST_COORDINATOR_EPOCH, GroupsImage, OffsetsPartition
from flyq.metadata.image.image import MetadataImage
from flyq.metadata.image.records import CoordinatorChange, CoordinatorsChanged, GroupsCreated, Record
from flyq.model.errors import InvalidRequest, NotEnoughBrokers
from flyq.model.feature_levels import COORDINATORS_LEVEL


def create_offsets_topic(image: MetadataImage, index: int, command: CreateOffsetsTopic) -> Decision:
    """Create `__consumer_offsets` (O5). If it exists, change nothing, even if the partition count differs.

    `index` is the command's Raft index, which becomes the topic id.
    """
    groups = image.groups
    if groups is not None:
        return (), Reply({"topic_id": groups.topic_id, "partitions": len(groups.partitions)})
    if not set(image.brokers) - image.fenced:
        raise NotEnoughBrokers("no live broker is available to coordinate groups")
    excluded = _ineligible_brokers(image.brokers, image.fenced, image.impaired, image.demoted)
    partitions = tuple(
        OffsetsPartition(number, elect_coordinator(number, image.brokers, excluded), FIRST_COORDINATOR_EPOCH)
        for number in range(command.partitions)
    )
    created = GroupsCreated(GroupsImage(index, partitions))
    return (created,), Reply({"topic_id": index, "partitions": command.partitions})


def spread_coordinators(image: MetadataImage, index: int, command: SpreadCoordinators) -> Decision:
    """Even out the coordinators (O5). Groups keep their members and assignments, as after a coordinator's failure."""
    if image.feature_level < COORDINATORS_LEVEL:
        raise InvalidRequest(f"moving coordinators needs feature level {COORDINATORS_LEVEL}")
    changes = changes_to_spread(image)
    return (CoordinatorsChanged(changes),) if changes else (), Reply({"moved": len(changes)})


def changes_to_spread(image: MetadataImage) -> tuple[CoordinatorChange, ...]:
    """Return the fewest changes that even out the coordinators over the healthy brokers that are not draining."""
    eligible = sorted(image.brokers.keys() - image.fenced - image.avoided - image.roster.draining)
    if image.groups is None or not eligible:
        return ()
    held = Counter(partition.coordinator for partition in image.groups.partitions)
    share, extra = divmod(len(image.groups.partitions), len(eligible))
    surplus = held.copy()
    for rank, broker in enumerate(sorted(eligible, key=lambda broker: -held[broker])):
        surplus[broker] -= share + (rank < extra)
    changes = []
    for partition in image.groups.partitions:
        if surplus[partition.coordinator] > 0:
            successor = min(eligible, key=surplus.__getitem__)
            surplus[partition.coordinator] -= 1
            surplus[successor] += 1
            changes.append(CoordinatorChange(partition.number, successor, partition.leader_epoch + 1))
    return tuple(changes)


def _ineligible_brokers(
    brokers: Iterable[int], fenced: Collection[int], impaired: Collection[int], demoted: Collection[int]
) -> Collection[int]:
    """Return the brokers that may not coordinate: the fenced ones and, if a better broker remains, the others."""
    for excluded in ({*fenced, *impaired, *demoted}, {*fenced, *impaired}):
        if not excluded.issuperset(brokers):
            return excluded
    return fenced


def elect_coordinator(number: int, brokers: Iterable[int], excluded: Collection[int]) -> int | None:
    """Return the first broker that is not excluded, in id order from position `number` and wrapping around."""
    ring = sorted(brokers)
    start = number % len(ring) if ring else 0
    return next((broker for broker in ring[start:] + ring[:start] if broker not in excluded), None)


def coordinator_changes(
    image: MetadataImage, brokers: Collection[int], fenced: Collection[int], *, registered: int | None = None
) -> tuple[Record, ...]:
    """Return the records for the coordinator changes that the new `brokers` and `fenced` sets cause.

    `registered` is a broker that is starting a new incarnation. The partitions that it continues to coordinate get a
    new leader epoch.
    """
    if image.groups is None:
        return ()
    changes = []
    excluded = _ineligible_brokers(brokers, fenced, image.impaired - {registered}, image.demoted)
    for partition in image.groups.partitions:
        coordinator = partition.coordinator
        if coordinator is None or coordinator in excluded:
            coordinator = elect_coordinator(partition.number, brokers, excluded)
        if coordinator != partition.coordinator or (registered is not None and coordinator == registered):
            changes.append(CoordinatorChange(partition.number, coordinator, partition.leader_epoch + 1))
    return (CoordinatorsChanged(tuple(changes)),) if changes else ()
