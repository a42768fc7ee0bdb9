"""Decides what a run does about hung handlers and suspended records, which block the records behind them. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable

from flyq.client.group.assignment import AssignedPartition
from flyq.client.group.item import Item
from flyq.client.group.scheduler import KeyedScheduler
from flyq.client.records import ConsumerRecord


class Blockages:
    """A hung handler blocks its key. A suspended record blocks its key and its partition's commits.

    `suspended` is a live view of the records in that state.

    Attributes:
        hung_keys: Keys whose record has its outcome, but whose handler still runs. They stay occupied in the scheduler.
        unpolled: The partitions that are not polled, because their records wait behind a suspended one.
    """

    def __init__(self, scheduler: KeyedScheduler[Item], suspended: Collection[Item]) -> None:
        self.hung_keys: dict[Hashable, ConsumerRecord] = {}
        self.unpolled: set[AssignedPartition] = set()
        self._scheduler, self._suspended = scheduler, suspended

    def take_returned_keys(self, is_hung: Callable[[ConsumerRecord], bool]) -> dict[Hashable, ConsumerRecord]:
        """Remove the keys whose handlers have returned."""
        return {key: self.hung_keys.pop(key) for key, record in list(self.hung_keys.items()) if not is_hung(record)}

    def needs_restart(self, slots: int, starved: int) -> bool:
        """Whether only a new process can continue. `starved` counts the calls that wait in vain for a thread.

        Records with attempts left finish first. A new process would count from 1, and so might never get past them.
        """
        is_needed = starved > 0 or len(self.hung_keys) >= slots or any(map(self._delays_records, self.hung_keys))
        return is_needed and self._scheduler.running_count == len(self.hung_keys) + starved

    def _delays_records(self, hung_key: Hashable) -> bool:
        """False behind a suspended record, because a new process would only repeat the hung one."""
        hung = self.hung_keys[hung_key]
        return self._scheduler.has_waiting(hung_key) and not any(
            (each.topic, each.partition) == (hung.topic, hung.partition) and each.offset < hung.offset
            for each in (item.record for item in self._suspended)
        )

    def review_partitions(self) -> tuple[set[AssignedPartition], AssignedPartition | None]:
        """Remove and return the unpolled partitions that are no longer blocked, and choose the next to stop polling.

        That is the blocked one with the most records, because they count towards the limit on uncommitted records.
        """
        blocked = {item.owned for item in self._suspended if not item.is_stale}
        unblocked, self.unpolled = self.unpolled - blocked, self.unpolled & blocked
        return unblocked, max(blocked - self.unpolled, key=lambda owned: len(owned.tracker or ()), default=None)

    def stall(self, partition_count: int, is_buffer_full: bool) -> str | None:
        """Return why no partition can be polled until an operator acts, or None."""
        errors = {item.owned: error for item in self._suspended if (error := item.letter_error) and not error.retriable}
        if errors and (is_buffer_full or 0 < len(errors.keys() & self.unpolled) == partition_count):
            return f"every partition waits for a dead letter: {next(iter(errors.values())).message}"
        return None
