"""Chooses what a report keeps when it has a size limit. The report must also say how much it left out."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Sequence
from typing import TypeAlias, TypeVar

T = TypeVar("T")

MAX_LISTED_NAMES = 5

Priority: TypeAlias = tuple[int, float]
"""A sort key. What matters most comes first."""


def group_priority(*, has_members: bool, is_queue: bool, lag: float, idle: float) -> Priority:
    """Rank a group, so that no number of abandoned groups displaces one that is in use.

    Groups with members come first, and then queues, whose workers may be started only when jobs wait. Both are ordered
    by `lag`, greatest first. The other groups follow, the least `idle` first: their consumers may just have failed.
    """
    if has_members:
        return 0, -lag
    return (1, -lag) if is_queue else (2, idle)


class Shortlist:
    """Keeps the `limit` ids with the highest priority. No call sorts more than twice that many."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._entries: list[tuple[int, float, bytes]] = []
        self._added = 0

    def add(self, priority: Priority, item: bytes) -> None:
        self._added += 1
        self._entries.append((*priority, item))
        if len(self._entries) >= 2 * self._limit:
            self._trim()

    def kept(self) -> list[bytes]:
        """Return the ids in order of priority, and then of id."""
        self._trim()
        return [item for _, _, item in self._entries]

    @property
    def left_out(self) -> int:
        return max(0, self._added - self._limit)

    def _trim(self) -> None:
        self._entries.sort()
        del self._entries[self._limit :]


def fair_share(items: Sequence[T], kind: Callable[[T], Hashable], limit: int) -> list[T]:
    """Return up to `limit` items in their order, taking the first ones of each kind in turn, so none hides another."""
    seen: Counter[Hashable] = Counter()
    turns = []
    for item in items:
        seen[item_kind := kind(item)] += 1
        turns.append(seen[item_kind])
    chosen = sorted(range(len(items)), key=turns.__getitem__)[:limit]
    return [items[position] for position in sorted(chosen)]


def abbreviate(names: Sequence[str], limit: int = MAX_LISTED_NAMES) -> str:
    """List the first few names, such as `a, b and 7 more`."""
    shown = ", ".join(names[:limit])
    return shown if len(names) <= limit else f"{shown} and {len(names) - limit} more"
