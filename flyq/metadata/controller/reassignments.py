"""Start, change, cancel and complete partition reassignments (A1, A4 to A6).

A partition's `original` replicas are those from before the running reassignment, if any. Its *new* replicas (`adding`)
are the `target` replicas that are not among the original ones.
"""

from __future__ import annotations

from msgspec.structs import replace

from flyq.metadata.commands.commands import PartitionTarget, ReassignPartitions
from flyq.metadata.commands.reply import Reply
from flyq.metadata.controller.decision import Decision, change_isr, changed_partitions
from flyq.metadata.image.image import BrokerState, MetadataImage, PartitionState, Reassignment, min_insync_of
from flyq.metadata.image.records import Record
from flyq.model.errors import (
    FlyqError,
    InvalidReplicationFactor,
    InvalidRequest,
    MetadataConflict,
    UnknownPartition,
    UnknownTopicId,
)
from flyq.model.feature_levels import REASSIGNMENT_LEVEL


def eligible_brokers(image: MetadataImage) -> dict[int, BrokerState]:
    """Return the brokers that may be given new replicas."""
    return {broker.broker_id: broker for broker in image.assignable_brokers}


def reassign_partitions(image: MetadataImage, index: int, command: ReassignPartitions) -> Decision:
    """Start, change or cancel reassignments (A1, A5). If one partition is rejected, none is changed."""
    if image.feature_level < REASSIGNMENT_LEVEL:
        raise InvalidRequest(f"reassignments need feature level {REASSIGNMENT_LEVEL}; upgrade all brokers first")
    states: dict[int, dict[int, PartitionState]] = {}
    changed = []
    for entry in command.partitions:
        topic = image.topic_by_id(entry.topic_id)
        if topic is None:
            raise UnknownTopicId(f"topic id {entry.topic_id} does not exist; the topic was deleted or recreated")
        if entry.partition >= len(topic.partitions):
            last = len(topic.partitions) - 1
            raise UnknownPartition(f"topic {topic.name} has partitions 0 to {last}, not {entry.partition}")
        name, before = f"{topic.name}-{entry.partition}", topic.partitions[entry.partition]
        if entry.partition in states.setdefault(entry.topic_id, {}):
            raise InvalidRequest(f"{name} is listed twice")
        try:
            after = states[entry.topic_id][entry.partition] = _retarget(image, before, entry, command)
        except FlyqError as error:
            raise type(error)(f"{name}: {error.message}") from None
        changed.append(after is not before)
    records: list[Record] = []
    for topic_id, partitions in sorted(states.items()):
        records += changed_partitions(image.topics_by_id[topic_id], list(partitions.values()))
    return tuple(records), Reply({"changed": changed})


def _retarget(
    image: MetadataImage, state: PartitionState, entry: PartitionTarget, command: ReassignPartitions
) -> PartitionState:
    """Return the state with the requested target replicas. A target equal to the original replicas cancels (A5)."""
    original, current = state.original, state.reassignment
    target = original if entry.replicas is None else tuple(entry.replicas)
    # `entry.expected` is the replica list on which the client based its plan.
    if entry.expected is not None and original not in (tuple(entry.expected), target):
        raise MetadataConflict(f"the replicas are now {list(original)}, not {entry.expected}; make a new plan")
    _check_target(image, state, target)
    requested = None
    if target != original:
        throttle = command.throttle if command.throttle is not None else current.throttle if current else 0
        started_ms = current.started_ms if current and current.target == target else command.time_ms
        requested = Reassignment(original, target, throttle, started_ms)
    if requested == current:
        return state
    replicas = original + tuple(broker for broker in target if broker not in original)
    _check_removal(image, state, replicas)
    return _with_replicas(image, state, replicas, requested, state.leader)


def _check_target(image: MetadataImage, state: PartitionState, target: tuple[int, ...]) -> None:
    if not target:
        raise InvalidReplicationFactor("a partition needs at least one replica")
    if len(set(target)) != len(target):
        raise InvalidRequest(f"the replica list {list(target)} names a broker twice")
    for broker in target:
        if broker not in state.replicas and broker not in eligible_brokers(image):
            reason = "is being decommissioned" if broker in image.brokers else "is not registered"
            raise InvalidRequest(f"broker {broker} {reason}")


def _check_removal(image: MetadataImage, state: PartitionState, kept: tuple[int, ...]) -> None:
    """Refuse to drop new replicas that may be the only ones with some committed records (A5)."""
    dropped = set(state.replicas) - set(kept)
    if dropped and state.leader is None:
        raise MetadataConflict("the new replicas cannot be removed while the partition has no leader")
    needed = sorted(dropped & {*state.isr, *state.elr})
    if needed and len(set(state.isr) - dropped) < image.min_insync(state):
        raise MetadataConflict(
            f"without the new replicas on brokers {needed}, too few replicas would be in sync; "
            f"wait until brokers {[broker for broker in kept if broker not in state.isr]} have caught up"
        )


def can_complete(image: MetadataImage, state: PartitionState) -> bool:
    """A4: whether enough target replicas are in the ISR to complete the reassignment."""
    topic = image.topic_by_id(state.topic_id)
    if state.reassignment is None or topic is None:
        return False
    target, isr = state.target, set(state.isr)
    required = target if len(target) < len(state.original) else state.adding
    min_insync = min_insync_of(image.effective_configs(topic), len(target))
    return isr.issuperset(required) and len(isr.intersection(target)) >= min_insync


def complete_if_ready(image: MetadataImage, state: PartitionState) -> PartitionState:
    """A4: complete the reassignment if enough target replicas are in the ISR."""
    if not can_complete(image, state):
        return state
    preferred = state.target[0]
    leader = preferred if preferred != state.original[0] and preferred in state.isr else state.leader
    return _with_replicas(image, state, state.target, None, leader)


def _with_replicas(
    image: MetadataImage,
    state: PartitionState,
    replicas: tuple[int, ...],
    reassignment: Reassignment | None,
    leader: int | None,
) -> PartitionState:
    """Return the state with these replicas, reassignment and leader.

    Removing a replica increments the leader epoch, so that the removed replica's acknowledgements stop counting (A6).
    `state.removed` lists each former replica with the first leader epoch that excludes it.
    """
    dropped = [broker for broker in state.replicas if broker not in replicas]
    after = replace(state, replicas=replicas, reassignment=reassignment, leader=leader)
    after = change_isr(image, after, [broker for broker in state.isr if broker in replicas], image.min_insync(after))
    epoch = state.leader_epoch + (bool(dropped) or after.leader != state.leader)
    removed = [
        (broker, removed_epoch)
        for broker, removed_epoch in state.removed
        if broker not in replicas and broker in image.brokers
    ]
    return replace(
        after,
        leader_epoch=epoch,
        partition_epoch=state.partition_epoch + 1,
        removed=tuple(sorted(removed + [(broker, epoch) for broker in dropped])),
    )
