"""The state of a group as every API, metric and tool reports it: `empty`, `rebalancing` or `stable`."""

from __future__ import annotations

from flyq.groups.target import assignor_of, partition_counts, target_from_metadata
from flyq.metadata.image.group_image import GroupState
from flyq.metadata.image.image import MetadataImage

MAX_CACHED_GROUPS = 10_000


def group_state(image: MetadataImage, group: GroupState) -> str:
    """Return the group's state.

    The group is stable when every member has exactly its target assignment (the partitions that the assignor
    chose for it), and no static member has left temporarily.
    """
    if not len(group.members):
        return "empty"
    if group.classic is not None:  # the members use Kafka's classic rebalance protocol
        return "stable" if group.classic.phase == "stable" else "rebalancing"
    if any(member.left_temporarily for member in group.members.values()):
        return "rebalancing"
    target = target_from_metadata(image, group)
    reached = all(member.assigned.keys() == target.get(key, set()) for key, member in group.members.items())
    return "stable" if reached else "rebalancing"


class GroupStateCache:
    """Caches `group_state`, so that listings and metrics need not run the assignor for unchanged groups."""

    def __init__(self) -> None:
        self._states: dict[bytes, tuple[object, str]] = {}

    def get(self, image: MetadataImage, group_id: bytes, group: GroupState) -> str:
        """Return the group's state, from the cache if its members, assignor, topics and pauses are unchanged."""
        cached = self._states.pop(group_id, None)
        if not len(group.members) or group.classic is not None:
            return group_state(image, group)
        members = list(group.members.values())
        topics = set().union(*{member.topics for member in members})
        # `version` changes whenever the members do: a join or a new assignment raises the highest member epoch, and a
        # departure changes the number of members, or the number that have left temporarily.
        version = (
            len(members),
            sum(member.left_temporarily for member in members),
            max(member.epoch for member in members),
        )
        inputs = (version, assignor_of(group.configs), partition_counts(image, topics), group.pauses)
        if cached is None or cached[0] != inputs:
            cached = inputs, group_state(image, group)
        self._states[group_id] = cached
        if len(self._states) > MAX_CACHED_GROUPS:
            del self._states[next(iter(self._states))]  # least recently used
        return cached[1]
