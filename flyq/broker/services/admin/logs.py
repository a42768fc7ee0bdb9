"""Describes this broker's logs and deletes records. A deletion completes when the new log start is durable (L10)."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any

from flyq.broker.groups.offsets_topic import name_of_id
from flyq.broker.services.admin.partitions import partitions_after
from flyq.broker.services.context import LogContext
from flyq.broker.services.metadata import known_topic
from flyq.broker.services.partition_errors import partition_error_fields
from flyq.broker.services.served_partitions import ServedPartition
from flyq.metadata.image.image import MetadataImage
from flyq.model.errors import FlyqError, InternalTopic, InvalidRequest, RequestTimedOut
from flyq.model.ids import PartitionId
from flyq.model.messages.core import DescribeLogsRequest, DescribeLogsResponse, LogInfo, PartitionRef, SegmentInfo
from flyq.model.messages.log import (
    DeleteRecordsPartition,
    DeleteRecordsRequest,
    DeleteRecordsResponse,
    DeleteRecordsResult,
)
from flyq.model.names import is_internal
from flyq.model.request import Peer, Reply, ServiceRequest
from flyq.storage.segment.details import SegmentDetails

PAGE_PARTITIONS_AND_SEGMENTS = 500
"""A page ends once it lists this many partitions and segments in total. Each takes about 200 bytes."""

_MAX_SEGMENTS_PER_RESPONSE = 4_000
_DETAILS_SECONDS = 2.0
"""The time that one request may spend counting the records of compacted segments."""


def describe_logs(
    context: LogContext, request: ServiceRequest[DescribeLogsRequest]
) -> Reply[DescribeLogsResponse] | Awaitable[Reply[DescribeLogsResponse]]:
    """Describe logs from in-memory state. Only segment details, if requested, are read from disk.

    Return the named partitions in request order, or else one page ordered by topic name and partition.

    An unknown topic name fails the whole request, because it has no partition result to carry the error.
    """
    message = request.message
    response = _describe_from_memory(context, message)
    return _with_details(context, response, request.peer) if message.details and message.segments else Reply(response)


async def _with_details(context: LogContext, response: DescribeLogsResponse, peer: Peer) -> Reply[DescribeLogsResponse]:
    """Add segment details, skipping partitions that have become unavailable."""
    loop = asyncio.get_running_loop()
    deadline = loop.time() + _DETAILS_SECONDS
    for info in response.partitions:
        if not info.segments:
            continue
        with contextlib.suppress(FlyqError):
            partition = context.partitions.local(PartitionId(info.topic_id, info.partition))
            details = await partition.segment_details(deadline - loop.time(), peer)
            for segment in info.segments:
                for name, value in details.get(segment.base_offset, SegmentDetails())._asdict().items():
                    setattr(segment, name, value)
    return Reply(response)


def _describe_from_memory(context: LogContext, message: DescribeLogsRequest) -> DescribeLogsResponse:
    image = context.image()
    if message.partitions is not None:
        return DescribeLogsResponse(_describe_named(context, image, message.partitions, message.segments))
    for name in sorted(message.topics or ()):
        known_topic(image, name)  # raises on every page
    infos: list[LogInfo] = []
    cost = 0
    for topic, state in partitions_after(image, message.topics, *_position(message.after)):
        if cost >= PAGE_PARTITIONS_AND_SEGMENTS:
            last = infos[-1]
            return DescribeLogsResponse(infos, [last.topic, last.partition], context.health())
        info = _describe(context, topic.name, state.id, message.segments)
        infos.append(info)
        cost += 1 + len(info.segments)
    return DescribeLogsResponse(infos, health=context.health())


def _describe_named(
    context: LogContext, image: MetadataImage, refs: list[PartitionRef], segments: bool
) -> list[LogInfo]:
    """Describe the named partitions in order. There is no paging, so segments are omitted beyond a limit."""
    infos: list[LogInfo] = []
    remaining_segments = _MAX_SEGMENTS_PER_RESPONSE
    for ref in refs:
        name = name_of_id(image, ref.topic_id) or ""
        infos.append(
            _describe(context, name, PartitionId(ref.topic_id, ref.partition), segments and remaining_segments > 0)
        )
        remaining_segments -= len(infos[-1].segments)
    return infos


def _describe(context: LogContext, topic: str, partition_id: PartitionId, segments: bool) -> LogInfo:
    partitions = context.partitions
    try:
        return log_info(partitions.local(partition_id), segments)
    except FlyqError as error:
        context.metrics.item_error("describe_logs", error.code)
        return LogInfo(
            topic_id=partition_id.topic_id,
            partition=partition_id.partition,
            topic=topic,
            health=error.message[:1000],
            **partition_error_fields(context, partition_id, error),
        )


def log_info(partition: ServedPartition, segments: bool) -> LogInfo:
    """Describe a partition's log as a protocol message."""
    log = partition.describe()
    info = LogInfo(
        topic_id=partition.id.topic_id,
        partition=partition.id.partition,
        topic=partition.topic,
        leader_epoch=partition.leader_epoch,
        log_start_offset=log.log_start_offset,
        high_watermark=log.high_watermark,
        log_end_offset=log.log_end_offset,
        flushed_offset=log.flushed_offset,
        size=log.size,
        segment_count=len(log.segments),
        index_strategy=partition.config.index_strategy_of(partition.id.partition),
        index_entries=log.index_entries,
        index_bytes=log.index_bytes,
        index_entries_per_mib=log.entries_per_mib,
        index_entries_per_1000_records=log.entries_per_1000_records,
        # A segment is stale if its index was built with settings that differ from the topic's current settings.
        index_stale_bytes=sum(s.size for s in log.segments if s.stale),
        index_stale_segments=log.stale_segments,
        health=partition.damage or "ok",
        compacted_to=log.compacted_to,
        last_stable_offset=min(partition.last_stable_offset, log.high_watermark),
    )
    if (remote := partition.remote_log) is not None:
        info.log_start_offset, info.local_start_offset = remote.start, log.log_start_offset
        info.remote_end_offset, info.remote_size = remote.end, remote.size
    if segments:
        info.segments = [
            SegmentInfo(
                base_offset=s.base_offset,
                next_offset=s.next_offset,
                size=s.size,
                max_timestamp=s.max_timestamp,
                index_entries=s.index_entries,
                index_bytes=s.index_bytes,
                index_strategy=s.index_tag,
                sealed=s.sealed,
                stale=s.stale,
            )
            for s in log.segments
        ]
    return info


def _position(after: list[Any] | None) -> tuple[str, int]:
    if after is None:
        return "", -1
    if len(after) != 2 or type(after[0]) is not str or type(after[1]) is not int:
        raise InvalidRequest("`after` must be the [topic name, partition number] of the previous response")
    return after[0], after[1]


DeletionCheck = Callable[[str, None], Awaitable[None]]
"""May refuse a deletion in the named topic."""


async def delete_records(
    context: LogContext, check: DeletionCheck, request: ServiceRequest[DeleteRecordsRequest]
) -> Reply[DeleteRecordsResponse]:
    """Advance log start offsets, and respond once they are durable.

    Process the partitions sequentially, each atomically, and return their results in order.
    """
    message = request.message
    deadline = asyncio.get_running_loop().time() + message.timeout_ms / 1000
    results = [await _delete(context, check, deletion, deadline) for deletion in message.partitions]
    return Reply(DeleteRecordsResponse(results))


async def _delete(
    context: LogContext, check: DeletionCheck, deletion: DeleteRecordsPartition, deadline: float
) -> DeleteRecordsResult:
    try:
        partition: ServedPartition = context.partitions.get(PartitionId(deletion.topic_id, deletion.partition))
        if is_internal(partition.topic):
            raise InternalTopic(f"topic {partition.topic} is internal; its records cannot be deleted")
        await check(partition.topic, None)
        partition.check_restored()
        before = partition.high_watermark if deletion.before_offset < 0 else deletion.before_offset
        try:
            async with asyncio.timeout_at(deadline):
                start = await partition.delete_records(before)
        except TimeoutError:
            raise RequestTimedOut("the deletion timed out and may take effect; check the log start offset") from None
    except FlyqError as error:
        context.metrics.item_error("delete_records", error.code)
        fields = partition_error_fields(context, PartitionId(deletion.topic_id, deletion.partition), error)
        return DeleteRecordsResult(topic_id=deletion.topic_id, partition=deletion.partition, **fields)
    return DeleteRecordsResult(topic_id=deletion.topic_id, partition=deletion.partition, log_start_offset=start)
