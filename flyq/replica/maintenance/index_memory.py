"""Keeps the secondary indexes of all partitions within one memory limit."""

from __future__ import annotations

from collections.abc import Container, Mapping

from flyq.model.ids import PartitionId
from flyq.secondary.partition_index import Pace, PartitionIndex


class IndexMemory:
    """A running total of the memory of `indexes`. One thread at a time may use it.

    Other threads can discard an index's data, so the total may be too high until that index is measured again.
    """

    def __init__(self, indexes: Mapping[PartitionId, PartitionIndex], limit: int) -> None:
        self._indexes = indexes
        self._limit = limit
        self._sizes: dict[PartitionId, int] = {}
        self._total = 0

    def measure(self, partition: PartitionId) -> None:
        """Update the total. Call this whenever the partition's index may have grown."""
        index = self._indexes.get(partition)
        self._total -= self._sizes.pop(partition, 0)
        if index is not None and (size := index.memory):
            self._sizes[partition] = size
            self._total += size

    def enforce_limit(self, pace: Pace) -> None:
        """Write the largest indexes to disk until the rest fits the limit. Raises `OSError`."""
        while self._total > self._limit:
            largest = max(self._sizes, key=self._sizes.__getitem__)
            index = self._indexes.get(largest)
            if index is not None and index.memory == self._sizes[largest]:
                index.spill(pace)
            self.measure(largest)

    def keep_only(self, partitions: Container[PartitionId]) -> None:
        """Stop counting the indexes of all other partitions."""
        for removed in [partition for partition in self._sizes if partition not in partitions]:
            self._total -= self._sizes.pop(removed)
