"""The order in which a share group's fetches visit partitions (Q11), without I/O."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import count
from math import inf

from flyq.model.ids import PartitionId

TURN_SECONDS = 0.05
"""The order stays the same for this long, so that fast workers use up a read before it is evicted."""
_MAX_TOPICS = 10_000
"""Bounds the memory that deleted topics keep."""


class Turns:
    """Topics take turns, whatever their numbers of partitions, and so do the partitions of each topic."""

    def __init__(self) -> None:
        self._last_turns: dict[int, tuple[int, int]] = {}
        """By topic id, oldest first: the number of its last turn, and the partition that had it."""
        self._numbers = count()
        self._served: dict[int, int] = {}
        self._ends_at = -inf

    def order(self, partitions: Sequence[PartitionId], now: float) -> list[PartitionId]:
        """Return the partitions, starting with the topic that has waited longest."""
        if self._served and now >= self._ends_at:
            for topic_id, partition in self._served.items():
                self._last_turns.pop(topic_id, None)
                self._last_turns[topic_id] = next(self._numbers), partition
                if len(self._last_turns) > _MAX_TOPICS:
                    del self._last_turns[next(iter(self._last_turns))]
            self._served, self._ends_at = {}, now + TURN_SECONDS
        return sorted(partitions, key=self._rank)

    def served(self, partitions: Iterable[tuple[int, int]]) -> None:
        """Record the partitions of a response, in its order."""
        for topic_id, partition in partitions:
            self._served.setdefault(topic_id, partition)

    def _rank(self, partition: PartitionId) -> tuple[int, bool, PartitionId]:
        turn, last = self._last_turns.get(partition.topic_id, (-1, -1))
        return turn, partition.partition <= last, partition
