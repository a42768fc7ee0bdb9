"""A partition as the consumers in a follower's rack read it (C5). Every other request needs the leader."""

from __future__ import annotations

from collections.abc import Hashable

from flyq.model.errors import NotLeader
from flyq.replica.core.follower import Follower
from flyq.replica.partition import Partition
from flyq.replica.readable import PartitionView, ReadOutcome


class FollowerView(PartitionView):
    """Stands in for `partition` in a fetch, until the role ends or the log loses records (`Store.generation`)."""

    def __init__(self, partition: Partition, role: Follower) -> None:
        super().__init__(partition)
        self.partition, self._role, self._generation = partition, role, partition.replica.store.generation

    @property
    def lease_held(self) -> bool:
        """Always true. False would tell the client that the leader has failed, so a follower refuses instead."""
        return True

    def data_identity(self, offset: int) -> Hashable:
        """Only a follower's log can be reset within a leader epoch."""
        return self.partition.data_identity(offset), self._generation

    def check_unchanged(self) -> None:
        """Raise `NotLeader` if what was read through this view may no longer be in the log."""
        role, store = self.partition.replica.role, self.partition.replica.store
        if role is not self._role or store.generation != self._generation or store.is_shrinking:
            raise NotLeader(f"this broker's replica of partition {store.name} has changed")

    def check_read(self, offset: int, leader_epoch: int, last_epoch: int, committed: bool = True) -> int:
        """See `Partition.check_read`."""
        self.partition.check_epoch(leader_epoch)
        self.check_unchanged()
        return self._role.check_fetch(offset, last_epoch, self.partition.now(), committed)

    def read(
        self, offset: int, max_bytes: int, leader_epoch: int, last_epoch: int, committed: bool = True
    ) -> ReadOutcome:
        """See `Partition.read`."""
        end = self.check_read(offset, leader_epoch, last_epoch, committed)
        return self.partition.read_below(end, offset, max_bytes)
