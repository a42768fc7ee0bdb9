"""Decides what a run does about hung handlers, each of which blocks the later records of its key. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable

from flyq.client.group.run.item import Item
from flyq.client.group.run.scheduler import KeyedScheduler
from flyq.client.records import ConsumerRecord


class HungKeys:
    """`suspended` is a live view of the records in that state.

    Attributes:
        records: The record of each key that has its outcome, but whose handler still runs. The key stays occupied in
            the scheduler.
    """

    def __init__(self, scheduler: KeyedScheduler, suspended: Collection[Item]) -> None:
        self.records: dict[Hashable, ConsumerRecord] = {}
        self._scheduler = scheduler
        self._suspended = suspended

    def take_returned(self, is_hung: Callable[[ConsumerRecord], bool]) -> dict[Hashable, ConsumerRecord]:
        """Remove the keys whose handlers have returned."""
        return {key: self.records.pop(key) for key, record in list(self.records.items()) if not is_hung(record)}

    def needs_restart(self, slots: int, starved: int) -> bool:
        """Whether only a new process can continue. `starved` counts the calls that wait in vain for a thread.

        Records with attempts left finish first. A new process would count from 1, and so might never get past them.
        """
        is_needed = starved > 0 or len(self.records) >= slots or any(map(self._delays_records, self.records))
        return is_needed and self._scheduler.running_count == len(self.records) + starved

    def _delays_records(self, hung_key: Hashable) -> bool:
        """Whether records wait for the key, and a new process would get to them.

        It would not behind a suspended record, which keeps the commit from passing the hung one.
        """
        hung = self.records[hung_key]
        return self._scheduler.has_waiting(hung_key) and not any(
            (each.topic, each.partition) == (hung.topic, hung.partition) and each.offset < hung.offset
            for each in (item.record for item in self._suspended)
        )
