"""L5 and L6: how far the quorum has come. Pure functions; the simulation holds them against dumb ones."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

from flyq.replica.core.messages import NONE


def quorum(isr: Iterable[int], proposed: Iterable[int] | None) -> frozenset[int]:
    """Q: the ISR and whoever an unresolved proposal would add, for the proposal may have been applied already."""
    return frozenset(isr) | frozenset(proposed or ())


def least(own: int, me: int, members: Collection[int], position: Callable[[int], int]) -> int:
    """min(own, position of every other member); `NONE` if one has no position. So it is never beyond what any member
    of Q has."""
    lowest = own
    for member in members:
        if member != me:
            there = position(member)
            if there < lowest:
                if there == NONE:
                    return NONE
                lowest = there
    return lowest


def new_high_watermark(
    own: int, me: int, isr: Collection[int], members: Collection[int], min_insync: int, position: Callable[[int], int]
) -> int:
    """L5: where the high watermark may stand; `NONE` = it does not move (too few in sync, or a member unheard of)."""
    if len(isr) < min_insync:
        return NONE
    return least(own, me, members, position)
