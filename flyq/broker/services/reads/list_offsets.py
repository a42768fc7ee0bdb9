"""Finds the log start, readable end, log end, end of a leader epoch, or first offset at or after a timestamp.

The readable end is the last stable offset for a `committed` query (T7), and otherwise the high watermark.
"""

from __future__ import annotations

import asyncio

from flyq.broker.services.context import LogContext
from flyq.broker.services.partition_errors import partition_error_fields
from flyq.broker.services.served_partitions import ServedPartition
from flyq.model.errors import FencedLeaderEpoch, FlyqError, InvalidRequest, NotReady
from flyq.model.ids import PartitionId
from flyq.model.messages.core import (
    AT_EARLIEST,
    AT_EARLIEST_LOCAL,
    AT_EPOCH_END,
    AT_LAST_UPLOADED,
    AT_LATEST,
    AT_LOG_END,
    AT_MAX_TIMESTAMP,
    NO_EPOCH,
    ListOffsetsRequest,
    ListOffsetsResponse,
    OffsetQuery,
    OffsetResult,
)
from flyq.model.request import Peer, Reply, ServiceRequest
from flyq.model.restored_epochs import comparable_epoch

_MAX_CONCURRENT_LOOKUPS = 16
"""Concurrent lookups per request. Each timestamp lookup may wait for the disk and hold a batch in memory."""


async def list_offsets(context: LogContext, request: ServiceRequest[ListOffsetsRequest]) -> Reply[ListOffsetsResponse]:
    """Return one result per query, in request order. An error affects only its own partition."""
    message = request.message
    if not context.image().remote.store_id and any(query.at <= AT_EARLIEST_LOCAL for query in message.partitions):
        raise InvalidRequest(f"`at` must be at least {AT_EPOCH_END} in a cluster without tiered storage")
    committed, peer = not message.read_uncommitted, request.peer
    semaphore = asyncio.Semaphore(_MAX_CONCURRENT_LOOKUPS)

    async def find_limited(query: OffsetQuery) -> OffsetResult:
        async with semaphore:
            return await _find(context, query, committed, peer)

    # A task costs more than a query that needs no disk.
    if len(message.partitions) == 1 or all(query.at in (AT_EARLIEST, AT_LATEST) for query in message.partitions):
        return Reply(ListOffsetsResponse([await _find(context, it, committed, peer) for it in message.partitions]))
    return Reply(ListOffsetsResponse(await asyncio.gather(*map(find_limited, message.partitions))))


async def _find(context: LogContext, query: OffsetQuery, committed: bool, peer: Peer) -> OffsetResult:
    try:
        partition: ServedPartition = context.partitions.get(PartitionId(query.topic_id, query.partition))
        check_epoch(partition, query.leader_epoch)
        if query.at == AT_EPOCH_END:
            (epoch, offset), timestamp = _epoch_end(partition, query.record_epoch), -1
        else:
            offset, timestamp = await _look_up(partition, query.at, committed, peer)
            if query.at in (AT_EARLIEST, AT_EARLIEST_LOCAL, AT_LATEST):
                target = AT_LATEST if query.at == AT_LATEST else AT_EARLIEST
                offset = context.offset_listed(partition.id, peer, target, offset)
            epoch = partition.epoch_at(offset) if offset < partition.log_end_offset else partition.leader_epoch
    except FlyqError as error:
        context.metrics.item_error("list_offsets", error.code)
        fields = partition_error_fields(context, PartitionId(query.topic_id, query.partition), error)
        return OffsetResult(topic_id=query.topic_id, partition=query.partition, **fields)
    return OffsetResult(
        topic_id=query.topic_id,
        partition=query.partition,
        offset=offset,
        timestamp=timestamp,
        leader_epoch=partition.leader_epoch,
        record_epoch=epoch,
    )


async def _look_up(partition: ServedPartition, target: int, committed: bool, peer: Peer) -> tuple[int, int]:
    """Return (offset, timestamp), with -1 for a value that does not exist."""
    if target in (AT_EARLIEST, AT_EARLIEST_LOCAL):
        partition.check_restored()  # the start still moves, so a consumer that sought it would fall out of range
        return max(partition.log_start_offset, 0 if target == AT_EARLIEST else partition.local_start_offset), -1
    if target == AT_LAST_UPLOADED:
        partition.latest_offset()  # raises if this broker's metadata may be stale
        remote = partition.remote_log
        return -1 if remote is None or remote.start == remote.end else remote.end - 1, -1
    if target == AT_LATEST:
        return partition.latest_offset(committed), -1
    if target == AT_LOG_END:
        return partition.log_end_offset, -1
    if target != AT_MAX_TIMESTAMP and (match := await partition.offset_for_timestamp(target, committed, peer)):
        return match
    # Report no match only once a new leader's high watermark has caught up: until then, committed records may lie
    # above the high watermark, and a client that finds no match would skip them by seeking to the end.
    partition.latest_offset()  # raises until the high watermark has caught up (C2)
    if target == AT_MAX_TIMESTAMP:
        return await _max_timestamp(partition, committed, peer)
    return await partition.offset_for_timestamp(target, committed, peer) or (-1, -1)


async def _max_timestamp(partition: ServedPartition, committed: bool, peer: Peer) -> tuple[int, int]:
    """Find the record with the largest timestamp.

    The largest stored timestamp is tried first. If it belongs to a transaction marker, or to a record that is
    deleted or not readable, a binary search over smaller timestamps follows. A lookup without a match scans all later
    unreadable records, so every second lookup asks whether any later record remains, which ends the search early.
    """
    best = -1, -1
    probe = high = partition.max_timestamp()
    bisects = False
    while best[1] < high:
        if match := await partition.offset_for_timestamp(probe, committed, peer):
            best = match
        else:
            high = probe - 1
        probe = (best[1] + high + 1) // 2 if bisects else best[1] + 1
        bisects = not bisects
    return best


def _epoch_end(partition: ServedPartition, epoch: int) -> tuple[int, int]:
    """Return the latest epoch at or below `epoch` and its end offset, from which Kafka consumers detect truncation."""
    partition.latest_offset()  # raises if this leader's high watermark may be stale
    if not 0 <= epoch <= partition.leader_epoch:
        return NO_EPOCH, -1
    latest_epoch, end = partition.end_of_epoch(comparable_epoch(epoch, partition.leader_epoch))
    return epoch if latest_epoch < 0 or epoch == partition.leader_epoch else min(latest_epoch, epoch), end


def check_epoch(partition: ServedPartition, leader_epoch: int) -> None:
    """Raise `FencedLeaderEpoch` if the client's epoch is older than the broker's, or `NotReady` if newer (C1)."""
    current_epoch = partition.leader_epoch
    if leader_epoch in (NO_EPOCH, current_epoch):
        return
    message = (
        f"request leader epoch {leader_epoch} of {partition.topic} differs from this broker's epoch {current_epoch}"
    )
    raise (FencedLeaderEpoch if leader_epoch < current_epoch else NotReady)(message, {"leader_epoch": current_epoch})
