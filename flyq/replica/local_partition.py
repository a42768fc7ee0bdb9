"""Answers the services' questions about a partition from its local log."""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Awaitable, Hashable
from typing import Protocol, TypeVar

from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptLog, OffsetOutOfRange, StorageFailed
from flyq.model.ids import PartitionId
from flyq.model.messages.transaction import ProducerInfo
from flyq.model.remote_log import RemoteLog
from flyq.model.reports.retention_notice import size_from
from flyq.model.request import Peer
from flyq.model.settings.topic_config import TopicConfig
from flyq.replica.context import ReplicaContext
from flyq.replica.readable import ReadOutcome, StoredBatches, StoredRead
from flyq.replica.waiters import Watchers
from flyq.storage.files.log_types import IndexGap, IndexState, LogDescription
from flyq.storage.log.log import Log
from flyq.storage.segment.details import SegmentDetails

T = TypeVar("T")


class LogHolder(Protocol):
    """Has the current log. A new object replaces it when a damaged log is moved to the `set-aside/` directory."""

    log: Log


class LocalPartition:
    """The part of `ServedPartition` that replicas and offsets logs share. That protocol and `Log` document the members.

    A subclass decides which reads are allowed, and what happens when one fails.
    """

    def __init__(self, partition_id: PartitionId, topic: str, holder: LogHolder, context: ReplicaContext) -> None:
        self.id = partition_id
        self.topic = topic
        self.watchers = Watchers()
        self._holder = holder
        self._context = context

    @abstractmethod
    def check_read(self, offset: int, leader_epoch: int, last_epoch: int, committed: bool = True) -> int: ...

    @abstractmethod
    def _check_open(self) -> None: ...

    @abstractmethod
    def _on_read_error(self, error: CorruptLog | StorageFailed) -> None:
        """Handle a failed read. The reader gets `error`, unless this method raises another one."""

    # -- state, without I/O -------------------------------------------------------------------------------

    @property
    def log(self) -> Log:
        """For the code that writes and maintains the log. Services use the other members."""
        return self._holder.log

    def data_identity(self, offset: int) -> Hashable:
        return self._holder.log.segment_identity(offset)

    @property
    def config(self) -> TopicConfig:
        return self._holder.log.config

    @property
    def log_start_offset(self) -> int:
        return self._holder.log.log_start_offset

    @property
    def local_start_offset(self) -> int:
        return self._holder.log.log_start_offset

    @property
    def remote_log(self) -> RemoteLog | None:
        return None

    @property
    def last_stable_offset(self) -> int:
        return self._holder.log.last_stable_offset

    @property
    def high_watermark(self) -> int:
        return self._holder.log.high_watermark

    @property
    def log_end_offset(self) -> int:
        return self._holder.log.log_end_offset

    @property
    def has_transactions(self) -> bool:
        return self._holder.log.has_transactions

    def size_from(self, offset: int) -> float:
        return size_from(self.log.segments, offset)

    def max_timestamp(self) -> int:
        return max(segment.max_timestamp for segment in self.log.describe().segments)

    def epoch_at(self, offset: int) -> int:
        return self.log.leader_epochs.epoch_at(offset)

    def end_of_epoch(self, epoch: int) -> tuple[int, int]:
        return self.log.leader_epochs.end_of(epoch, self.log_end_offset)

    def tombstone_horizon(self) -> int:
        return self.log.tombstone_horizon

    def compactable_to(self) -> int:
        is_compacted = self.config.compacts or self.log.compacted_to > 0
        return min(self.log.segments[-1].base_offset, self.high_watermark) if is_compacted else 0

    def producer_count(self) -> int:
        return len(self.log.producers)

    def producers(self) -> list[ProducerInfo]:
        producers = {row[0]: ProducerInfo(*row) for row in self.log.active_producers()}
        for producer_id, transaction in self.log.open_transactions.items():
            producer = producers.setdefault(producer_id, ProducerInfo(producer_id, transaction.producer_epoch))
            producer.transaction_start_offset = transaction.first_offset
        return [producers[producer_id] for producer_id in sorted(producers)]

    def describe(self) -> LogDescription:
        return self.log.describe()

    def index_state(self) -> IndexState:
        return self.log.index_state()

    # -- reads --------------------------------------------------------------------------------------------

    def read(
        self, offset: int, max_bytes: int, leader_epoch: int, last_epoch: int, committed: bool = True
    ) -> ReadOutcome:
        """Read whole batches below the LSO or high watermark (C1). Return a future if they are not in the page cache.

        `last_epoch` is the leader epoch of the last record that the client read, and is used to detect truncation.
        The result is empty if `offset` has no readable record yet (C2). The call or the future raises the errors of
        `check_read`, or `CorruptLog`.
        """
        return self.read_below(self.check_read(offset, leader_epoch, last_epoch, committed), offset, max_bytes)

    def large_batch_size(self, offset: int) -> int:
        return self._holder.log.large_batch_size(offset)

    def read_below(self, watermark: int, offset: int, max_bytes: int) -> ReadOutcome:
        """Like `read`, for a position that the caller has checked."""
        if offset >= watermark:
            return StoredRead(b"", offset, None)
        log = self._holder.log
        try:
            result = log.read(offset, max_bytes, watermark, cached_only=True)
        except (CorruptLog, StorageFailed) as error:
            self._on_read_error(error)
            raise
        if result is None:
            return asyncio.ensure_future(self._read_from_disk(offset, max_bytes, watermark))
        return StoredRead(result.data, result.next_offset, log.is_aborted if log.has_transactions else None)

    async def _read_from_disk(self, offset: int, max_bytes: int, watermark: int) -> StoredRead:
        log = self.log
        result = await self._from_disk(self._context.reads.read(self.topic, log.read, offset, max_bytes, watermark))
        assert result is not None
        return StoredRead(result.data, result.next_offset, log.is_aborted if log.has_transactions else None)

    async def read_backwards(
        self, before: int, max_bytes: int, leader_epoch: int, committed: bool = True, peer: Peer | None = None
    ) -> StoredBatches:
        """Read the whole batches just before offset `before`. Raises the same errors as `read`."""
        log, end = self.log, self.check_read(before, leader_epoch, -1, committed)
        before = min(before, end)
        if len(newest := self._cached_batch(before - 1, end)) >= max(max_bytes, 1):
            batches = StoredBatches([newest])  # no other batch fits, and a thread would cost more than this read
        else:
            job = self._context.reads.read(self.topic, log.read_backwards, before, max_bytes, end, peer=peer)
            batches = StoredBatches(await self._from_disk(job))
        batches.is_aborted = log.is_aborted if log.has_transactions else None
        return batches

    def _cached_batch(self, offset: int, watermark: int) -> Buffer:
        """Return the batch that contains `offset`, or nothing if it is not in the log or in the page cache."""
        try:
            result = self.log.read(offset, 1, watermark, cached_only=True)
        except OffsetOutOfRange:
            return b""
        except (CorruptLog, StorageFailed) as error:
            self._on_read_error(error)
            raise
        return b"" if result is None else result.data

    async def _from_disk(self, job: Awaitable[T]) -> T:
        try:
            return await job
        except (CorruptLog, StorageFailed) as error:
            self._on_read_error(error)
            raise

    def on_watermark_advanced(self) -> None:
        """Notify the watchers that the high watermark or the LSO has advanced."""
        if self.watchers:
            log = self._holder.log
            self.watchers.advanced(log.last_stable_offset, log.high_watermark)

    async def segment_details(self, seconds: float, peer: Peer | None = None) -> dict[int, SegmentDetails]:
        return await self._context.reads.scan(self.topic, self.log.segment_details, seconds, peer=peer)

    async def verify_indexes(self, offset: int, max_bytes: int, peer: Peer | None = None) -> tuple[list[IndexGap], int]:
        self._check_open()
        job = self._context.reads.scan(self.topic, self.log.verify_indexes, offset, max_bytes, peer=peer)
        return await self._from_disk(job)
