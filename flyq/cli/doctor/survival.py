"""The rule for what the loss of some brokers would stop. The checks for brokers and for racks share it."""

from __future__ import annotations

from collections.abc import Sequence, Set
from typing import NamedTuple

from flyq.cli.doctor.facts import Facts
from flyq.cli.state.voters import current_voters

USUAL_REPLICATION_FACTOR = 3
"""The fewest replicas, voters or racks that keep a majority after losing one."""


class Partition(NamedTuple):
    """`replicas` omits those that a reassignment is adding. `min_insync` is the topic's setting, before any cap."""

    topic: str
    number: int
    replicas: frozenset[int]
    in_sync: frozenset[int]
    min_insync: int

    @property
    def name(self) -> str:
        return f"{self.topic}-{self.number}"


class Impact(NamedTuple):
    """What a loss would stop. `offline` would have no in-sync replica, and `unwritable` too few for `acks=all`.

    Committed offsets, transactions and the state of queues are metadata, so they depend only on the quorum.
    """

    loses_quorum: bool
    offline: list[Partition]
    unwritable: list[Partition]

    @property
    def partitions(self) -> list[Partition]:
        return [*self.offline, *self.unwritable]


class Layout(NamedTuple):
    """Where the votes and the records are. `voting` are the voters that can vote now."""

    voters: frozenset[int]
    voting: frozenset[int]
    partitions: Sequence[Partition]

    def impact_of_losing(self, brokers: Set[int]) -> Impact:
        """Return what would stop if these brokers failed, in addition to those that are already down."""
        offline, unwritable = [], []
        for partition in self.partitions:
            if partition.in_sync.isdisjoint(brokers):
                continue
            if not (remaining := partition.in_sync - brokers):
                offline.append(partition)
            elif len(remaining) < min(partition.min_insync, len(partition.replicas)):
                unwritable.append(partition)
        loses_quorum = not self.voting.isdisjoint(brokers) and len(self.voting - brokers) <= len(self.voters) // 2
        return Impact(loses_quorum, offline, unwritable)

    def when_healthy(self) -> Layout:
        """Return the layout with every voter running and every replica in sync."""
        partitions = [partition._replace(in_sync=partition.replicas) for partition in self.partitions]
        return Layout(self.voters, self.voters, partitions)


def layout_of(facts: Facts) -> Layout:
    """Return the layout according to the cluster, so that brokers count even if they are unreachable from here."""
    brokers = facts.cluster.brokers if facts.cluster is not None else []
    voters = frozenset(current_voters(facts.raft.values()) or (info.broker_id for info in brokers if info.voter))
    running = {info.broker_id for info in brokers if not info.fenced}
    unable_to_vote = {node for node, status in facts.raft.items() if status.writer_stalled or not status.full}
    partitions = []
    for topic in facts.topics:
        setting = topic.configs.get("min.insync.replicas")
        min_insync = int(setting.value) if setting else 1
        for it in () if topic.internal else topic.partitions:
            replicas = frozenset(it.replicas).difference(it.adding)
            partitions.append(Partition(topic.name, it.partition, replicas, frozenset(it.isr) & running, min_insync))
    return Layout(voters, (voters & running) - unable_to_vote, partitions)
