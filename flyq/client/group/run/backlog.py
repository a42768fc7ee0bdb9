"""Keeps polled records outside the scheduler, for the runners that start most of them without it."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from typing import NamedTuple

from flyq.client.group.membership.assignment import AssignedPartition
from flyq.client.group.membership.commit_tracker import CommitTracker
from flyq.client.group.run.item import Item
from flyq.client.group.run.runner import Runner, RunnerInputs
from flyq.client.handlers.call import Call
from flyq.client.records import ConsumerRecord


class Polled(NamedTuple):
    """Records of one partition that have neither started nor been queued in the scheduler."""

    owned: AssignedPartition
    tracker: CommitTracker
    records: deque[ConsumerRecord]


class BacklogRunner(Runner):
    """A key's records in the backlog follow those that it has in the scheduler."""

    def __init__(self, inputs: RunnerInputs, take_next: Callable[[Call], bool] | None = None) -> None:
        super().__init__(inputs, take_next)
        self._backlog: deque[Polled] = deque()

    def _unstarted_offsets(self, owned: AssignedPartition) -> Iterable[int]:
        yield from super()._unstarted_offsets(owned)
        yield from (record.offset for each in self._backlog if each.tracker is owned.tracker for record in each.records)

    def _schedule(self, owned: AssignedPartition, tracker: CommitTracker, records: list[ConsumerRecord]) -> None:
        self._backlog.append(Polled(owned, tracker, deque(records)))

    def has_backlog(self) -> bool:
        return bool(self._backlog)

    def _backlog_size(self) -> int:
        return sum(len(polled.records) for polled in self._backlog)

    def _queue_backlog(self) -> None:
        while self._backlog:
            owned, tracker, records = self._backlog.popleft()
            for record in records:
                self._scheduler.add(self._order_key(record), Item(owned, tracker, record))
