"""A read-only partition of `__consumer_offsets`. Every broker has a full replica (O5)."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import NoReturn

from flyq.broker.groups.kafka_offsets_reader import KafkaOffsetsReader
from flyq.model.errors import (
    CorruptLog,
    FencedLeaderEpoch,
    InternalTopic,
    LogClosed,
    NotReady,
    OffsetOutOfRange,
    StorageFailed,
)
from flyq.model.ids import PartitionId
from flyq.model.request import Peer
from flyq.records.header import BatchHeader
from flyq.replica.context import ReplicaContext
from flyq.replica.local_partition import LocalPartition
from flyq.replica.readable import PartitionView, StoredRead
from flyq.storage.log.log import Log

_log = logging.getLogger("flyq.broker")


class OffsetsPartition(LocalPartition):
    """Implements `ServedPartition` for a log that is derived from the cluster metadata.

    The `rebuild` callback schedules a rebuild of the log from that metadata. Reads fail while `rebuilding` is set.
    `committed_end` returns the offset that the log will reach once it has all changes in the metadata.

    Everything appended is committed and none of it is transactional, so the LSO and the high watermark are the log end
    offset. The log starts at 0: removed records leave gaps in the offsets.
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
        super().__init__(partition_id, topic, SimpleNamespace(log=log), context)
        self.leader_epoch = 0
        self.damage = ""
        """A description of the log's corruption. Always empty, because a corrupt offsets log is rebuilt."""
        self.rebuilding = False
        self._rebuild = rebuild
        self._committed_end = committed_end
        self._kafka_reader = kafka_reader

    @property
    def lease_held(self) -> bool:
        """Always true. Reads need no leader lease: this log comes from committed metadata, so at worst it is stale."""
        return True

    def check_restored(self) -> None:
        """An offsets log is never closed for a restore."""

    def latest_offset(self, committed: bool = True) -> int:
        """Return the high watermark. Raises `NotReady` or `LogClosed`."""
        self._check_open()
        return self.high_watermark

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
        receiver: object = None,
    ) -> asyncio.Future[object]:
        """Raises `InternalTopic`."""
        self.check_produce(len(data), batches, acks, leader_epoch)

    async def delete_records(self, before_offset: int) -> int:
        """Raises `InternalTopic`."""
        raise InternalTopic(f"topic {self.topic} is internal; its records expire automatically")

    def read_translated(
        self, offset: int, max_bytes: int, leader_epoch: int, last_epoch: int, committed: bool = True
    ) -> StoredRead | asyncio.Future[StoredRead]:
        """Like `read`, but convert the batches, and the keys and values of their records, to Kafka's formats."""
        if offset == self.check_read(offset, leader_epoch):
            return StoredRead(b"", offset, None)
        return asyncio.ensure_future(
            self._kafka_reader.read(lambda size: self.read(offset, size, leader_epoch, last_epoch), max_bytes)
        )

    def check_read(self, offset: int, leader_epoch: int, last_epoch: int = -1, committed: bool = True) -> int:
        """Validate a fetch's offset and leader epoch, and return the high watermark.

        Raises `OffsetOutOfRange`, `FencedLeaderEpoch`, `LogClosed`, or `NotReady` during a rebuild or if `offset` is
        not written yet.
        """
        self._check_open()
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

    def _on_read_error(self, error: CorruptLog | StorageFailed) -> None:
        """Schedule a rebuild of a corrupt log from the metadata, and have the reader retry."""
        if isinstance(error, CorruptLog):
            _log.warning("rebuilding an offsets log: %s", error.message)
            self.rebuilding = True
            self._rebuild()
            raise self._not_ready() from error

    def _not_ready(self) -> NotReady:
        return NotReady(f"partition {self.id.partition} of {self.topic} is being rebuilt; retry shortly")

    async def offset_for_timestamp(
        self, timestamp_ms: int, committed: bool = True, peer: Peer | None = None
    ) -> tuple[int, int] | None:
        self._check_open()
        search, end = self.log.offset_for_timestamp, self.high_watermark
        return await self._from_disk(self._context.reads.scan(self.topic, search, timestamp_ms, end, peer=peer))

    def close(self) -> None:
        """Refuse further reads, and wake all waiting readers so that they see the error."""
        self.rebuilding = True
        self.watchers.changed()

    def _check_open(self) -> None:
        if self.rebuilding:
            raise self._not_ready()
        if self.log.closed:
            raise LogClosed("the broker is stopping")


class KafkaOffsetsPartition(PartitionView):
    """The partition as the Kafka listener serves it. Only `read` differs."""

    def __init__(self, partition: OffsetsPartition) -> None:
        super().__init__(partition)
        self.read = partition.read_translated
