"""When a group is paused, stores its position in the partitions in which it has never committed (O12).

A consumer at `latest` would otherwise skip the records that arrive during the pause. Only a partition's leader can know
where the consumer began, so each broker does this for the partitions that it leads.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress

from flyq.broker.monitoring.groups.assumed_starts import AssumedStarts
from flyq.broker.services.context import LogContext
from flyq.groups.assigned import owners_of
from flyq.metadata.commands.commands import Command
from flyq.metadata.commands.group_commands import StoreEnds, StoreStarts
from flyq.metadata.image.group_image import GroupState
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import FlyqError
from flyq.model.ids import PartitionId
from flyq.model.limits import MAX_COMMIT_ENTRIES


class PauseStarts:
    """`propose` does not wait for the command."""

    def __init__(self, context: LogContext, starts: AssumedStarts, propose: Callable[[Command], None]) -> None:
        self._context = context
        self._starts = starts
        self._propose = propose

    def store(self, image: MetadataImage, group_id: bytes, group: GroupState) -> None:
        """Propose the known starts of a group that has just been paused."""
        starts = list(self._certain_starts(image, group_id, group))
        for first in range(0, len(starts), MAX_COMMIT_ENTRIES):
            self._propose(StoreStarts(group_id, starts[first : first + MAX_COMMIT_ENTRIES], self._context.wall_ms()))

    def store_ends(self, group_id: bytes, ends: list[tuple[int, int, int]]) -> None:
        """Propose the ends at a subscription during a pause. Followers do so too, in case the leader is down."""
        for first in range(0, len(ends), MAX_COMMIT_ENTRIES):
            self._propose(StoreEnds(group_id, ends[first : first + MAX_COMMIT_ENTRIES]))

    def _certain_starts(
        self, image: MetadataImage, group_id: bytes, group: GroupState
    ) -> Iterator[tuple[int, int, int]]:
        """Include the partitions that are not paused, because an eager rebalance takes those away too.

        A partition with a stored end needs no start, and a lookup there may not have been the owner's first.
        """
        for key in owners_of(image, group):
            if key in group.offsets or key in group.ends:
                continue
            if (start := self._starts.get(group_id, key)) is not None:
                with suppress(FlyqError):  # this broker is not the leader
                    if start.is_certain(self._context.partitions.get(PartitionId(*key)).log_start_offset):
                        yield *key, start.offset
