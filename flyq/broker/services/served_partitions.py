"""The interfaces through which services use this broker's partitions."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol, TypeAlias

from flyq.broker.groups.offsets_logs import OffsetsLogs
from flyq.host.filesystem import Buffer
from flyq.model.ids import PartitionId
from flyq.model.messages.transaction import ProducerInfo
from flyq.model.remote_log import RemoteLog
from flyq.model.request import Peer
from flyq.model.settings.topic_config import TopicConfig
from flyq.records.header import BatchHeader
from flyq.replica.directory import Offline
from flyq.replica.driver import OutcomeReceiver
from flyq.replica.readable import ReadablePartition
from flyq.storage.files.log_types import IndexGap, IndexState, LogDescription
from flyq.storage.segment.details import SegmentDetails

Batches: TypeAlias = list[tuple[int, BatchHeader]]
"""The byte position and header of each batch in a buffer."""


class Appended(Protocol):
    """The offsets that a produce request's records were given."""

    @property
    def base_offset(self) -> int: ...

    @property
    def next_offset(self) -> int: ...

    @property
    def offsets(self) -> Sequence[int]: ...

    @property
    def has_duplicates(self) -> bool: ...


class Read(Protocol):
    """The result of a read: whole batches, and the offset after the last one."""

    @property
    def data(self) -> Buffer: ...

    @property
    def next_offset(self) -> int: ...


class ServedPartition(ReadablePartition, Protocol):
    """A partition as handlers use it, implemented by `Partition` and `OffsetsPartition`. It does not expose its `Log`.

    Only `describe`, `segment_details` and the methods for indexes are about the files of this broker's replica.
    """

    @property
    def damage(self) -> str:
        """Why some or all reads fail, or an empty string if the log is intact."""

    @property
    def config(self) -> TopicConfig: ...

    @property
    def log_end_offset(self) -> int: ...

    @property
    def remote_log(self) -> RemoteLog | None:
        """The objects of a tiered partition, or None."""

    def size_from(self, offset: int) -> float:
        """Estimate the bytes from `offset` on. Those that are in both tiers count once."""

    def max_timestamp(self) -> int:
        """Return an upper bound of the records' timestamps, which a marker or a deleted record may have set."""

    def epoch_at(self, offset: int) -> int:
        """Return the leader epoch in which `offset` was written, or -1 if it is unknown."""

    def end_of_epoch(self, epoch: int) -> tuple[int, int]:
        """Return the latest known epoch at or below `epoch`, and its end offset. See `LeaderEpochCache.end_of`."""

    def tombstone_horizon(self) -> int:
        """Return the offset below which compaction may have removed tombstones (S8)."""

    def compactable_to(self) -> int:
        """Return the offset below which a record may have caused compaction to remove older ones with its key."""

    def producer_count(self) -> int:
        """Return the number of producers that have not expired."""

    def producers(self) -> list[ProducerInfo]:
        """List the producers by id, including those that have expired but still have an open transaction."""

    def check_produce(self, size: int, batches: Batches, acks: int, leader_epoch: int) -> None:
        """Raise the error with which `produce` would now refuse the batches. Nothing is written."""

    def produce(
        self,
        data: memoryview,
        batches: Batches,
        acks: int,
        leader_epoch: int,
        *,
        may_defer: bool = False,
        receiver: OutcomeReceiver | None = None,
    ) -> Appended | asyncio.Future[Any] | None:
        """Return the outcome or a future for it, or None if `receiver` gets the outcome instead."""

    async def offset_for_timestamp(
        self, timestamp_ms: int, committed: bool = True, peer: Peer | None = None
    ) -> tuple[int, int] | None: ...

    async def delete_records(self, before_offset: int) -> int: ...

    def describe(self) -> LogDescription: ...

    async def segment_details(self, seconds: float, peer: Peer | None = None) -> Mapping[int, SegmentDetails]:
        """Return each segment's details by base offset, counting records for at most `seconds`."""

    def index_state(self) -> IndexState: ...

    async def verify_indexes(
        self, offset: int, max_bytes: int, peer: Peer | None = None
    ) -> tuple[list[IndexGap], int]: ...

    def rebuild_indexes(self) -> int: ...

    def check_restored(self) -> None:
        """Raise `PartitionOffline` while the topic is closed to clients (M11)."""

    def latest_offset(self, committed: bool = True) -> int: ...


class Partitions(Protocol):
    """The partitions that this broker serves, implemented by `flyq.replica.manager.PartitionManager`."""

    @property
    def offline(self) -> Mapping[PartitionId, Offline]: ...

    @property
    def partitions(self) -> Iterable[ServedPartition]: ...

    def get(self, partition_id: PartitionId) -> ServedPartition:
        """Return a partition that this broker leads."""

    def local(self, partition_id: PartitionId) -> ServedPartition:
        """Return a partition that this broker leads or follows."""

    async def wait_applied(self, timeout: float) -> None:
        """Wait until all metadata changes so far have taken effect on this broker's partitions."""

    async def wait_until_serving(self, partition_ids: Sequence[PartitionId], timeout: float) -> None: ...

    async def wait_until_removed(self, partition_ids: Sequence[PartitionId], timeout: float) -> None: ...


class AllPartitions:
    """Implements `Partitions` for ordinary topics together with the logs of committed group offsets."""

    def __init__(self, topics: Partitions, offsets: OffsetsLogs) -> None:
        self._topics = topics
        self._offsets = offsets

    @property
    def offline(self) -> Mapping[PartitionId, Offline]:
        """The offline partitions of ordinary topics."""
        return self._topics.offline

    @property
    def partitions(self) -> Iterable[ServedPartition]:
        """The partitions of ordinary topics."""
        return self._topics.partitions

    def get(self, partition_id: PartitionId) -> ServedPartition:
        """Return the offsets log with this id, or else the partition if this broker leads it."""
        return self._offsets.get(partition_id) or self._topics.get(partition_id)

    def local(self, partition_id: PartitionId) -> ServedPartition:
        """Return the offsets log with this id, or else the partition if this broker leads or follows it."""
        return self._offsets.get(partition_id) or self._topics.local(partition_id)

    async def wait_applied(self, timeout: float) -> None:
        """See `Partitions`."""
        await self._topics.wait_applied(timeout)

    async def wait_until_serving(self, partition_ids: Sequence[PartitionId], timeout: float) -> None:
        """See `Partitions`."""
        await self._topics.wait_until_serving(partition_ids, timeout)

    async def wait_until_removed(self, partition_ids: Sequence[PartitionId], timeout: float) -> None:
        """See `Partitions`."""
        await self._topics.wait_until_removed(partition_ids, timeout)
