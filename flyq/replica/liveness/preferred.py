"""Preferred leader election, run by the Raft leader to rebalance leadership after a broker returns (M8)."""

from __future__ import annotations

from flyq.metadata.commands.commands import ElectPreferred, LedPartition
from flyq.metadata.image.image import MetadataImage, PartitionState
from flyq.model.ids import PartitionId

SETTLED_SECONDS = 300.0
"""How long a preferred replica must have been eligible, so that a flapping broker does not attract leadership."""
LOOK_SECONDS = 10.0
MAX_AT_ONCE = 100
"""The most elections in one command, so that leadership moves gradually."""


class Preferred:
    """Tracks how long each partition has been able to return to its preferred leader, the first replica."""

    def __init__(self, *, settled_seconds: float = SETTLED_SECONDS) -> None:
        self._settled = settled_seconds
        self._since: dict[PartitionId, float] = {}
        self._next = float("-inf")

    def tick(self, image: MetadataImage, now: float) -> ElectPreferred | None:
        """Return a command with the elections that are due, if any."""
        if now < self._next:
            return None
        self._next = now + min(LOOK_SECONDS, self._settled)
        movable = {
            state.id: state
            for topic in image.topics_by_id.values()
            for state in topic.partitions
            if may_move(image, state)
        }
        self._since = {partition: self._since.get(partition, now) for partition in movable}
        due = [p for p, since in sorted(self._since.items()) if now - since >= self._settled][:MAX_AT_ONCE]
        if not due:
            return None
        return ElectPreferred([LedPartition(*partition, movable[partition].leader_epoch) for partition in due])


def may_move(image: MetadataImage, state: PartitionState) -> bool:
    """Return whether the preferred replica could take over from a different current leader."""
    first = state.replicas[0]
    if first in image.fenced or first in image.impaired:
        return False
    return state.leader is not None and state.leader != first and first in state.isr
