"""delete_records (10): records below an offset go; answered when the new log start is durable (L10)."""

from __future__ import annotations

import asyncio
from typing import cast

from flyq.broker.native.refusals import refusal
from flyq.broker.services.interfaces import ServedPartition, Services
from flyq.model.errors import FlyqError, InternalTopic, RequestTimedOut
from flyq.model.ids import PartitionId
from flyq.model.messages.log import (
    DeleteRecordsPartition,
    DeleteRecordsRequest,
    DeleteRecordsResponse,
    DeleteRecordsResult,
)
from flyq.model.names import is_internal
from flyq.protocol.request import Reply, Request


class DeleteRecordsHandler:
    """A coroutine: the log start is made durable in a worker."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._partitions = services.partitions
        self._metrics = services.metrics

    async def __call__(self, request: Request) -> Reply:
        """One result per partition, in order; partitions are done one after the other, each whole or not at all."""
        message = cast(DeleteRecordsRequest, request.message)
        deadline = asyncio.get_running_loop().time() + message.timeout_ms / 1000
        results = [await self._delete(wanted, deadline) for wanted in message.partitions]
        return Reply(DeleteRecordsResponse(results))

    async def _delete(self, wanted: DeleteRecordsPartition, deadline: float) -> DeleteRecordsResult:
        try:
            partition: ServedPartition = self._partitions.get(PartitionId(wanted.topic_id, wanted.partition))
            if is_internal(partition.topic):
                raise InternalTopic(f"topic {partition.topic} is FlyQ's own; its records cannot be deleted")
            before = partition.high_watermark if wanted.before_offset < 0 else wanted.before_offset
            try:
                async with asyncio.timeout_at(deadline):
                    start = await partition.delete_records(before)
            except TimeoutError:
                raise RequestTimedOut("the records may or may not be deleted; ask for the log start") from None
        except FlyqError as error:
            self._metrics.item_error("delete_records", error.code)
            fields = refusal(self._services, PartitionId(wanted.topic_id, wanted.partition), error)
            return DeleteRecordsResult(topic_id=wanted.topic_id, partition=wanted.partition, **fields)
        return DeleteRecordsResult(topic_id=wanted.topic_id, partition=wanted.partition, log_start_offset=start)
