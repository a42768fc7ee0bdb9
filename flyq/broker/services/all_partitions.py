"""All partitions that this broker serves: those of topics, and those of `__consumer_offsets`, which it has whole."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from flyq.broker.groups.offsets_logs import OffsetsLogs
from flyq.broker.services.interfaces import Partitions, ServedPartition
from flyq.model.errors import FlyqError
from flyq.model.ids import PartitionId


class AllPartitions:
    """See `services.Partitions`."""

    def __init__(self, topics: Partitions, offsets: OffsetsLogs) -> None:
        self._topics = topics
        self._offsets = offsets

    @property
    def offline(self) -> Mapping[PartitionId, FlyqError]:
        """Of topics."""
        return self._topics.offline

    @property
    def partitions(self) -> Iterable[ServedPartition]:
        """Of topics."""
        return self._topics.partitions

    def get(self, partition_id: PartitionId) -> ServedPartition:
        """See `Partitions.get`, and `OffsetsLogs.get`."""
        return self._offsets.get(partition_id) or self._topics.get(partition_id)

    def local(self, partition_id: PartitionId) -> ServedPartition:
        """See `Partitions.local`, and `OffsetsLogs.get`."""
        return self._offsets.get(partition_id) or self._topics.local(partition_id)

    async def wait_applied(self, timeout: float) -> None:
        """See `Partitions`."""
        await self._topics.wait_applied(timeout)

    async def wait_until_serving(self, partition_ids: Sequence[PartitionId], timeout: float) -> None:
        """See `Partitions`."""
        await self._topics.wait_until_serving(partition_ids, timeout)

    async def wait_until_gone(self, partition_ids: Sequence[PartitionId], timeout: float) -> None:
        """See `Partitions`."""
        await self._topics.wait_until_gone(partition_ids, timeout)
