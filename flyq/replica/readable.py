"""The interface through which services read a partition's batches. They never use its `Log`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Hashable
from typing import Any, Protocol, TypeAlias

import msgspec

from flyq.host.filesystem import Buffer
from flyq.model.ids import PartitionId
from flyq.model.request import Peer
from flyq.records.isolation.visibility import IsAborted
from flyq.remote.cache import Download
from flyq.replica.waiters import Watchers


class StoredRead(msgspec.Struct, frozen=True, gc=False):
    """Whole batches as stored, including transaction markers and aborted batches, and the offset after the last one.

    `is_aborted` gives the outcome of a batch's transaction, and raises `NotReady` if that is no longer known (T10).
    It is None only if no batch is transactional.
    """

    data: Buffer
    next_offset: int
    is_aborted: IsAborted


class RemoteRead(msgspec.Struct, frozen=True):
    """A read that lacks a part of a remote object. Call `again` once `download` has ended (U10)."""

    download: Download[Any]
    again: Callable[[], ReadOutcome]


ReadOutcome: TypeAlias = StoredRead | asyncio.Future[StoredRead] | RemoteRead


async def stored_read(outcome: ReadOutcome) -> StoredRead:
    """Wait for the disk or the remote store. Raises the read's error, or `NotAvailable` if the store is slow."""
    while isinstance(outcome, RemoteRead):
        await outcome.download.wait()
        outcome = outcome.again()
    return await outcome if isinstance(outcome, asyncio.Future) else outcome


class StoredBatches(list[Buffer]):
    """The batches of a backward read, oldest first. For `is_aborted`, see `StoredRead`."""

    is_aborted: IsAborted


class ReadablePartition(Protocol):
    """A partition as a fetch uses it. A fetch adds itself to `watchers` before reading, so that it misses no change."""

    id: PartitionId
    topic: str
    watchers: Watchers

    @property
    def leader_epoch(self) -> int: ...

    @property
    def lease_held(self) -> bool: ...

    @property
    def log_start_offset(self) -> int: ...

    @property
    def local_start_offset(self) -> int:
        """The first offset on this broker's disk. Earlier offsets of a tiered topic are read from the store."""

    @property
    def high_watermark(self) -> int: ...

    @property
    def last_stable_offset(self) -> int:
        """The offset at which `committed` reads end (T7). Other reads end at the high watermark."""

    @property
    def has_transactions(self) -> bool:
        """Whether any batch may be transactional, so that offsets may hold no visible record."""

    def data_identity(self, offset: int) -> Hashable:
        """Return a value that changes when the data at `offset` is replaced, by compaction or with the whole log.

        Until then, equal reads in a leader epoch may share a result.
        """

    def check_read(self, offset: int, leader_epoch: int, last_epoch: int, committed: bool = True) -> int:
        """Raise the error with which `read` would refuse this position. Return the offset at which reading ends."""

    def large_batch_size(self, offset: int) -> int:
        """See `Log.large_batch_size`. Returning 0 is always correct."""

    def read(
        self, offset: int, max_bytes: int, leader_epoch: int, last_epoch: int, committed: bool = True
    ) -> ReadOutcome: ...

    async def read_backwards(
        self, before: int, max_bytes: int, leader_epoch: int, committed: bool = True, peer: Peer | None = None
    ) -> StoredBatches: ...


class PartitionView:
    """Forwards `ReadablePartition` to `partition`. A subclass adds `read`, and overrides whatever else differs."""

    def __init__(self, partition: ReadablePartition) -> None:
        self._viewed = partition
        self.id, self.topic, self.watchers = partition.id, partition.topic, partition.watchers

    @property
    def leader_epoch(self) -> int:
        return self._viewed.leader_epoch

    @property
    def lease_held(self) -> bool:
        return self._viewed.lease_held

    @property
    def log_start_offset(self) -> int:
        return self._viewed.log_start_offset

    @property
    def local_start_offset(self) -> int:
        return self._viewed.local_start_offset

    @property
    def high_watermark(self) -> int:
        return self._viewed.high_watermark

    @property
    def last_stable_offset(self) -> int:
        return self._viewed.last_stable_offset

    @property
    def has_transactions(self) -> bool:
        return self._viewed.has_transactions

    def data_identity(self, offset: int) -> Hashable:
        return self._viewed.data_identity(offset)

    def check_read(self, offset: int, leader_epoch: int, last_epoch: int, committed: bool = True) -> int:
        return self._viewed.check_read(offset, leader_epoch, last_epoch, committed)

    def large_batch_size(self, offset: int) -> int:
        return self._viewed.large_batch_size(offset)

    async def read_backwards(
        self, before: int, max_bytes: int, leader_epoch: int, committed: bool = True, peer: Peer | None = None
    ) -> StoredBatches:
        return await self._viewed.read_backwards(before, max_bytes, leader_epoch, committed, peer)
