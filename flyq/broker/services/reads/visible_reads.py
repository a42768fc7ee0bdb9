"""Reads a partition for a client, hiding the transactional data that its isolation level excludes (T10).

Batches are filtered after they are read. If compaction, retention or truncation removes the outcome of their
transaction in between, the read fails with `NotReady`, which every client retries.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, TypeVar, cast

import msgspec

from flyq.broker.services.reads.read_pacer import ReadPacer
from flyq.broker.services.served_partitions import Read
from flyq.host.filesystem import Buffer
from flyq.model.errors import NotReady
from flyq.model.limits import MAX_READ_BATCHES
from flyq.model.messages.core import NO_EPOCH
from flyq.model.request import Peer
from flyq.records.batch_scan import count_batches
from flyq.records.header import ALL_FORMATS, MAGIC, MAGIC_KAFKA
from flyq.records.isolation.visibility import IsAborted, Visible, aborted_transactions, with_control_batches, with_holes
from flyq.replica.follower_view import FollowerView
from flyq.replica.readable import ReadablePartition, RemoteRead, StoredRead, stored_read

_R = TypeVar("_R", bound=Read)
_MAX_BUFFERS = 64
"""A backward read with more batches joins them, because each buffer of a response takes time to send."""


class Reader(msgspec.Struct, frozen=True, gc=False):
    """The batch formats that a client reads, its isolation level, and whether it uses the Kafka protocol."""

    formats: tuple[int, ...] = ALL_FORMATS
    committed: bool = True
    kafka: bool = False
    takes_empty_batch: bool = True
    """See `KafkaFetchRequest`."""
    monitoring: bool = False
    """See `FetchRequest`."""

    def end(self, partition: ReadablePartition) -> int:
        """Return the offset below which this client may read (T7)."""
        return partition.last_stable_offset if self.committed else partition.high_watermark

    def aborted_in(self, data: Buffer) -> Sequence[bytes]:
        """Return the aborted transactions that a response must list with `data` (T10)."""
        return aborted_transactions(data) if self.kafka and self.committed else ()


async def read_visible(
    pacer: ReadPacer,
    partition: ReadablePartition,
    reader: Reader,
    offset: int,
    max_bytes: int,
    epoch: int,
    *,
    awaits_store: bool = True,
) -> Read:
    """Like `ReadablePartition.read`, but filtered for `reader`. The partition must stay in leader epoch `epoch`.

    Without `awaits_store`, the result is empty if it needs a download.
    """
    outcome = partition.read(offset, max_bytes, NO_EPOCH, NO_EPOCH, reader.committed)
    if isinstance(outcome, RemoteRead) and not awaits_store:
        return Visible(b"", offset)
    read = await stored_read(outcome)

    def filter_read() -> Read:
        check_not_truncated(partition, epoch)
        return visible_part(pacer, read, reader, max_bytes)

    return await pacer.run(filter_read)


async def read_visible_backwards(
    pacer: ReadPacer,
    partition: ReadablePartition,
    reader: Reader,
    before: int,
    max_bytes: int,
    leader_epoch: int,
    peer: Peer,
) -> list[Buffer]:
    """Like `ReadablePartition.read_backwards`, but filtered for `reader`."""
    epoch, end = partition.leader_epoch, reader.end(partition)
    batches = await partition.read_backwards(before, max_bytes, leader_epoch, reader.committed, peer)

    def filter_batches() -> list[Buffer]:
        pacer.charge(len(batches))
        if batches.is_aborted is None:
            return [b"".join(batches)] if len(batches) > _MAX_BUFFERS else batches
        check_not_truncated(partition, epoch)
        # A new leader's last stable offset may briefly be below `before`. Return nothing then, so that the client
        # retries (C2). It would treat batches that end below `before` as corruption.
        return [] if before > end else [_with_holes(b"".join(batches), batches.is_aborted, reader)]

    return await pacer.run(filter_batches) if batches else batches


def check_not_truncated(partition: ReadablePartition, leader_epoch: int) -> None:
    """Raise a retriable error if the log may have lost an abort marker since a read began in `leader_epoch`."""
    if partition.leader_epoch != leader_epoch:
        raise NotReady(f"the leader of partition {partition.id.partition} of {partition.topic} has changed; retry")
    if isinstance(partition, FollowerView):
        partition.check_unchanged()


async def await_read(result: _R | asyncio.Future[Any]) -> _R:
    """Wait for a read if it is a future."""
    return cast(_R, await result) if isinstance(result, asyncio.Future) else result


def visible_part(pacer: ReadPacer, read: StoredRead, reader: Reader, max_bytes: int) -> Read:
    """Filter a read for `reader`, and charge its batches to `pacer`."""
    if not len(read.data):
        return read
    pacer.charge(count_batches(read.data, MAX_READ_BATCHES))
    if read.is_aborted is None:
        return read
    if reader.kafka:
        return with_control_batches(read.data, read.is_aborted if reader.committed else None, max_bytes)
    return Visible(_with_holes(read.data, read.is_aborted, reader), read.next_offset)


def _with_holes(data: Buffer, is_aborted: IsAborted, reader: Reader) -> Buffer:
    magic = MAGIC if MAGIC in reader.formats else MAGIC_KAFKA
    return with_holes(data, is_aborted if reader.committed else None, magic)
