"""Decides which partitions a run stops polling, so that a failed record delays only its own partition. No I/O.

All partitions share one limit on uncommitted records. A partition *waits* while it has a record that has failed and is
not finished, and the records behind that one would fill the limit. The run therefore *parks* such a partition: it is no
longer polled, and its records no longer count.
"""

from __future__ import annotations

from flyq.client.group.membership.assignment import AssignedPartition
from flyq.client.group.membership.commit_tracker import CommitTracker
from flyq.client.group.run.item import Item
from flyq.client.handler_batches import last_of

MAX_PARKED_RECORDS = 16_000
"""Sixteen partitions that have each filled the default limit."""
REDUCED_LIMIT = 64
"""The limit beyond that, and so the most that each further partition adds. It is the default `concurrency`."""


class WaitingPartitions:
    """The waiting partitions of one run.

    Attributes:
        parked: The partitions that the run has stopped polling.
        least_limit: The limit never falls below this, or handlers would be idle and batches would not fill.
    """

    def __init__(self) -> None:
        self.parked: set[AssignedPartition] = set()
        self.least_limit = 1
        self._last_failed: dict[AssignedPartition, tuple[CommitTracker, int]] = {}
        """The highest offset that has failed in each partition, with its tracker. A seek replaces the tracker."""

    def __bool__(self) -> bool:
        return bool(self._last_failed)

    def on_failure(self, item: Item) -> None:
        if item.is_stale:
            return
        offset = last_of(item.record).offset
        if self.is_waiting(item.owned):
            offset = max(offset, self._last_failed[item.owned][1])
        self._last_failed[item.owned] = item.tracker, offset

    def is_waiting(self, owned: AssignedPartition) -> bool:
        if owned.is_removed or owned not in self._last_failed:
            return False
        tracker, offset = self._last_failed[owned]
        return tracker is owned.tracker and tracker.oldest is not None and tracker.oldest <= offset

    def take_recovered(self) -> list[AssignedPartition]:
        """Forget the partitions that no longer wait, and return those of them that were parked."""
        recovered = [owned for owned in self._last_failed if not self.is_waiting(owned)]
        for owned in recovered:
            del self._last_failed[owned]
        unparked = [owned for owned in recovered if owned in self.parked]
        self.parked.difference_update(unparked)
        return unparked

    def choose_to_park(self, limit: int) -> list[AssignedPartition]:
        """Return the fewest waiting partitions without which the others that are polled fill at most half of `limit`.

        The rest stay polled, because their records with other keys need not wait.
        """
        polled = [owned for owned in self._last_failed if self.is_waiting(owned) and not _is_paused(owned)]
        records = sum(map(_uncommitted, polled))
        chosen = []
        for owned in sorted(polled, key=_uncommitted, reverse=True):
            if 2 * records <= limit:
                break
            chosen.append(owned)
            records -= _uncommitted(owned)
        return chosen

    def limit(self, usual: int) -> int:
        """Return the limit on the uncommitted records of the polled partitions, which bounds the memory of all."""
        if sum(map(_uncommitted, self.parked)) <= max(usual, MAX_PARKED_RECORDS):
            return usual
        return max(REDUCED_LIMIT, self.least_limit)


def _uncommitted(owned: AssignedPartition) -> int:
    return len(owned.tracker or ())


def _is_paused(owned: AssignedPartition) -> bool:
    return owned.state is not None and owned.state.paused
