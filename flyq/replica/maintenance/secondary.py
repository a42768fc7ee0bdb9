"""Access to this broker's secondary indexes for requests and metrics."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from flyq.model.errors import CorruptLog
from flyq.model.ids import PartitionId
from flyq.model.index_fields import IndexField, index_fields
from flyq.replica.directory import PartitionDirectory
from flyq.replica.maintenance.lookups import Lookups
from flyq.replica.partition import Partition
from flyq.secondary.description import FieldDescription
from flyq.secondary.search import Found, Query
from flyq.storage.files.log_types import IndexGap


class SecondaryIndexes:
    """See the module. Calls about one partition raise as `PartitionDirectory.local`, look-ups as its `get`."""

    def __init__(self, partitions: PartitionDirectory, lookups: Lookups) -> None:
        self._partitions = partitions
        self._lookups = lookups

    def describe(self, partition_id: PartitionId) -> list[FieldDescription]:
        """One for each field that the topic has. No I/O, some 20 us each."""
        return self._describe(self._partitions.local(partition_id))

    def describe_all(self) -> Iterator[tuple[Partition, list[FieldDescription]]]:
        """The same of every replica whose topic has fields; partitions may come and go between two of them."""
        for partition in list(self._partitions.partitions):
            if partition.config.index_secondary:
                yield partition, self._describe(partition)

    def _describe(self, partition: Partition) -> list[FieldDescription]:
        return self._lookups.index_of(partition.log).describe(index_fields(partition.config.index_secondary))

    async def look_up(self, partition_id: PartitionId, query: Query) -> Found:
        """Search a partition that is led here. Raises as `Lookups.look_up`."""
        partition = self._partitions.get(partition_id)
        try:
            return await self._lookups.look_up(partition.log, query)
        except CorruptLog as error:
            partition.met_damage(error)
            raise

    async def verify(self, partition_id: PartitionId, field: IndexField, offset: int) -> tuple[list[IndexGap], int]:
        """Compare a field's index with the log, for some seconds from `offset` on: what is wrong, and the offset to go
        on at, -1 = that was all. Raises as `Lookups.verify`."""
        partition = self._partitions.local(partition_id)
        try:
            return await self._lookups.verify(partition.log, field, offset)
        except CorruptLog as error:
            partition.met_damage(error)
            raise

    def rebuild(self, partition_id: PartitionId, fields: Collection[str]) -> int:
        """Build the indexes of these fields anew, in the background; how many there are."""
        return self._lookups.index_of(self._partitions.local(partition_id).log).rebuild(fields)
