"""Track ISR changes and flush latency for metrics.

Release builds compile this module with mypyc; see CONTRIBUTING.md for the rules.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from flyq.metadata.image.delta import PartitionChange
from flyq.model.ids import PartitionId


class IsrChanges:
    """Counts ISR shrinks and expansions. Only a partition's leader counts them, so the cluster counts each once."""

    def __init__(self, me: int) -> None:
        self._me = me
        self.shrinks = 0
        self.expands = 0

    def count_changes(self, changes: Iterable[PartitionChange]) -> None:
        """Count the ISR changes in a metadata delta."""
        for _, before, after in changes:
            if after.leader == self._me and after.isr != before.isr:
                self.shrinks += len(set(before.isr).intersection(after.replicas) - set(after.isr))
                self.expands += len(set(after.isr) - set(before.isr))


class FlushWatch:
    """Reports when an append has reached the local disk. Every flush scans all callbacks, so register only a few."""

    def __init__(self) -> None:
        self._waiting: dict[int, tuple[PartitionId, int, Callable[[], None]]] = {}
        self._number = 0

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, partition: PartitionId, end: int, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` once all offsets below `end` are flushed.

        The caller must call the returned function when it stops waiting, because the flush may never come if the
        partition is removed.
        """
        self._number += 1
        number = self._number
        self._waiting[number] = (partition, end, callback)

        def cancel() -> None:
            self._waiting.pop(number, None)

        return cancel

    def flushed(self, partition: PartitionId, end: int) -> None:
        """Report that the partition's offsets below `end` are flushed, and run the callbacks that waited for them."""
        for number, (awaited_partition, awaited_offset, callback) in list(self._waiting.items()):
            if awaited_partition == partition and awaited_offset <= end:
                del self._waiting[number]
                callback()
