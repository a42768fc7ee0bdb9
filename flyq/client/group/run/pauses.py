"""The partitions that the application has paused during a run, and the polled records that wait for them. No I/O."""

from __future__ import annotations

from collections.abc import Hashable

from flyq.client.group.membership.assignment import AssignedPartition
from flyq.client.group.run.item import Item


class Pauses:
    """A held record is the first of its key. It keeps the key occupied, but does not count towards `concurrency`.

    Attributes:
        partitions: For each paused partition, whether its retries wait too.
    """

    def __init__(self) -> None:
        self.partitions: dict[AssignedPartition, bool] = {}
        self._held: dict[AssignedPartition, list[tuple[Hashable, Item]]] = {}

    def pause(self, owned: AssignedPartition, *, by_handler: bool) -> None:
        """A handler may rely on its own retry to resume the partition, so its pause lets retries continue."""
        self.partitions[owned] = self.partitions.get(owned, False) or not by_handler

    def resume(self, owned: AssignedPartition) -> None:
        self.partitions.pop(owned, None)

    def applies_to(self, item: Item) -> bool:
        """Whether the record's next attempt must wait."""
        return self.blocks(item.owned, is_retry=item.attempts > 0)

    def blocks(self, owned: AssignedPartition, *, is_retry: bool) -> bool:
        includes_retries = self.partitions.get(owned)
        return includes_retries is not None and (includes_retries or not is_retry)

    def hold(self, order_key: Hashable, item: Item) -> None:
        self._held.setdefault(item.owned, []).append((order_key, item))

    def held(self, owned: AssignedPartition) -> list[Item]:
        return [item for _, item in self._held.get(owned, ())]

    def take_released(self, *, is_stopping: bool) -> list[tuple[Hashable, Item]]:
        """Remove the records of each partition that was resumed, revoked, lost or moved by a seek."""
        for owned in [each for each in self.partitions if each.is_removed]:
            del self.partitions[owned]
        released = []
        for owned, held in list(self._held.items()):
            _, oldest = held[0]
            if is_stopping or owned not in self.partitions or owned.revoked or oldest.is_stale:
                released += self._held.pop(owned)
        return released
