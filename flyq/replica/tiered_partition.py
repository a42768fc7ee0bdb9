"""Answers the services' questions about a partition from both its remote and its local log (U7, U8).

Offsets from the local start on are read locally. A worker thread can raise that start at any moment, so the local log
is tried first: whatever it no longer has is then in the store (U6).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable
from functools import partial
from operator import itemgetter
from typing import Any, TypeVar

from flyq.model.errors import LogTruncated, NotAvailable, OffsetOutOfRange
from flyq.model.ids import PartitionId
from flyq.model.remote_log import RemoteLog
from flyq.model.request import Peer
from flyq.records.header import parse_header
from flyq.remote.block import Block
from flyq.remote.cache import Download
from flyq.remote.reader import RemoteReader, Source
from flyq.replica.context import ReplicaContext
from flyq.replica.core.state import ReplicationState
from flyq.replica.local_partition import LocalPartition, LogHolder
from flyq.replica.readable import ReadOutcome, RemoteRead, StoredBatches, StoredRead, stored_read

T = TypeVar("T")


class TieredPartition(LocalPartition):
    """Without a remote log, it equals its base class. The metadata decides, not this broker's settings.

    Members that each fetch uses test `store_id` first, which costs nothing in a cluster without tiered storage.
    """

    def __init__(
        self,
        partition_id: PartitionId,
        topic: str,
        holder: LogHolder,
        context: ReplicaContext,
        shared: ReplicationState,
    ) -> None:
        super().__init__(partition_id, topic, holder, context)
        self._shared = shared

    # -- state, without I/O -------------------------------------------------------------------------------

    @property
    def remote_log(self) -> RemoteLog | None:
        return self._shared.image.remote.logs.get(self.id)

    @property
    def log_start_offset(self) -> int:
        if self._shared.image.remote.store_id and (remote := self.remote_log) is not None:
            return remote.start
        return self._holder.log.log_start_offset

    @property
    def has_transactions(self) -> bool:
        if self._shared.image.remote.store_id and (remote := self.remote_log) is not None and remote.transactional:
            return True
        return self._holder.log.has_transactions

    def size_from(self, offset: int) -> float:
        if (remote := self.remote_log) is None:
            return super().size_from(offset)
        return remote.size_from(offset) + super().size_from(max(offset, remote.end))

    def max_timestamp(self) -> int:
        remote = self.remote_log
        return max(super().max_timestamp(), -1 if remote is None else remote.max_timestamp)

    def epoch_at(self, offset: int) -> int:
        if (remote := self.remote_log) is None or offset >= remote.end:
            return super().epoch_at(offset)
        row = remote.object_at(offset)
        return -1 if row is not None and row.missing else remote.epoch_at(offset)

    def end_of_epoch(self, epoch: int) -> tuple[int, int]:
        if (remote := self.remote_log) is None or not remote.epochs:
            return super().end_of_epoch(epoch)
        epochs = remote.epochs_with(self.log.leader_epochs.entries)
        later = bisect_right(epochs, epoch, key=itemgetter(0))
        return epochs[later - 1][0] if later else -1, epochs[later][1] if later < len(epochs) else self.log_end_offset

    def check_position(self, remote: RemoteLog, offset: int, last_epoch: int) -> None:
        """The checks of `Leader.check_fetch`, for both tiers."""
        if not remote.start <= offset <= self.log_end_offset:
            raise self._out_of_range()
        if last_epoch >= 0 and offset > remote.start and 0 <= (epoch := self.epoch_at(offset - 1)) != last_epoch:
            raise LogTruncated(
                f"record {offset - 1} of partition {self._name} has leader epoch {epoch}, but the consumer saw "
                f"{last_epoch}",
                {"start": remote.start, "end": self.high_watermark},
            )

    @property
    def _name(self) -> str:
        return f"{self.topic}-{self.id.partition}"

    def _out_of_range(self) -> OffsetOutOfRange:
        return OffsetOutOfRange(
            f"the offset range of partition {self._name} is {self.log_start_offset} to {self.log_end_offset}",
            {"start": self.log_start_offset, "end": self.high_watermark},
        )

    def _is_evicted(self, offset: int) -> bool:
        return offset < self.local_start_offset and self.remote_log is not None

    # -- reads --------------------------------------------------------------------------------------------

    def read_below(self, watermark: int, offset: int, max_bytes: int) -> ReadOutcome:
        if not self._shared.image.remote.store_id or (remote := self.remote_log) is None:
            return LocalPartition.read_below(self, watermark, offset, max_bytes)
        if offset >= min(self.local_start_offset, watermark):
            if self._context.remote is not None:
                self._context.remote.continued_locally(remote, offset)
            try:
                return super().read_below(watermark, offset, max_bytes)
            except OffsetOutOfRange:
                if not self._is_evicted(offset):
                    raise
        reader, source = self._remote_at(offset)
        found = reader.read(source, offset, max_bytes, watermark)
        if isinstance(found, Download):
            return RemoteRead(found, partial(self.read_below, watermark, offset, max_bytes))
        block, data, next_offset = found
        return StoredRead(data, next_offset, block.is_aborted)

    async def _read_from_disk(self, offset: int, max_bytes: int, watermark: int) -> StoredRead:
        try:
            return await super()._read_from_disk(offset, max_bytes, watermark)
        except OffsetOutOfRange:
            if not self._is_evicted(offset):
                raise
        return await stored_read(self.read_below(watermark, offset, max_bytes))

    async def read_backwards(
        self, before: int, max_bytes: int, leader_epoch: int, committed: bool = True, peer: Peer | None = None
    ) -> StoredBatches:
        batches = await super().read_backwards(before, max_bytes, leader_epoch, committed, peer)
        if (remote := self.remote_log) is None:
            return batches
        if remote.start > self.local_start_offset:  # the local start has yet to follow a deletion
            batches[:] = [batch for batch in batches if parse_header(batch).next_offset > remote.start]
        if batches:
            return batches
        end = self.check_read(before, leader_epoch, -1, committed)
        before = min(before, end)
        if before > self.log_start_offset and self._is_evicted(before - 1):
            block = await _downloaded(partial(self._block_at, before - 1))
            batches += block.read_backwards(self.log_start_offset, before, max_bytes, end)
            batches.is_aborted = block.is_aborted
        return batches

    async def first_since(
        self, timestamp_ms: int, end: int, committed: bool, peer: Peer | None
    ) -> tuple[int, int] | None:
        """Return (offset, timestamp) of the first readable record below `end` at or after `timestamp_ms`, or None."""
        scan = partial(self._context.reads.scan, self.topic, peer=peer)
        local: tuple[int, int] | None = await scan(self.log.offset_for_timestamp, timestamp_ms, end, committed)
        if self.remote_log is None:
            return local
        offset, end = 0, min(end, self.local_start_offset)
        while (block := await _downloaded(partial(self._block_since, timestamp_ms, offset, end))) is not None:
            found: tuple[int, int] | None
            if found := await scan(block.first_since, timestamp_ms, self.log_start_offset, end, committed):
                return found
            offset = block.entry.next_offset
        if local is not None and local[0] < self.log_start_offset:
            raise NotAvailable(f"records of {self._name} are being deleted; retry")
        return local

    def _block_at(self, offset: int) -> Block | Download[Any]:
        reader, source = self._remote_at(offset)
        return reader.block_at(source, offset)

    def _block_since(self, timestamp_ms: int, offset: int, end: int) -> Block | Download[Any] | None:
        if (offset := max(offset, self.log_start_offset)) >= end:
            return None
        reader, source = self._remote_at(end - 1)
        return reader.block_since(source, timestamp_ms, offset, end)

    def _remote_at(self, offset: int) -> tuple[RemoteReader, Source]:
        """Raise unless the store has `offset`, and this broker can read it."""
        remote = self.remote_log
        if remote is None or offset < remote.start:
            raise self._out_of_range()
        if offset >= remote.end:  # after a forced recovery, or on a former leader
            raise NotAvailable(f"this broker's metadata lacks the object with offset {offset} of {self._name}; retry")
        if self._context.remote is None:
            raise NotAvailable(f"offset {offset} of {self._name} is in the remote store; set storage.remote_url")
        return self._context.remote, Source(self._shared.image, self.id, remote)


async def _downloaded(attempt: Callable[[], T | Download[Any]]) -> T:
    while isinstance(result := attempt(), Download):
        await result.wait()
    return result
