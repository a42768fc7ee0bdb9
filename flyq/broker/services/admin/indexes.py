"""Describes, verifies and rebuilds the indexes of this broker's replicas."""

from __future__ import annotations

from collections.abc import Sequence

from flyq.broker.services.context import LogContext
from flyq.broker.services.partition_errors import partition_error_fields
from flyq.broker.services.reads.lookup import indexed_field
from flyq.broker.services.served_partitions import ServedPartition
from flyq.host.concurrency.pacing import Paced
from flyq.model.errors import FlyqError
from flyq.model.ids import PartitionId
from flyq.model.index_fields import index_fields
from flyq.model.limits import MIB
from flyq.model.messages import index as i
from flyq.model.messages.core import PartitionRef
from flyq.model.request import Reply, ServiceRequest
from flyq.secondary.description import FieldDescription
from flyq.storage.files import log_types

SORTED_VALUES = "sorted-values"
"""The `strategy` reported for every secondary index. Unlike the offset index, they have no choice of strategy."""


async def describe_indexes(
    context: LogContext, request: ServiceRequest[i.DescribeIndexesRequest]
) -> Reply[i.DescribeIndexesResponse]:
    """Describe indexes from in-memory state, without disk I/O. See `DescribeIndexesResponse`."""
    message = request.message
    now_ms, remaining_gaps = context.wall_ms(), i.MAX_GAPS_PER_RESPONSE
    infos: list[i.IndexInfo] = []
    async for ref in Paced(message.partitions):
        for index in _describe(context, ref, now_ms):
            del index.gaps[remaining_gaps:]
            remaining_gaps -= len(index.gaps)
            infos.append(index)
        if len(infos) >= i.MAX_INDEXES:
            break
    return Reply(i.DescribeIndexesResponse(infos))


def _describe(context: LogContext, ref: PartitionRef, now_ms: int) -> list[i.IndexInfo]:
    try:
        partition = context.partitions.local(PartitionId(ref.topic_id, ref.partition))
    except FlyqError as error:
        context.metrics.item_error("describe_indexes", error.code)
        fields = partition_error_fields(context, PartitionId(ref.topic_id, ref.partition), error)
        return [i.IndexInfo(topic_id=ref.topic_id, partition=ref.partition, **fields)]
    infos, secondary = [index_info(partition, now_ms)], context.secondary
    if partition.config.index_secondary:
        infos += [secondary_info(infos[0], field) for field in secondary.describe(partition.id)]
    return infos


def index_info(partition: ServedPartition, now_ms: int) -> i.IndexInfo:
    """Describe a replica's offset and time index as a protocol message."""
    log, state = partition.describe(), partition.index_state()
    return i.IndexInfo(
        topic_id=partition.id.topic_id,
        partition=partition.id.partition,
        topic=partition.topic,
        strategy=state.tag,
        entries=log.index_entries,
        size=log.index_bytes,
        log_size=log.size,
        records=log.records,
        segments=len(log.segments),
        entries_per_mib=log.entries_per_mib,
        entries_per_1000_records=log.entries_per_1000_records,
        stale_bytes=state.stale_bytes,
        stale_records=state.stale_records,
        stale_ms=state.stale_ms(now_ms),
        rebuilding=state.to_build,
        built_ms=state.built_ms,
        gap_count=len(state.gaps),
        gaps=_gaps(state.gaps[: i.MAX_GAPS]),
    )


def secondary_info(log: i.IndexInfo, field: FieldDescription) -> i.IndexInfo:
    """Describe a secondary index as a protocol message. `log` is the `index_info` of the same replica."""
    return i.IndexInfo(
        topic_id=log.topic_id,
        partition=log.partition,
        topic=log.topic,
        kind=field.field,
        strategy=SORTED_VALUES,
        entries=field.entries,
        size=field.size,
        log_size=log.log_size,
        records=log.records,
        segments=log.segments,
        entries_per_mib=field.entries * MIB / log.log_size if log.log_size else 0.0,
        entries_per_1000_records=field.entries * 1000 / field.records if field.records else 0.0,
        stale_bytes=field.stale_bytes,
        stale_records=field.stale_records,
        stale_ms=int(field.stale_seconds * 1000),
        rebuilding=field.stale_segments,
        built_ms=field.built_ms or -1,
        gap_count=len(field.gaps),
        gaps=_gaps(field.gaps[: i.MAX_GAPS]),
        files=field.files,
        memory=field.memory,
        failures=field.failures,
        indexed_to=field.indexed_to,
        build_ms=field.build_ms,
    )


def _gaps(gaps: Sequence[log_types.IndexGap]) -> list[i.IndexGap]:
    return [i.IndexGap(gap.base_offset, gap.next_offset, gap.size, gap.reason[:1000]) for gap in gaps]


async def verify_indexes(
    context: LogContext, request: ServiceRequest[i.VerifyIndexesRequest]
) -> Reply[i.VerifyIndexesResponse]:
    """Verify an index against the log's segments, which are read in a worker thread.

    Raises `UnknownIndex`, `CorruptLog`, and `NotLeader` or `UnknownTopicId` if this broker lacks the replica.
    """
    message = request.message
    partition = context.partitions.local(PartitionId(message.topic_id, message.partition))
    if message.kind == i.OFFSETS_AND_TIMES:
        faults, next_offset = await partition.verify_indexes(message.offset, message.max_bytes, request.peer)
    else:
        field, secondary = indexed_field(partition, message.kind), context.secondary
        faults, next_offset = await secondary.verify(partition.id, field, message.offset, request.peer)
    return Reply(i.VerifyIndexesResponse(_gaps(faults[: i.MAX_GAPS]), next_offset))


def rebuild_indexes(
    context: LogContext, request: ServiceRequest[i.RebuildIndexesRequest]
) -> Reply[i.RebuildIndexesResponse]:
    """Schedule index rebuilds without waiting for them. Return one result per partition, in order."""
    message = request.message
    return Reply(i.RebuildIndexesResponse([_rebuild(context, ref, message.kinds) for ref in message.partitions]))


def _rebuild(context: LogContext, ref: PartitionRef, kinds: Sequence[str]) -> i.RebuildResult:
    result = i.RebuildResult(topic_id=ref.topic_id, partition=ref.partition)
    try:
        partition = context.partitions.local(PartitionId(ref.topic_id, ref.partition))
        field_names = [indexed_field(partition, kind).text for kind in kinds if kind != i.OFFSETS_AND_TIMES]
        if not kinds:
            field_names = [field.text for field in index_fields(partition.config.index_secondary)]
        if not kinds or i.OFFSETS_AND_TIMES in kinds:
            result.segments = partition.rebuild_indexes()
        if field_names:
            result.secondary = context.secondary.rebuild(partition.id, field_names)
    except FlyqError as error:
        context.metrics.item_error("rebuild_indexes", error.code)
        fields = partition_error_fields(context, PartitionId(ref.topic_id, ref.partition), error)
        return i.RebuildResult(topic_id=ref.topic_id, partition=ref.partition, **fields)
    return result
