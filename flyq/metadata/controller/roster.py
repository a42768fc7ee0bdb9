"""Handlers that add, drain and remove brokers (M10).

The roster lists the ids of the added, draining and removed brokers. Added brokers joined after the cluster was
created. Only Raft knows which brokers vote, so the proposer must check that a broker to remove does not.
"""

from __future__ import annotations

import msgspec

from flyq.metadata.commands.commands import AddBroker, DrainBroker, RemoveBroker
from flyq.metadata.commands.reply import Reply
from flyq.metadata.controller.coordinators import coordinator_changes
from flyq.metadata.controller.decision import Decision
from flyq.metadata.image.image import MetadataImage, Roster
from flyq.metadata.image.records import RosterChanged
from flyq.model.errors import InvalidReplicationFactor, InvalidRequest, MetadataConflict, UnknownBroker
from flyq.model.feature_levels import REASSIGNMENT_LEVEL, VOTERS_LEVEL
from flyq.model.limits import MAX_BROKERS


def add_broker(image: MetadataImage, index: int, command: AddBroker) -> Decision:
    """Allow a new broker id to connect and register. The command can be repeated until that broker has registered."""
    roster, broker_id = image.roster, command.broker_id
    if image.feature_level < REASSIGNMENT_LEVEL:
        raise InvalidRequest(f"adding a broker needs feature level {REASSIGNMENT_LEVEL}; upgrade all brokers first")
    check_not_removed(image, broker_id)
    if broker_id in image.brokers:
        raise InvalidRequest(f"broker {broker_id} already exists; choose another id, or use `brokers replace`")
    if len({*image.brokers, *roster.added, broker_id}) > MAX_BROKERS:
        raise InvalidRequest(f"cannot add broker {broker_id}: a cluster can have at most {MAX_BROKERS} brokers")
    return _roster_decision(image, msgspec.structs.replace(roster, added=roster.added | {broker_id}))


def drain_broker(image: MetadataImage, index: int, command: DrainBroker) -> Decision:
    """Stop or resume placing new replicas on a broker."""
    roster, broker_id = image.roster, command.broker_id
    if command.draining and broker_id in roster.removed:
        return _roster_decision(image, roster)
    _check_removable(image, broker_id)
    if not command.draining:
        return _roster_decision(image, msgspec.structs.replace(roster, draining=roster.draining - {broker_id}))
    remaining = len(image.brokers.keys() - roster.draining - {broker_id})
    for name in image.topics:
        # `partition.target` is the replica list that the partition will have once any running reassignment is complete.
        needed = max(len(partition.target) for partition in image.topics_by_name[name].partitions)
        if needed > remaining:
            raise InvalidReplicationFactor(
                f"topic {name!r} has replication factor {needed}, but only {remaining} brokers would remain; lower it "
                "or add a broker first"
            )
    return _roster_decision(image, msgspec.structs.replace(roster, draining=roster.draining | {broker_id}))


def remove_broker(image: MetadataImage, index: int, command: RemoveBroker) -> Decision:
    """Remove a drained broker permanently. The groups that it coordinated move to other brokers."""
    roster, broker_id = image.roster, command.broker_id
    if broker_id in roster.removed:
        return _roster_decision(image, roster)
    _check_removable(image, broker_id)
    if broker_id not in roster.draining:
        raise InvalidRequest(f"broker {broker_id} cannot be removed because it is not draining; drain it first")
    replica_count = sum(broker_id in p.replicas for topic in image.topics_by_id.values() for p in topic.partitions)
    if replica_count:
        raise MetadataConflict(
            f"broker {broker_id} still has replicas ({replica_count}); move them first", {"replicas": replica_count}
        )
    removed = {broker_id}
    after = Roster(roster.added - removed, roster.draining - removed, roster.removed | removed)
    coordinators = coordinator_changes(image, image.brokers.keys() - removed, image.fenced | removed)
    return (RosterChanged(after), *coordinators), Reply({"changed": True})


def check_not_removed(image: MetadataImage, broker_id: int) -> None:
    """Raise `InvalidRequest` for the id of a decommissioned broker."""
    if broker_id in image.roster.removed:
        raise removal_error(broker_id)


def removal_error(broker_id: int) -> InvalidRequest:
    return InvalidRequest(
        f"broker {broker_id} was decommissioned, and its id cannot be used again", {"decommissioned": True}
    )


def _check_removable(image: MetadataImage, broker_id: int) -> None:
    check_not_removed(image, broker_id)
    may_be_former_voter = image.feature_level >= VOTERS_LEVEL and broker_id in image.brokers
    if broker_id not in image.roster.added and not may_be_former_voter:
        raise UnknownBroker(f"broker {broker_id} does not exist or is not an observer")


def _roster_decision(image: MetadataImage, roster: Roster) -> Decision:
    changed = roster != image.roster
    return (RosterChanged(roster),) if changed else (), Reply({"changed": changed})
