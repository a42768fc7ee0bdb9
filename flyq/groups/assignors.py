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
"""(topic id, partition number)."""


class Candidate(NamedTuple):
    """A member as assignors see it. Members are ordered by `name`: the static instance id, or else the member id."""

    member: bytes
    name: bytes
    topics: frozenset[int]
    assigned: Collection[PartitionKey]


Assignment: TypeAlias = dict[bytes, set[PartitionKey]]
Assignor: TypeAlias = Callable[[Sequence[Candidate], Mapping[int, int]], Assignment]
"""Takes the members and the partition count of each topic id, and returns the partitions of each member id."""

ASSIGNORS: Registry[Assignor] = Registry("assignor")


def assign_range(candidates: Sequence[Candidate], topics: Mapping[int, int]) -> Assignment:
    """Give each member a range of adjacent partitions of each topic.

    For topics with the same partition count and subscribers, partition i of each goes to the same member.
    """
    assignment: Assignment = {candidate.member: set() for candidate in candidates}
    ordered = sorted(candidates, key=_order)
    for topic_id, count in topics.items():
        members = [candidate.member for candidate in ordered if topic_id in candidate.topics]
        if not members:
            continue
        per_member, extra = divmod(count, len(members))
        start = 0
        for rank, member in enumerate(members):
            end = start + per_member + (rank < extra)
            assignment[member].update((topic_id, number) for number in range(start, end))
            start = end
    return assignment


def assign_uniform(candidates: Sequence[Candidate], topics: Mapping[int, int]) -> Assignment:
    """Give each partition to the subscriber with the fewest partitions, ignoring the current assignment."""
    balancer = _Balancer(candidates)
    for topic_id in sorted(topics):
        balancer.assign(topic_id, range(topics[topic_id]))
    return balancer.balanced(topics)


def assign_sticky(candidates: Sequence[Candidate], topics: Mapping[int, int]) -> Assignment:
    """Balance as evenly as `uniform`, while keeping as much of the current assignment as possible."""
    balancer = _Balancer(candidates)
    retained: set[PartitionKey] = set()
    for candidate in balancer.ordered:
        for key in sorted(candidate.assigned):
            topic_id, number = key
            if topic_id in candidate.topics and number < topics.get(topic_id, 0) and key not in retained:
                retained.add(key)
                balancer.assignment[candidate.member].add(key)
    for topic_id in sorted(topics):
        balancer.assign(topic_id, [number for number in range(topics[topic_id]) if (topic_id, number) not in retained])
    return balancer.balanced(topics)


ASSIGNORS.register("range", assign_range)
ASSIGNORS.register("uniform", assign_uniform)
ASSIGNORS.register("sticky", assign_sticky)


def _order(candidate: Candidate) -> tuple[bytes, bytes]:
    return candidate.name, candidate.member


class _Balancer:
    """Assigns partitions to the least loaded subscribers, then evens out loads that differ by two or more."""

    def __init__(self, candidates: Sequence[Candidate]) -> None:
        self.ordered = sorted(candidates, key=_order)
        self.assignment: Assignment = {candidate.member: set() for candidate in self.ordered}
        self._topics = {candidate.member: candidate.topics for candidate in self.ordered}
        self._rank = {candidate.member: rank for rank, candidate in enumerate(self.ordered)}

    def assign(self, topic_id: int, numbers: Collection[int]) -> None:
        """Assign these unowned partitions to the topic's least loaded subscribers."""
        heap = self._heap(topic_id)
        if not heap:
            return
        for number in numbers:
            load, rank, member = heap[0]
            self.assignment[member].add((topic_id, number))
            heapreplace(heap, (load + 1, rank, member))

    def balanced(self, topics: Mapping[int, int]) -> Assignment:
        """Move single partitions until no move improves the balance, and return the assignment."""
        heaps = {topic_id: self._heap(topic_id) for topic_id in sorted(topics)}
        moved = True
        while moved:
            moved = False
            donors = [(-len(self.assignment[member]), rank, member) for member, rank in self._rank.items()]
            heapify(donors)
            while donors:  # taking from the most loaded member first minimizes the moves
                load, rank, member = donors[0]
                if load != -len(self.assignment[member]) or not self._move_one(member, heaps):
                    heappop(donors)
                else:
                    moved = True
                    heapreplace(donors, (load + 1, rank, member))
        return self.assignment

    def _heap(self, topic_id: int) -> list[tuple[int, int, bytes]]:
        """Return a heap of the topic's subscribers, as (partition count, index in `ordered`, member id)."""
        heap = [
            (len(self.assignment[candidate.member]), rank, candidate.member)
            for rank, candidate in enumerate(self.ordered)
            if topic_id in candidate.topics
        ]
        heapify(heap)
        return heap

    def _move_one(self, donor: bytes, heaps: dict[int, list[tuple[int, int, bytes]]]) -> bool:
        """Move one of `donor`'s partitions to the least loaded subscriber that has at least two partitions fewer."""
        load = len(self.assignment[donor])
        best: tuple[int, int, bytes, int] | None = None
        for topic_id in sorted({topic_id for topic_id, _ in self.assignment[donor]}):
            recipient_load, rank, recipient = self._least_loaded(heaps[topic_id])
            if recipient_load + 1 < load and (best is None or (recipient_load, rank) < best[:2]):
                best = (recipient_load, rank, recipient, topic_id)
        if best is None:
            return False
        recipient, topic_id = best[2], best[3]
        key = max(key for key in self.assignment[donor] if key[0] == topic_id)
        self.assignment[donor].remove(key)
        self.assignment[recipient].add(key)
        for changed in (donor, recipient):
            entry = (len(self.assignment[changed]), self._rank[changed], changed)
            for other in self._topics[changed]:
                if other in heaps:
                    heappush(heaps[other], entry)
        return True

    def _least_loaded(self, heap: list[tuple[int, int, bytes]]) -> tuple[int, int, bytes]:
        """Drop heap entries whose partition count is outdated, and return the smallest valid entry.

        The heap never runs empty, because the member that is giving up a partition always has a valid entry.
        """
        while heap[0][0] != len(self.assignment[heap[0][2]]):
            heappop(heap)
        return heap[0]
