"""Finds records through a secondary index, with the same results as a full scan."""

from __future__ import annotations

from flyq.broker.services.context import LogContext
from flyq.broker.services.partition_errors import partition_error_fields
from flyq.broker.services.reads.converter import Converter
from flyq.broker.services.reads.list_offsets import check_epoch
from flyq.broker.services.reads.visible_reads import check_not_truncated
from flyq.broker.services.served_partitions import ServedPartition
from flyq.model.errors import BrokerBusy, ConfigError, CorruptBatch, CorruptLog, FlyqError, UnknownIndex
from flyq.model.ids import PartitionId
from flyq.model.index_fields import IndexField, index_fields, parse_index_field
from flyq.model.limits import KIB, MAX_LOOKUP_SCAN_BYTES
from flyq.model.messages.lookup import LookupPartition, LookupRequest, LookupResponse, LookupResult
from flyq.model.request import Peer, Reply, ServiceRequest
from flyq.secondary.search import Query, SearchResult

_EXHAUSTED_THRESHOLD_BYTES = 64 * KIB
"""The broker lowers the size limit of responses as unsent ones use up memory. At or below this, lookups are refused."""


async def lookup(
    context: LogContext, converter: Converter, request: ServiceRequest[LookupRequest]
) -> Reply[LookupResponse]:
    """Search the request's only partition. Errors are returned in that partition's result."""
    message = request.message
    lookup_partition = message.partitions[0]
    try:
        matches = await _find(context, converter, message, lookup_partition, request.peer)
    except FlyqError as error:
        context.metrics.item_error("lookup", error.code)
        if isinstance(error, CorruptLog | CorruptBatch):
            context.metrics.corrupt_batches.value += 1
        fields = partition_error_fields(
            context, PartitionId(lookup_partition.topic_id, lookup_partition.partition), error
        )
        return Reply(
            LookupResponse(
                [LookupResult(topic_id=lookup_partition.topic_id, partition=lookup_partition.partition, **fields)]
            )
        )
    result = LookupResult(
        topic_id=lookup_partition.topic_id,
        partition=lookup_partition.partition,
        size=sum(map(len, matches.batches)),
        offsets=matches.offsets,
        next=matches.next,
        high_watermark=matches.high_watermark,
        log_start_offset=matches.log_start_offset,
        indexed_to=matches.indexed_to,
        scanned=matches.scanned,
    )
    return Reply(LookupResponse([result]), matches.batches)


async def _find(
    context: LogContext, converter: Converter, message: LookupRequest, lookup_partition: LookupPartition, peer: Peer
) -> SearchResult:
    partition_id = PartitionId(lookup_partition.topic_id, lookup_partition.partition)
    partition: ServedPartition = context.partitions.get(partition_id)
    check_epoch(partition, lookup_partition.leader_epoch)
    field = indexed_field(partition, message.field)
    # This raises if this leader's high watermark may be stale (C2, L9).
    end = partition.latest_offset(not message.read_uncommitted)
    size_limit = context.response_size_limit()
    if size_limit <= _EXHAUSTED_THRESHOLD_BYTES:
        raise BrokerBusy("response memory is exhausted by slow clients; retry with backoff")
    secondary = context.secondary
    query = Query(
        field,
        message.value,
        message.prefix,
        message.newest_first,
        lookup_partition.start,
        message.limit,
        min(message.max_bytes, size_limit),
        MAX_LOOKUP_SCAN_BYTES,
        end,
        message.read_uncommitted,
    )
    epoch, had_transactions = partition.leader_epoch, partition.has_transactions
    matches = await secondary.look_up(partition_id, query, peer)
    if had_transactions or partition.has_transactions:  # the log may have been replaced
        check_not_truncated(partition, epoch)
    matches = await converter.lookup(partition_id, matches, query, message.formats, peer)
    context.metrics.topic(partition.topic).sent_bytes.value += sum(map(len, matches.batches))
    return matches


def indexed_field(partition: ServedPartition, text: str) -> IndexField:
    """Parse a request's field name. Raises `UnknownIndex`, listing the indexed fields, if it is not one of them."""
    configured = index_fields(partition.config.index_secondary)
    names = [field.text for field in configured]
    try:
        field = parse_index_field(text)
    except ConfigError as error:
        raise UnknownIndex(
            f"{error.message}; {_indexed_fields_hint(partition.topic, names)}", {"fields": names}
        ) from None
    if field not in configured:
        raise UnknownIndex(
            f"{field.text} is not indexed in {partition.topic}; {_indexed_fields_hint(partition.topic, names)}",
            {"fields": names},
        )
    return field


def _indexed_fields_hint(topic: str, names: list[str]) -> str:
    if not names:
        return f"{topic} has no secondary index: set its configuration index.secondary"
    return f"{topic} is indexed by {', '.join(names)}"
