"""Keeps commits from passing an unfinished record, although handlers finish out of order. No I/O."""

from __future__ import annotations

from collections import deque
from typing import TypeAlias

from flyq.client.records import ConsumerRecord

_Number: TypeAlias = int
"""Compiled, it stays an object, which saves converting it twice."""


class CommitTracker:
    """Tracks the unfinished records of one partition.

    `committable` is the highest offset that may be committed, or None until the first record has finished.
    `leader_epoch` is the leader epoch of the record before that offset.
    """

    def __init__(self) -> None:
        self.committable: int | None = None
        self.leader_epoch = -1
        self.last = -1
        """The highest offset added."""
        self._order: deque[int] = deque()
        self._pop_oldest = self._order.popleft
        self._finished: dict[int, int] = {}

    def __len__(self) -> int:
        """Return the number of records that were added and are not yet committable."""
        return len(self._order)

    @property
    def oldest(self) -> int | None:
        """The offset of the first unfinished record."""
        return self._order[0] if self._order else None

    def committable_before(self, offset: int) -> int | None:
        """Return the value of `committable` once the records before the unfinished one at `offset` have finished."""
        return max((each + 1 for each in self._order if each < offset), default=self.committable)

    def added(self, *offsets: int) -> None:
        """Add the next records in log order. Raises `ValueError` unless they follow the previous ones."""
        if offsets[0] <= self.last:
            raise ValueError(f"offset {offsets[0]} is not greater than the previous offset {self.last}")
        self.last = offsets[-1]
        self._order.extend(offsets)

    def finished(self, offset: _Number, leader_epoch: _Number) -> None:
        """Mark a record as finished. It becomes committable once all earlier records have finished."""
        if offset != self._order[0]:
            self._finished[offset] = leader_epoch
            return
        self.committable, self.leader_epoch = self._pop_oldest() + 1, leader_epoch
        while self._finished and self._order[0] in self._finished:
            done = self._pop_oldest()
            self.committable, self.leader_epoch = done + 1, self._finished.pop(done)

    def finished_all(self, records: list[ConsumerRecord]) -> None:
        """Like `finished`, for one or more records in log order."""
        order, earlier = self._order, len(records) - 1
        if order[earlier] == records[-1].offset:  # so they are the oldest records, and none is left out
            for _ in range(earlier):
                self._pop_oldest()
            records = records[-1:]
        for record in records:
            self.finished(record.offset, record.leader_epoch)
