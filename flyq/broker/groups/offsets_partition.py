"""A read-only partition of `__consumer_offsets`. Every broker has a full replica (O5)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

from flyq.broker.groups.kafka_offsets_reader import KafkaOffsetsReader
from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptLog, FencedLeaderEpoch, InternalTopic, LogClosed, NotReady, OffsetOutOfRange
from flyq.model.ids import PartitionId
from flyq.model.request import Peer
from flyq.model.topic_config import TopicConfig
from flyq.records.header import BatchHeader
from flyq.replica.context import ReplicaContext
from flyq.replica.waiters import Watchers
from flyq.storage.files.log_types import IndexGap, IndexState, LogDescription, ReadResult
from flyq.storage.log.log import Log
from flyq.storage.segment.details import SegmentDetails

_log = logging.getLogger("flyq.broker")


class OffsetsPartition:
    """Implements `ServedPartition` for a log that is derived from the cluster metadata.

    The `rebuild` callback schedules a rebuild of the log from that metadata. Reads fail while `rebuilding` is set.
    `committed_end` returns the offset that the log will reach once it has all changes in the metadata.
    """

    def __init__(
        self,
        partition_id: PartitionId,
        topic: str,
        log: Log,
        context: ReplicaContext,
        rebuild: Callable[[], None],
        kafka_reader: KafkaOffsetsReader,
        committed_end: Callable[[], int],
    ) -> None:
        self.id = partition_id
        self.topic = topic
        self.log = log
        self.leader_epoch = 0
        self.damage = ""
        """A description of the log's corruption. Always empty, because a corrupt offsets log is rebuilt."""
        self.rebuilding = False
        self._rebuild = rebuild
        self._committed_end = committed_end
        self._context = context
        self.watchers = Watchers()
        self._kafka_reader = kafka_reader

    @property
    def config(self) -> TopicConfig:
        return self.log.config

    @property
    def high_watermark(self) -> int:
        """The log end offset, because everything appended is already committed."""
        return self.log.high_watermark

    @property
    def log_start_offset(self) -> int:
        """Always 0. Removed records leave gaps in the offsets instead of advancing the log start offset."""
        return self.log.log_start_offset

    @property
    def log_end_offset(self) -> int:
        return self.log.log_end_offset

    @property
    def lease_held(self) -> bool:
        """Always true. Reads need no leader lease: this log comes from committed metadata, so at worst it is stale."""
        return True

    @property
    def last_stable_offset(self) -> int:
        """The high watermark, because offsets logs hold no transactional batches."""
        return self.high_watermark

    def check_restored(self) -> None:
        """An offsets log is never closed for a restore."""

    def latest_offset(self, committed: bool = True) -> int:
        """Return the high watermark. Raises `NotReady` or `LogClosed`."""
        self._check_available()
        return self.high_watermark

    def describe(self) -> LogDescription:
        """Return the log's statistics, without I/O."""
        return self.log.describe()

    async def segment_details(self, seconds: float, peer: Peer | None = None) -> dict[int, SegmentDetails]:
        return await self._context.reads.scan(self.topic, self.log.segment_details, seconds, peer=peer)

    def index_state(self) -> IndexState:
        """Return which indexes still have to be rebuilt to match the index settings. Does no I/O."""
        return self.log.index_state()

    async def verify_indexes(self, offset: int, max_bytes: int, peer: Peer | None = None) -> tuple[list[IndexGap], int]:
        """See `Log.verify_indexes`. Raises `LogClosed`, or `NotReady` during a rebuild or on finding corruption."""
        self._check_available()
        try:
            return await self._context.reads.scan(self.topic, self.log.verify_indexes, offset, max_bytes, peer=peer)
        except CorruptLog as error:
            raise self._on_corruption(error) from error

    def rebuild_indexes(self) -> int:
        """Raises `InternalTopic`."""
        raise InternalTopic(f"topic {self.topic} is internal; its logs and indexes are rebuilt automatically")

    def check_produce(
        self, size: int, batches: Sequence[tuple[int, BatchHeader]], acks: int, leader_epoch: int
    ) -> NoReturn:
        """Raises `InternalTopic`."""
        raise InternalTopic(f"topic {self.topic} is internal; commit offsets instead of producing to it")

    def produce(
        self,
        data: memoryview,
        batches: Sequence[tuple[int, BatchHeader]],
        acks: int,
        leader_epoch: int,
        *,
        may_defer: bool = False,
        pending: object = None,
    ) -> asyncio.Future[object]:
        """Raises `InternalTopic`."""
        self.check_produce(len(data), batches, acks, leader_epoch)

    async def delete_records(self, before_offset: int) -> int:
        """Raises `InternalTopic`."""
        raise InternalTopic(f"topic {self.topic} is internal; its records expire automatically")

    def read(
        self, offset: int, max_bytes: int, leader_epoch: int, last_epoch: int, committed: bool = True
    ) -> ReadResult | asyncio.Future[ReadResult]:
        """See `ServedPartition`.

        The call or its future raises `OffsetOutOfRange`, `FencedLeaderEpoch`, `LogClosed`, or `NotReady` during a
        rebuild, on finding corruption, or if `offset` is not written yet.
        """
        log, watermark = self.log, self.check_read(offset, leader_epoch)
        if offset == watermark:
            return ReadResult(b"", offset, offset)
        try:
            found = log.read(offset, max_bytes, watermark, cached_only=True)
        except CorruptLog as error:
            raise self._on_corruption(error) from error
        return (
            found
            if found is not None
            else asyncio.ensure_future(self._read_from_disk(log, offset, max_bytes, watermark))
        )

    def read_translated(
        self, offset: int, max_bytes: int, leader_epoch: int, last_epoch: int, committed: bool = True
    ) -> ReadResult | asyncio.Future[ReadResult]:
        """Like `read`, but convert the batches, and the keys and values of their records, to Kafka's formats."""
        if offset == self.check_read(offset, leader_epoch):
            return ReadResult(b"", offset, offset)
        return asyncio.ensure_future(
            self._kafka_reader.read(lambda size: self.read(offset, size, leader_epoch, last_epoch), max_bytes)
        )

    async def _read_from_disk(self, log: Log, offset: int, max_bytes: int, watermark: int) -> ReadResult:
        try:
            found = await self._context.reads.read(self.topic, log.read, offset, max_bytes, watermark)
        except CorruptLog as error:
            raise self._on_corruption(error) from error
        assert found is not None
        return found

    async def read_backwards(
        self, before: int, max_bytes: int, leader_epoch: int, committed: bool = True, peer: Peer | None = None
    ) -> list[Buffer]:
        """See `ServedPartition`. Raises the same errors as `read`."""
        watermark = self.check_read(before, leader_epoch)
        try:
            return await self._context.reads.read(
                self.topic, self.log.read_backwards, before, max_bytes, watermark, peer=peer
            )
        except CorruptLog as error:
            raise self._on_corruption(error) from error

    def check_read(self, offset: int, leader_epoch: int, last_epoch: int = -1, committed: bool = True) -> int:
        """Validate a fetch's offset and leader epoch, and return the high watermark."""
        self._check_available()
        if 0 <= leader_epoch < self.leader_epoch:
            raise FencedLeaderEpoch(details={"leader_epoch": self.leader_epoch})
        start, watermark = self.log.log_start_offset, self.log.high_watermark
        if not start <= offset <= watermark:
            # The previous coordinator may have written its log sooner. Its readers must not reset their positions.
            if watermark < offset <= self._committed_end():
                raise NotReady(f"partition {self.id.partition} of {self.topic} is being written; retry shortly")
            raise OffsetOutOfRange(
                f"partition {self.id.partition} of {self.topic} has offsets {start} to {watermark}",
                {"start": start, "end": watermark},
            )
        return watermark

    def _on_corruption(self, error: CorruptLog) -> NotReady:
        """Schedule a rebuild of the corrupt log from the metadata, and return the error for the reader."""
        _log.warning("rebuilding an offsets log: %s", error.message)
        self.rebuilding = True
        self._rebuild()
        return self._not_ready()

    def _not_ready(self) -> NotReady:
        return NotReady(f"partition {self.id.partition} of {self.topic} is being rebuilt; retry shortly")

    async def offset_for_timestamp(
        self, timestamp_ms: int, committed: bool = True, peer: Peer | None = None
    ) -> tuple[int, int] | None:
        self._check_available()
        try:
            return await self._context.reads.scan(
                self.topic, self.log.offset_for_timestamp, timestamp_ms, self.high_watermark, peer=peer
            )
        except CorruptLog as error:
            raise self._on_corruption(error) from error

    def advanced(self) -> None:
        """Wake waiting readers after an append."""
        self.watchers.advanced(self.high_watermark, self.high_watermark)

    def close(self) -> None:
        """Refuse further reads, and wake all waiting readers so that they see the error."""
        self.rebuilding = True
        self.watchers.changed()

    def _check_available(self) -> None:
        if self.rebuilding:
            raise self._not_ready()
        if self.log.closed:
            raise LogClosed("the broker is stopping")


class KafkaOffsetsPartition:
    """The partition as the Kafka listener serves it. Only `read` differs."""

    def __init__(self, partition: OffsetsPartition) -> None:
        self._partition = partition
        self.read = partition.read_translated
        self.watchers = partition.watchers

    def __getattr__(self, name: str) -> Any:
        return getattr(self._partition, name)
