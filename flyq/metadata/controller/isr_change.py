"""Apply an ISR change to a partition and elect its leader (M0).

The ELR (eligible leader replicas) are replicas that have left the ISR but still have every committed record.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from flyq.metadata.image.image import PartitionState


def apply_isr_change(
    partition: PartitionState,
    new_isr: Collection[int],
    *,
    min_insync: int,
    fenced: Collection[int] = (),
    impaired: Collection[int] = (),
    exclude_from_elr: int | None = None,
) -> PartitionState:
    """Set the ISR, update the ELR and elect a leader by rule M0. Return `partition` itself if nothing changes.

    `min_insync` is the effective min.insync.replicas. `exclude_from_elr` is a broker whose replica may have lost
    records. Only ISR and ELR members are elected. An `impaired` broker, whose disk is full or stalled,
    is elected only as a last resort (M12).
    """
    electable = {*partition.isr, *partition.elr}
    isr = set(new_isr)
    elr = set() if len(isr) >= min_insync else electable - isr - {exclude_from_elr}
    leader = partition.leader
    order = tuple(sorted(partition.replicas, key=impaired.__contains__)) if impaired else partition.replicas
    if leader not in isr or leader in fenced:
        leader = _first_unfenced(order, isr, fenced)
        if not isr and leader is None and (leader := _first_unfenced(order, elr, fenced)) is not None:
            isr, elr = {leader}, elr - {leader}
            if len(isr) >= min_insync:
                elr = set()
    elif leader in impaired and (successor := _first_unfenced(order, isr, fenced)) not in impaired:
        leader = successor
    updated = msgspec.structs.replace(
        partition, isr=_in_replica_order(partition, isr), elr=_in_replica_order(partition, elr), leader=leader
    )
    if updated == partition:
        return partition
    return msgspec.structs.replace(
        updated,
        leader_epoch=partition.leader_epoch + (leader != partition.leader),
        partition_epoch=partition.partition_epoch + 1,
    )


def _first_unfenced(order: tuple[int, ...], members: Collection[int], fenced: Collection[int]) -> int | None:
    return next((broker for broker in order if broker in members and broker not in fenced), None)


def _in_replica_order(partition: PartitionState, members: Collection[int]) -> tuple[int, ...]:
    """Return `members` in replica order, so that equal sets are equal tuples on every broker."""
    return tuple(broker for broker in partition.replicas if broker in members)
