"""Deterministic partition assignors and their plugin registry.

An assignor takes the members, each topic's partitions and the current assignment, and returns the target assignment.
Each partition of a subscribed topic goes to exactly one subscriber.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from heapq import heapify, heappop, heappush, heapreplace
from typing import NamedTuple, TypeAlias

from flyq.model.registry import Registry

PartitionKey: TypeAlias = tuple[int, int]


class Candidate(NamedTuple):
    """A member as assignors see it. Members are ordered by `name`: the static instance id, or else the member id."""

    member: bytes
    name: bytes
    topics: frozenset[int]
    assigned: Collection[PartitionKey]


Assignment: TypeAlias = dict[bytes, set[PartitionKey]]
Assignor: TypeAlias = Callable[[Sequence[Candidate], Mapping[int, int]], Assignment]
"""(members, topic id -> number of partitions) -> member -> partitions."""

ASSIGNORS: Registry[Assignor] = Registry("assignor")


def assign_range(candidates: Sequence[Candidate], topics: Mapping[int, int]) -> Assignment:
    """Give each member a range of adjacent partitions of each topic.

    For topics with the same partition count and subscribers, partition i of each goes to the same member.
    """
    found: Assignment = {candidate.member: set() for candidate in candidates}
    ordered = sorted(candidates, key=_order)
    for topic_id, count in topics.items():
        members = [candidate.member for candidate in ordered if topic_id in candidate.topics]
        if not members:
            continue
        each, more = divmod(count, len(members))
        start = 0
        for place, member in enumerate(members):
            end = start + each + (place < more)
            found[member].update((topic_id, number) for number in range(start, end))
            start = end
    return found


def assign_uniform(candidates: Sequence[Candidate], topics: Mapping[int, int]) -> Assignment:
    """Give each partition in turn to the subscriber with the fewest, ignoring the current assignment."""
    dealing = _Balancer(candidates)
    for topic_id in sorted(topics):
        dealing.deal(topic_id, range(topics[topic_id]))
    return dealing.balanced(topics)


def assign_sticky(candidates: Sequence[Candidate], topics: Mapping[int, int]) -> Assignment:
    """Balance as evenly as `uniform`, while keeping as much of the current assignment as possible."""
    dealing = _Balancer(candidates)
    taken: set[PartitionKey] = set()
    for candidate in dealing.ordered:
        for key in sorted(candidate.assigned):
            topic_id, number = key
            if topic_id in candidate.topics and number < topics.get(topic_id, 0) and key not in taken:
                taken.add(key)
                dealing.found[candidate.member].add(key)
    for topic_id in sorted(topics):
        dealing.deal(topic_id, [number for number in range(topics[topic_id]) if (topic_id, number) not in taken])
    return dealing.balanced(topics)


ASSIGNORS.register("range", assign_range)
ASSIGNORS.register("uniform", assign_uniform)
ASSIGNORS.register("sticky", assign_sticky)


def _order(candidate: Candidate) -> tuple[bytes, bytes]:
    return candidate.name, candidate.member


class _Balancer:
    """Assigns partitions to the least loaded subscribers, then evens out loads that differ by two or more."""

    def __init__(self, candidates: Sequence[Candidate]) -> None:
        self.ordered = sorted(candidates, key=_order)
        self.found: Assignment = {candidate.member: set() for candidate in self.ordered}
        self._topics = {candidate.member: candidate.topics for candidate in self.ordered}
        self._place = {candidate.member: place for place, candidate in enumerate(self.ordered)}

    def deal(self, topic_id: int, numbers: Collection[int]) -> None:
        """Assign these unowned partitions to the topic's least loaded subscribers."""
        heap = self._heap(topic_id)
        if not heap:
            return
        for number in numbers:
            load, place, member = heap[0]
            self.found[member].add((topic_id, number))
            heapreplace(heap, (load + 1, place, member))

    def balanced(self, topics: Mapping[int, int]) -> Assignment:
        """Move single partitions until no move improves the balance, and return the assignment."""
        lowest = {topic_id: self._heap(topic_id) for topic_id in sorted(topics)}
        moved = True
        while moved:
            moved = False
            givers = [(-len(self.found[member]), place, member) for member, place in self._place.items()]
            heapify(givers)
            while givers:  # taking from the most loaded member first minimizes the moves
                load, place, member = givers[0]
                if load != -len(self.found[member]) or not self._move_one(member, lowest):
                    heappop(givers)
                else:
                    moved = True
                    heapreplace(givers, (load + 1, place, member))
        return self.found

    def _heap(self, topic_id: int) -> list[tuple[int, int, bytes]]:
        """Return a heap of the topic's subscribers, ordered by partition count."""
        heap = [
            (len(self.found[candidate.member]), place, candidate.member)
            for place, candidate in enumerate(self.ordered)
            if topic_id in candidate.topics
        ]
        heapify(heap)
        return heap

    def _move_one(self, giver: bytes, lowest: dict[int, list[tuple[int, int, bytes]]]) -> bool:
        """Move one of `giver`'s partitions to the least loaded subscriber, if that one has at least two fewer."""
        load = len(self.found[giver])
        least: tuple[int, int, bytes, int] | None = None
        for topic_id in sorted({topic_id for topic_id, _ in self.found[giver]}):
            there, place, taker = self._top(lowest[topic_id])
            if there + 1 < load and (least is None or (there, place) < least[:2]):
                least = (there, place, taker, topic_id)
        if least is None:
            return False
        taker, topic_id = least[2], least[3]
        key = max(key for key in self.found[giver] if key[0] == topic_id)
        self.found[giver].remove(key)
        self.found[taker].add(key)
        for changed in (giver, taker):
            entry = (len(self.found[changed]), self._place[changed], changed)
            for other in self._topics[changed]:
                if other in lowest:
                    heappush(lowest[other], entry)
        return True

    def _top(self, heap: list[tuple[int, int, bytes]]) -> tuple[int, int, bytes]:
        """Drop stale heap entries and return the smallest valid one. The member giving up a partition is always one."""
        while heap[0][0] != len(self.found[heap[0][2]]):
            heappop(heap)
        return heap[0]
