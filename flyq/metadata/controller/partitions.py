"""Handlers for ISR changes (M3), resignation and replica removal (M4), unclean recovery (M5) and preferred leader
election (M8). Each entry of a batched command is validated independently (M2).

The ELR is the set of eligible leader replicas (KIP-966). An incarnation identifies one registration of a broker.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TypeVar

import msgspec

from flyq.metadata.commands.commands import (
    MAX_SKIPPED_EPOCH,
    AcknowledgeLoss,
    AdoptEpochs,
    AlterIsr,
    DropReplica,
    ElectPreferred,
    IsrProposal,
    PartitionAtEpoch,
    Resign,
    UncleanRecover,
)
from flyq.metadata.commands.reply import Reply
from flyq.metadata.controller.brokers import elect_unclean
from flyq.metadata.controller.decision import Decision, change_isr
from flyq.metadata.controller.reassignments import complete_if_ready
from flyq.metadata.image.image import MetadataImage, PartitionState
from flyq.metadata.image.records import PartitionsChanged, Record
from flyq.model.errors import InvalidRequest, MetadataConflict, NotEnoughReplicas, UnknownTopicId
from flyq.model.feature_levels import DATA_LOSS_LEVEL, VOTERS_LEVEL
from flyq.model.ids import PartitionId

EntryT = TypeVar("EntryT", IsrProposal, PartitionAtEpoch)
Transition = Callable[[PartitionState, int, EntryT], PartitionState]


def alter_isr(image: MetadataImage, index: int, command: AlterIsr) -> Decision:
    """Apply each ISR proposal that names the current leader epoch and partition epoch (M3).

    Such a proposal increments the partition epoch even if it is rejected, so a delayed duplicate has no effect.
    """

    def transition(partition: PartitionState, min_insync: int, proposal: IsrProposal) -> PartitionState:
        if (
            proposal.leader_epoch != partition.leader_epoch
            or proposal.partition_epoch != partition.partition_epoch
            or partition.leader != command.broker_id
        ):
            return partition
        changed = partition
        if command.broker_id in proposal.isr and _may_join_isr(image, partition, proposal):
            changed = complete_if_ready(image, change_isr(image, partition, proposal.isr, min_insync))
        if changed is not partition:
            return changed
        return msgspec.structs.replace(partition, partition_epoch=partition.partition_epoch + 1)

    return _decide_each(image, command.proposals, transition)


def _may_join_isr(image: MetadataImage, partition: PartitionState, proposal: IsrProposal) -> bool:
    """Whether every broker added to the ISR is an unfenced replica and still has the incarnation in the proposal."""
    if not set(proposal.isr) <= set(partition.replicas):
        return False
    for member in set(proposal.isr) - set(partition.isr):
        broker = image.brokers.get(member)
        if broker is None or broker.fenced or proposal.incarnations.get(str(member)) != broker.incarnation:
            return False
    return True


def resign(image: MetadataImage, index: int, command: Resign) -> Decision:
    """Remove the leader from the ISR of each partition that has another unfenced ISR or ELR member (M4)."""

    def transition(partition: PartitionState, min_insync: int, entry: PartitionAtEpoch) -> PartitionState:
        if partition.leader != command.broker_id or partition.leader_epoch != entry.leader_epoch:
            return partition
        others = {*partition.isr, *partition.elr} - {command.broker_id}
        if not others - image.fenced:
            return partition
        isr = [member for member in partition.isr if member != command.broker_id]
        return change_isr(image, partition, isr, min_insync)

    return _decide_each(image, command.partitions, transition)


def drop_replica(image: MetadataImage, index: int, command: DropReplica) -> Decision:
    """Remove a broker's corrupt replicas from the ISR and ELR (M4).

    The leader epoch is incremented even if the leader stays. The broker learns from the new epoch that its replica was
    dropped (S5).
    """
    broker = image.brokers.get(command.broker_id)
    if broker is None or broker.incarnation != command.incarnation:
        raise MetadataConflict(f"broker {command.broker_id} is not registered with incarnation {command.incarnation}")

    def transition(partition: PartitionState, min_insync: int, entry: PartitionAtEpoch) -> PartitionState:
        if command.broker_id not in partition.replicas or partition.leader_epoch != entry.leader_epoch:
            return partition
        isr = [member for member in partition.isr if member != command.broker_id]
        updated = change_isr(image, partition, isr, min_insync, exclude_from_elr=command.broker_id)
        if updated.leader_epoch != partition.leader_epoch:
            return updated
        return msgspec.structs.replace(
            updated, leader_epoch=updated.leader_epoch + 1, partition_epoch=updated.partition_epoch + 1
        )

    return _decide_each(image, command.partitions, transition)


def elect_preferred(image: MetadataImage, index: int, command: ElectPreferred) -> Decision:
    """Elect each partition's first replica if it is in the ISR, and is not fenced, impaired or demoted (M8)."""

    def transition(partition: PartitionState, min_insync: int, entry: PartitionAtEpoch) -> PartitionState:
        preferred = partition.replicas[0]
        if (
            partition.leader_epoch != entry.leader_epoch
            or partition.leader == preferred
            or preferred not in partition.isr
            or preferred in image.fenced
            or preferred in image.avoided
        ):
            return partition
        return msgspec.structs.replace(
            partition,
            leader=preferred,
            leader_epoch=partition.leader_epoch + 1,
            partition_epoch=partition.partition_epoch + 1,
        )

    return _decide_each(image, command.partitions, transition)


def unclean_recover(image: MetadataImage, index: int, command: UncleanRecover) -> Decision:
    """Elect the replica that an operator chose for a leaderless partition (M5).

    The epochs and the broker incarnation in the command must still be current. The command in the Raft log serves as
    the audit record.
    """
    partition = image.partition(PartitionId(command.topic_id, command.partition))
    if partition is None:
        name = image.partition_name(PartitionId(command.topic_id, command.partition))
        raise UnknownTopicId(f"partition {name} does not exist")
    broker = image.brokers.get(command.broker_id)
    if partition.leader is not None:
        raise MetadataConflict(f"the partition does not need recovery: broker {partition.leader} is its leader")
    if (partition.leader_epoch, partition.partition_epoch) != (command.leader_epoch, command.partition_epoch):
        raise MetadataConflict("the partition has changed since it was described; describe it again")
    if command.broker_id not in partition.replicas:
        raise NotEnoughReplicas(f"broker {command.broker_id} has no replica of the partition")
    if broker is None or broker.fenced or broker.incarnation != command.incarnation:
        raise MetadataConflict(
            f"broker {command.broker_id} is fenced, or is not registered with incarnation {command.incarnation}"
        )
    after = elect_unclean(partition, command.broker_id)
    return (PartitionsChanged(partition.topic_id, (after,)),), Reply({"leader_epoch": after.leader_epoch})


def adopt_epochs(image: MetadataImage, index: int, command: AdoptEpochs) -> Decision:
    """Pass the leader epochs that sole replicas reached under another forced recovery (M17)."""
    if image.feature_level < VOTERS_LEVEL:
        raise InvalidRequest(f"adopting leader epochs needs feature level {VOTERS_LEVEL}")

    def transition(partition: PartitionState, min_insync: int, entry: PartitionAtEpoch) -> PartitionState:
        epoch = entry.leader_epoch + 1
        if not (partition.is_sole_replica(command.broker_id) and partition.leader_epoch < epoch <= MAX_SKIPPED_EPOCH):
            return partition
        return msgspec.structs.replace(
            partition, leader_epoch=epoch, recovery_epoch=epoch, partition_epoch=partition.partition_epoch + 1
        )

    return _decide_each(image, command.partitions, transition)


def acknowledge_loss(image: MetadataImage, index: int, command: AcknowledgeLoss) -> Decision:
    """Clear `data_loss_possible` (M5). No epoch changes, because replication does not depend on the flag."""
    if image.feature_level < DATA_LOSS_LEVEL:
        raise InvalidRequest(f"acknowledging a loss needs feature level {DATA_LOSS_LEVEL}")
    partition = image.partition(PartitionId(command.topic_id, command.partition))
    if partition is None:
        name = image.partition_name(PartitionId(command.topic_id, command.partition))
        raise UnknownTopicId(f"partition {name} does not exist")
    if partition.recovery_epoch != command.recovery_epoch:
        raise MetadataConflict(
            f"the partition's recovery epoch is {partition.recovery_epoch}, not {command.recovery_epoch}: it may have "
            "lost records again since it was described"
        )
    if not partition.data_loss_possible:
        return (), Reply({"changed": False})
    after = msgspec.structs.replace(partition, data_loss_possible=False)
    return (PartitionsChanged(partition.topic_id, (after,)),), Reply({"changed": True})


def _decide_each(image: MetadataImage, entries: Iterable[EntryT], transition: Transition[EntryT]) -> Decision:
    """Apply `transition` for each entry in order, so that an entry sees the effects of earlier ones.

    The reply has one `changed` flag per entry.
    """
    states: dict[PartitionId, PartitionState] = {}
    results = []
    for entry in entries:
        partition_id = PartitionId(entry.topic_id, entry.partition)
        before = states.get(partition_id) or image.partition(partition_id)
        if before is None:
            results.append(False)
            continue
        min_insync = image.min_insync(before)
        after = states[partition_id] = transition(before, min_insync, entry)
        results.append(after is not before)
    changed: dict[int, list[PartitionState]] = {}
    for partition_id, state in sorted(states.items()):
        if state is not image.partition(partition_id):
            changed.setdefault(partition_id.topic_id, []).append(state)
    records: list[Record] = [PartitionsChanged(topic_id, tuple(states)) for topic_id, states in changed.items()]
    return tuple(records), Reply({"changed": results})
