"""Access to this broker's secondary indexes for requests and metrics."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

from flyq.model.errors import CorruptLog, FlyqError
from flyq.model.ids import PartitionId
from flyq.model.index_fields import IndexField, index_fields
from flyq.model.request import Peer
from flyq.replica.directory import PartitionDirectory
from flyq.replica.maintenance.lookups import Lookups
from flyq.replica.partition import Partition
from flyq.secondary.description import FieldDescription
from flyq.secondary.search import Query, SearchResult
from flyq.storage.files.log_types import IndexGap


class SecondaryIndexes:
    """Describes, searches, verifies and rebuilds the secondary indexes of local partitions.

    Methods that take a partition id raise the errors of `PartitionDirectory.local` if this broker does not serve the
    partition. `look_up` also requires this broker to be the leader, and raises the errors of `PartitionDirectory.get`.
    """

    def __init__(self, partitions: PartitionDirectory, lookups: Lookups) -> None:
        self._partitions = partitions
        self._lookups = lookups

    def describe(self, partition_id: PartitionId) -> list[FieldDescription]:
        """Describe each indexed field of the topic. Does no I/O and takes about 20 microseconds per field."""
        return self._describe(self._partitions.local(partition_id))

    def describe_all(self) -> Iterator[tuple[Partition, list[FieldDescription]]]:
        """Describe every local replica that has indexed fields. Partitions may come and go during the iteration."""
        for partition in list(self._partitions.partitions):
            if partition.config.index_secondary:
                yield partition, self._describe(partition)

    def _describe(self, partition: Partition) -> list[FieldDescription]:
        return self._lookups.index_of(partition.log).describe(index_fields(partition.config.index_secondary))

    async def look_up(
        self, queries: Sequence[tuple[PartitionId, Query]], max_bytes: int, peer: Peer
    ) -> list[SearchResult | FlyqError]:
        """Search partitions that this broker leads. See `Lookups.look_up` for the result and the errors."""
        searches = [(self._partitions.get(partition_id), query) for partition_id, query in queries]
        outcomes = await self._lookups.look_up([(it.log, query) for it, query in searches], max_bytes, peer)
        for (partition, _), outcome in zip(searches, outcomes, strict=False):
            if isinstance(outcome, CorruptLog):
                partition.report_corruption(outcome)
        return outcomes

    async def verify(
        self, partition_id: PartitionId, field: IndexField, offset: int, peer: Peer
    ) -> tuple[list[IndexGap], int]:
        """Compare a field's index with the log for a few seconds, starting at `offset`.

        Returns the mismatches and the offset to resume at. That offset is -1 once the comparison is complete. Raises
        the errors of `Lookups.verify`.
        """
        partition = self._partitions.local(partition_id)
        try:
            return await self._lookups.verify(partition.log, field, offset, peer)
        except CorruptLog as error:
            partition.report_corruption(error)
            raise

    def rebuild(self, partition_id: PartitionId, fields: Collection[str]) -> int:
        """Rebuild the indexes of these fields in the background. Return how many will be rebuilt."""
        return self._lookups.index_of(self._partitions.local(partition_id).log).rebuild(fields)
