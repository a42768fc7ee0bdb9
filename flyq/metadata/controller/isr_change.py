"""Apply an ISR change to a partition and elect its leader (M0).

The ELR (eligible leader replicas) are replicas that have left the ISR but still have every committed record.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import lru_cache
from typing import TypeAlias

import msgspec

from flyq.metadata.image.image import PartitionState

_Roles: TypeAlias = tuple[tuple[int, ...], tuple[int, ...], int | None]
"""The ISR, the ELR and the leader."""


def apply_isr_change(
    partition: PartitionState,
    new_isr: Collection[int],
    *,
    min_insync: int,
    fenced: Collection[int] = (),
    impaired: Collection[int] = (),
    demoted: Collection[int] = (),
    exclude_from_elr: int | None = None,
) -> PartitionState:
    """Set the ISR, update the ELR and elect a leader by rule M0. Return `partition` itself if nothing changes.

    `min_insync` is the effective min.insync.replicas. `exclude_from_elr` is a broker whose replica may have lost
    records. Only ISR and ELR members are elected. An `impaired` broker, whose disk is full or stalled,
    is elected only as a last resort (M12), and a `demoted` one only before an impaired one (M21).
    """
    before = partition.isr, partition.elr, partition.leader
    isr, elr, leader = after = _elect(
        partition.replicas,
        before,
        tuple(new_isr),
        min_insync,
        frozenset(fenced),
        frozenset(impaired),
        frozenset(demoted),
        exclude_from_elr,
    )
    if after == before:
        return partition
    return msgspec.structs.replace(
        partition,
        isr=isr,
        elr=elr,
        leader=leader,
        leader_epoch=partition.leader_epoch + (leader != partition.leader),
        partition_epoch=partition.partition_epoch + 1,
    )


@lru_cache(maxsize=1024)
def _elect(
    replicas: tuple[int, ...],
    before: _Roles,
    new_isr: tuple[int, ...],
    min_insync: int,
    fenced: frozenset[int],
    impaired: frozenset[int],
    demoted: frozenset[int],
    exclude_from_elr: int | None,
) -> _Roles:
    """Results are cached, because the thousands of partitions of a failed broker have few different placements."""
    old_isr, old_elr, leader = before
    isr = set(new_isr)
    elr = set() if len(isr) >= min_insync else {*old_isr, *old_elr} - isr - {exclude_from_elr}

    def rank(broker: int | None) -> int:
        return 2 if broker in impaired else 1 if broker in demoted else 0

    order = tuple(sorted(replicas, key=rank))
    if leader not in isr or leader in fenced:
        leader = _first_unfenced(order, isr, fenced)
        if not isr and leader is None and (leader := _first_unfenced(order, elr, fenced)) is not None:
            isr, elr = {leader}, elr - {leader}
            if len(isr) >= min_insync:
                elr = set()
    elif rank(successor := _first_unfenced(order, isr, fenced)) < rank(leader):
        leader = successor
    return _in_replica_order(replicas, isr), _in_replica_order(replicas, elr), leader


def _first_unfenced(order: tuple[int, ...], members: Collection[int], fenced: Collection[int]) -> int | None:
    return next((broker for broker in order if broker in members and broker not in fenced), None)


def _in_replica_order(replicas: tuple[int, ...], members: Collection[int]) -> tuple[int, ...]:
    """Return `members` in replica order, so that equal sets are equal tuples on every broker."""
    return tuple(broker for broker in replicas if broker in members)
