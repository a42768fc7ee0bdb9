"""The rule for what the loss of some brokers would stop. `flyq doctor`, admin commands and metrics share it."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from typing import NamedTuple

from flyq.model.ids import TopicPartition
from flyq.model.messages.core import TopicDescription
from flyq.model.racks import Racks, brokers_by_rack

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

    def after(self, targets: Mapping[TopicPartition, Sequence[int]], voters: Collection[int] | None = None) -> Layout:
        """Return the healthy layout once these partitions have moved, and the votes too if `voters` is given."""
        partitions = [
            it._replace(replicas=frozenset(targets.get(TopicPartition(it.topic, it.number), it.replicas)))
            for it in self.partitions
        ]
        return Layout(self.voters if voters is None else frozenset(voters), frozenset(), partitions).when_healthy()

    def critical_racks(self, racks: Racks) -> dict[str, Impact]:
        """Return the racks whose loss would stop the quorum, or a partition that has several replicas there.

        No placement helps a partition that depends on a single broker, so that does not count.
        """
        critical = {}
        for rack, brokers in brokers_by_rack(racks).items():
            sharing = [partition for partition in self.partitions if len(partition.replicas & brokers) > 1]
            impact = self._replace(partitions=sharing).impact_of_losing(brokers)
            if impact.loses_quorum or impact.partitions:
                critical[rack] = impact
        return critical


def partitions_of(topics: Iterable[TopicDescription], running: Set[int]) -> list[Partition]:
    """Return the partitions of all but the internal topics. Only `running` brokers count as in sync."""
    partitions = []
    for topic in topics:
        setting = topic.configs.get("min.insync.replicas")
        min_insync = int(setting.value) if setting else 1
        for it in () if topic.internal else topic.partitions:
            replicas = frozenset(it.replicas).difference(it.adding)
            partitions.append(Partition(topic.name, it.partition, replicas, frozenset(it.isr) & running, min_insync))
    return partitions
