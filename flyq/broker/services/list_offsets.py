"""Finds the log start, high watermark, log end, or first offset at or after a timestamp."""

from __future__ import annotations

import asyncio
from typing import cast

from flyq.broker.services.context import LogContext, ServedPartition
from flyq.broker.services.partition_errors import refusal
from flyq.model.errors import FencedLeaderEpoch, FlyqError, NotReady
from flyq.model.ids import PartitionId
from flyq.model.messages.core import (
    AT_EARLIEST,
    AT_LATEST,
    AT_LOG_END,
    NO_EPOCH,
    ListOffsetsRequest,
    ListOffsetsResponse,
    OffsetQuery,
    OffsetResult,
)
from flyq.model.request import Reply, ServiceRequest

_AT_ONCE = 16
"""Look-ups by time of one request that run side by side: each may wait for the disk and hold a batch."""


class ListOffsetsHandler:
    """A coroutine: a look-up by time reads from disk."""

    def __init__(self, context: LogContext) -> None:
        self._context = context
        self._partitions = context.partitions
        self._metrics = context.metrics

    async def __call__(self, request: ServiceRequest) -> Reply:
        """One result per query, in its order; an error concerns its partition only."""
        message = cast(ListOffsetsRequest, request.message)
        gate = asyncio.Semaphore(_AT_ONCE)

        async def one(query: OffsetQuery) -> OffsetResult:
            async with gate:
                return await self._find(query)

        if len(message.partitions) == 1:
            return Reply(ListOffsetsResponse([await self._find(message.partitions[0])]))
        return Reply(ListOffsetsResponse(await asyncio.gather(*map(one, message.partitions))))

    async def _find(self, query: OffsetQuery) -> OffsetResult:
        try:
            partition: ServedPartition = self._partitions.get(PartitionId(query.topic_id, query.partition))
            check_epoch(partition, query.leader_epoch)
            offset, timestamp = await _look_up(partition, query.at)
        except FlyqError as error:
            self._metrics.item_error("list_offsets", error.code)
            fields = refusal(self._context, PartitionId(query.topic_id, query.partition), error)
            return OffsetResult(topic_id=query.topic_id, partition=query.partition, **fields)
        return OffsetResult(
            topic_id=query.topic_id,
            partition=query.partition,
            offset=offset,
            timestamp=timestamp,
            leader_epoch=partition.leader_epoch,
        )


async def _look_up(partition: ServedPartition, at: int) -> tuple[int, int]:
    """(offset, timestamp); -1 for what there is not."""
    if at == AT_EARLIEST:
        return partition.log_start_offset, -1
    if at == AT_LATEST:
        return partition.latest_offset(), -1
    if at == AT_LOG_END:
        return partition.log_end_offset, -1
    return await partition.offset_for_timestamp(at) or (-1, -1)


def check_epoch(partition: ServedPartition, leader_epoch: int) -> None:
    """C1: the client's epoch against the broker's. Raises `FencedLeaderEpoch`, `NotReady`."""
    own = partition.leader_epoch
    if leader_epoch in (NO_EPOCH, own):
        return
    message = f"request leader epoch {leader_epoch} of {partition.topic} differs from this broker's epoch {own}"
    raise (FencedLeaderEpoch if leader_epoch < own else NotReady)(message, {"leader_epoch": own})
