"""Estimates whether a restore or import fits on the brokers' disks. No I/O.

Callers leave out tiered topics: while a disk is low, their brokers delay the restore and evict what they have uploaded.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from flyq.model.disk_space import LOW_SPACE_FRACTION
from flyq.model.errors import StorageFull
from flyq.model.messages.broker import DescribeBrokerResponse
from flyq.model.units import format_size


class Addition(NamedTuple):
    """The bytes to add to each replica of one partition."""

    size: int
    replicas: int


def space_warnings(action: str, additions: Sequence[Addition], usable: Mapping[int, int | None]) -> list[str]:
    """Return a warning if a broker lacks room for an equal share of the replicas, or for the largest partition.

    `usable` has the space of each broker that takes new replicas, or None where that is unknown.
    """
    if not additions or not usable:
        return []
    needed = _share(additions, len(usable))
    short = [
        f"broker {broker} has room for {format_size(max(room, 0))}"
        for broker, room in sorted(usable.items())
        if room is not None and room < needed
    ]
    if not short:
        return []
    return [
        f"the {action} may not fit on the disks: it adds about {format_size(needed)} to a broker, but "
        f"{', and '.join(short)}. A full disk stops writes to all its topics; add disk space or select fewer topics"
    ]


def free_bytes(broker: DescribeBrokerResponse) -> int | None:
    """Return how many bytes of records a broker can take at most, or None if that is unknown.

    It is known only for a low disk, because any other can still hold deleted records (S7).
    """
    if broker.disk_full:
        return 0
    return broker.disk_free if 0 <= broker.disk_free < LOW_SPACE_FRACTION * broker.disk_total else None


def check_room(additions: Sequence[Addition], min_insync: int, free: Mapping[int, int | None]) -> None:
    """Raise `StorageFull` if a lack of space leaves fewer than `min_insync` brokers for a step of `--replace`.

    `free` has the `free_bytes` of each running broker. New replicas avoid the brokers whose disks are full.
    """
    writable = sum(room != 0 for room in free.values())
    placed = [Addition(size, min(replicas, writable)) for size, replicas in additions]
    needed = _share(placed, writable) if writable else 0
    short = [
        f"broker {broker} has only {format_size(room)} of about {format_size(needed)}"
        if room
        else f"the disk of broker {broker} is full"
        for broker, room in sorted(free.items())
        if room is not None and room <= needed
    ]
    if short and len(free) - len(short) < min_insync:
        raise StorageFull(
            f"--replace would close a topic and be unable to finish: {', and '.join(short)}. Nothing was changed; "
            "free or add disk space first"
        )


def _share(additions: Sequence[Addition], brokers: int) -> int:
    """Return the bytes of an equal share of the replicas, or of the largest partition if that is more."""
    total = sum(size * replicas for size, replicas in additions)
    largest = max((size for size, _ in additions), default=0)
    return max(total // brokers, largest)
