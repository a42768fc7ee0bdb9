"""The interfaces through which services use this broker's partitions."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Protocol, TypeAlias

from flyq.broker.groups.offsets_logs import OffsetsLogs
from flyq.host.filesystem import Buffer
from flyq.model.errors import FlyqError
from flyq.model.ids import PartitionId
from flyq.model.request import Peer
from flyq.model.topic_config import TopicConfig
from flyq.records.header import BatchHeader
from flyq.replica.driver import PendingWrite
from flyq.replica.waiters import Watchers
from flyq.storage.files.log_types import IndexGap, IndexState, LogDescription
from flyq.storage.log.log import Log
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


class ServedPartition(Protocol):
    """A partition as handlers use it, implemented by `flyq.replica.partition.Partition`."""

    id: PartitionId
    topic: str

    @property
    def damage(self) -> str:
        """Why some or all reads fail, or an empty string if the log is intact."""

    @property
    def config(self) -> TopicConfig: ...

    @property
    def leader_epoch(self) -> int: ...

    @property
    def log(self) -> Log: ...

    @property
    def high_watermark(self) -> int: ...

    @property
    def last_stable_offset(self) -> int:
        """The offset at which `committed` reads end (T7). Other reads end at the high watermark.

        Both kinds of read return batches as stored, including transaction markers and aborted batches.
        """

    @property
    def log_start_offset(self) -> int: ...

    @property
    def log_end_offset(self) -> int: ...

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
        pending: PendingWrite | None = None,
    ) -> Appended | asyncio.Future[Any]: ...

    def check_read(self, offset: int, leader_epoch: int, last_epoch: int, committed: bool = True) -> int:
        """Raise the error with which `read` would refuse this position. Return the offset at which reading ends."""

    def read(
        self, offset: int, max_bytes: int, leader_epoch: int, last_epoch: int, committed: bool = True
    ) -> Read | asyncio.Future[Any]: ...

    async def read_backwards(
        self, before: int, max_bytes: int, leader_epoch: int, committed: bool = True, peer: Peer | None = None
    ) -> list[Buffer]: ...

    @property
    def watchers(self) -> Watchers:
        """The fetches to notify of the partition's next change. Add one before reading, so that it misses nothing."""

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

    @property
    def lease_held(self) -> bool: ...

    def check_restored(self) -> None:
        """Raise `PartitionOffline` while the topic is closed to clients (M11)."""

    def latest_offset(self, committed: bool = True) -> int: ...


class Partitions(Protocol):
    """The partitions that this broker serves, implemented by `flyq.replica.manager.PartitionManager`."""

    @property
    def offline(self) -> Mapping[PartitionId, FlyqError]: ...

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
    def offline(self) -> Mapping[PartitionId, FlyqError]:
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
