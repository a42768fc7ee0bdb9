"""Preferred leader election, run by the Raft leader to rebalance leadership after a broker returns (M8)."""

from __future__ import annotations

from flyq.metadata.commands.commands import ElectPreferred, PartitionAtEpoch
from flyq.metadata.image.image import MetadataImage, PartitionState
from flyq.model.ids import PartitionId

SETTLED_SECONDS = 300.0
"""How long a preferred replica must be eligible before it is elected, so that a flapping broker is not elected."""
CHECK_INTERVAL_SECONDS = 10.0
MAX_ELECTIONS_PER_COMMAND = 100
"""The maximum number of elections in one command, so that leadership moves gradually."""


class PreferredLeaderElection:
    """Tracks how long each partition's preferred replica, the first in its list, has been eligible to take over."""

    def __init__(self, *, settled_seconds: float = SETTLED_SECONDS) -> None:
        self._settled_seconds = settled_seconds
        self._eligible_since: dict[PartitionId, float] = {}
        self._next_check_at = float("-inf")

    def tick(self, image: MetadataImage, now: float) -> ElectPreferred | None:
        """Return a command with the elections that are due, if any."""
        if now < self._next_check_at:
            return None
        self._next_check_at = now + min(CHECK_INTERVAL_SECONDS, self._settled_seconds)
        movable = {
            state.id: state
            for topic in image.topics_by_id.values()
            for state in topic.partitions
            if can_elect_preferred(image, state)
        }
        self._eligible_since = {partition: self._eligible_since.get(partition, now) for partition in movable}
        due = [p for p, since in sorted(self._eligible_since.items()) if now - since >= self._settled_seconds][
            :MAX_ELECTIONS_PER_COMMAND
        ]
        if not due:
            return None
        return ElectPreferred([PartitionAtEpoch(*partition, movable[partition].leader_epoch) for partition in due])


def can_elect_preferred(image: MetadataImage, state: PartitionState) -> bool:
    """Return whether the preferred replica is eligible to replace a different current leader."""
    preferred = state.replicas[0]
    if preferred in image.fenced or preferred in image.avoided:
        return False
    return state.leader is not None and state.leader != preferred and preferred in state.isr
