"""Estimates whether a restore or import fits on the brokers' disks. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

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
    total = sum(size * replicas for size, replicas in additions)
    needed = max(total // len(usable), max(size for size, _ in additions))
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
