"""Which offset may be committed when records of a partition are finished in any order: never one behind a record that
is not finished. Pure."""

from __future__ import annotations

from collections import deque


class CommitTracker:
    """Of one partition. `committable` is the offset that a commit may name (None = nothing is finished yet), and
    `leader_epoch` that of the record before it."""

    __slots__ = ("_finished", "_order", "committable", "last", "leader_epoch")

    def __init__(self) -> None:
        self.committable: int | None = None
        self.leader_epoch = -1
        self.last = -1
        """The newest that was added."""
        self._order: deque[int] = deque()
        self._finished: dict[int, int] = {}

    def __len__(self) -> int:
        """Records that were added and are not committable."""
        return len(self._order)

    @property
    def oldest(self) -> int | None:
        """The first record that is not finished."""
        return self._order[0] if self._order else None

    def added(self, offset: int) -> None:
        """The next record, in the order of the log. Raises `ValueError` for any other order."""
        if offset <= self.last:
            raise ValueError(f"offset {offset} comes after {self.last}")
        self.last = offset
        self._order.append(offset)

    def finished(self, offset: int, leader_epoch: int) -> None:
        """It is done. One that never is holds back all that follow."""
        self._finished[offset] = leader_epoch
        while self._order and self._order[0] in self._finished:
            done = self._order.popleft()
            self.committable, self.leader_epoch = done + 1, self._finished.pop(done)
