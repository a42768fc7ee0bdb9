"""Continue without brokers that are permanently lost, after a forced recovery of the quorum (M17)."""

from __future__ import annotations

from collections.abc import Iterable, Set

from msgspec.structs import replace

from flyq.metadata.commands.commands import MAX_SKIPPED_EPOCH, AbandonBrokers, FenceBroker
from flyq.metadata.commands.reply import Reply
from flyq.metadata.controller.brokers import elect_unclean, feature_level_records, fence_broker
from flyq.metadata.controller.decision import Decision, change_isr, changed_partitions
from flyq.metadata.image.group_image import PartitionKey
from flyq.metadata.image.image import MetadataImage, PartitionState
from flyq.metadata.image.records import CoordinatorChange, CoordinatorsChanged, Record, RosterChanged
from flyq.metadata.image.replay import replay_all
from flyq.model.feature_levels import VOTERS_LEVEL


def abandon_brokers(image: MetadataImage, index: int, command: AbandonBrokers) -> Decision:
    """Fence the lost brokers, mark them as draining, and take them out of every partition that has another replica."""
    lost = image.brokers.keys() & command.lost
    records: list[Record] = []

    def add(more: Iterable[Record]) -> None:
        nonlocal image
        more = tuple(more)
        records.extend(more)
        image = replay_all(image, index, more)

    if image.feature_level < VOTERS_LEVEL:  # unlike M9, this cannot wait until the lost brokers are upgraded
        add(feature_level_records(image, index, VOTERS_LEVEL))
    for broker in sorted(lost):
        add(fence_broker(image, index, FenceBroker(broker, image.brokers[broker].incarnation))[0])
    if not lost <= image.roster.draining:
        records.append(RosterChanged(replace(image.roster, draining=image.roster.draining | lost)))
    committing = _unrecorded_commits(image)
    for topic in image.topics_by_id.values():
        states = [_skip_epochs(state, command.skipped_epochs, state.id not in committing) for state in topic.partitions]
        records += changed_partitions(topic, [_without(image, state, lost) for state in states])
    if image.groups is not None:  # a broker that returns can then tell that its offsets logs have lost commits (O5)
        changes = (
            CoordinatorChange(p.number, p.coordinator, _later_epoch(p.leader_epoch, command.skipped_epochs))
            for p in image.groups.partitions
        )
        records.append(CoordinatorsChanged(tuple(changes)))
    return tuple(records), Reply({})


def _later_epoch(epoch: int, count: int) -> int:
    return max(min(epoch + count, MAX_SKIPPED_EPOCH), epoch + 1)


def _skip_epochs(state: PartitionState, count: int, start_recovery_epoch: bool) -> PartitionState:
    """Pass the leader epochs of the lost metadata. Records with the same offset and epoch count as identical (F4).

    Even an in-sync replica may have left the ISR in that metadata. The recovery epoch lets replicas and consumers that
    are ahead of it go back (F5, C3), and aborts open transactions, which may have ended since (T11).
    """
    epoch = _later_epoch(state.leader_epoch, count)
    recovery_epoch = epoch if start_recovery_epoch else state.recovery_epoch
    return replace(state, leader_epoch=epoch, partition_epoch=state.partition_epoch + 1, recovery_epoch=recovery_epoch)


def _unrecorded_commits(image: MetadataImage) -> set[PartitionKey]:
    """Return the partitions that await a commit marker and have no marker history. T11 could abort there instead."""
    transactions = image.transactions
    return {
        key
        for name in transactions.active
        for key, decision in transactions.active[name].unmarked.items()
        if decision.commit and transactions.history.markers_in(key) is None
    }


def _without(image: MetadataImage, state: PartitionState, lost: Set[int]) -> PartitionState:
    """`state.removed` does not get the lost brokers, so one that returns quarantines its replica and keeps it (A7)."""
    kept = tuple(broker for broker in state.replicas if broker not in lost)
    if not kept or kept == state.replicas:
        return state
    after = replace(state, replicas=kept, reassignment=None, elr=tuple(b for b in state.elr if b in kept))
    after = change_isr(image, after, after.isr, image.min_insync(after))
    if len(kept) == 1 and not (after.isr or after.elr):
        after = elect_unclean(after, kept[0])
        if kept[0] in image.fenced:  # it stays eligible, and leads once it has registered
            after = change_isr(image, after, (), 1)
    return replace(after, leader_epoch=after.leader_epoch + 1, partition_epoch=after.partition_epoch + 1)
