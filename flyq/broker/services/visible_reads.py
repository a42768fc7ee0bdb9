"""Reads a partition for a client, hiding the transactional data that its isolation level excludes (T10).

Batches are filtered after they are read. If compaction, retention or truncation removes the outcome of their
transaction in between, the read fails with `NotReady`, which every client retries.
"""

from __future__ import annotations

import asyncio
from typing import Any, cast

import msgspec

from flyq.broker.services.context import Read, ServedPartition
from flyq.host.filesystem import Buffer
from flyq.model.errors import NotReady
from flyq.records.header import ALL_FORMATS, MAGIC, MAGIC_KAFKA
from flyq.records.visibility import Visible, with_control_batches, with_holes
from flyq.storage.log.log import Log


class Reader(msgspec.Struct, frozen=True, gc=False):
    """The batch formats that a client reads, its isolation level, and whether it uses the Kafka protocol."""

    formats: tuple[int, ...] = ALL_FORMATS
    committed: bool = True
    kafka: bool = False

    def end(self, partition: ServedPartition) -> int:
        """Return the offset below which this client may read (T7)."""
        return partition.last_stable_offset if self.committed else partition.high_watermark


def read_visible(
    partition: ServedPartition, reader: Reader, offset: int, max_bytes: int, leader_epoch: int, last_epoch: int
) -> Read | asyncio.Future[Any]:
    """Like `ServedPartition.read`, but filtered for `reader`."""
    result = partition.read(offset, max_bytes, leader_epoch, last_epoch, reader.committed)
    log = partition.log
    if not log.has_transactions:
        return result
    if not isinstance(result, asyncio.Future):
        return _filtered(result, log, reader, max_bytes)
    epoch = partition.leader_epoch

    async def filter_when_read() -> Read:
        read = await await_read(result)
        check_not_truncated(partition, epoch)
        return _filtered(read, log, reader, max_bytes)

    return asyncio.ensure_future(filter_when_read())


async def read_visible_backwards(
    partition: ServedPartition, reader: Reader, before: int, max_bytes: int, leader_epoch: int
) -> list[Buffer]:
    """Like `ServedPartition.read_backwards`, but filtered for `reader`."""
    log, epoch, end = partition.log, partition.leader_epoch, reader.end(partition)
    batches = await partition.read_backwards(before, max_bytes, leader_epoch, reader.committed)
    if not log.has_transactions or not batches:
        return batches
    check_not_truncated(partition, epoch)
    # A new leader's last stable offset may briefly be below `before`. Return nothing then, so that the client retries
    # (C2). It would treat batches that end below `before` as corruption.
    return [] if before > end else [_with_holes(b"".join(batches), log, reader)]


def check_not_truncated(partition: ServedPartition, leader_epoch: int) -> None:
    """Raise `NotReady` if the log may have lost an abort marker since a read began in `leader_epoch`."""
    if partition.leader_epoch != leader_epoch:
        raise NotReady(f"the leader of partition {partition.id.partition} of {partition.topic} has changed; retry")


async def await_read(result: Read | asyncio.Future[Any]) -> Read:
    """Wait for a read if it is a future."""
    return cast(Read, await result) if isinstance(result, asyncio.Future) else result


def _filtered(read: Read, log: Log, reader: Reader, max_bytes: int) -> Read:
    if not len(read.data):
        return read
    if reader.kafka:
        return with_control_batches(read.data, log.is_aborted if reader.committed else None, max_bytes)
    return Visible(_with_holes(read.data, log, reader), read.next_offset)


def _with_holes(data: Buffer, log: Log, reader: Reader) -> Buffer:
    magic = MAGIC if MAGIC in reader.formats else MAGIC_KAFKA
    return with_holes(data, log.is_aborted if reader.committed else None, magic)
