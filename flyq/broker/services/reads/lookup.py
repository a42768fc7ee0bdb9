"""Finds records through a secondary index, with the same results as a full scan."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from flyq.broker.services.context import LogContext
from flyq.broker.services.partition_errors import partition_error_fields
from flyq.broker.services.reads.converter import Converter
from flyq.broker.services.reads.list_offsets import check_epoch
from flyq.broker.services.reads.visible_reads import check_not_truncated
from flyq.broker.services.served_partitions import ServedPartition
from flyq.host.filesystem import Buffer
from flyq.model.errors import BrokerBusy, ConfigError, CorruptBatch, CorruptLog, FlyqError, UnknownIndex
from flyq.model.ids import PartitionId
from flyq.model.index_fields import IndexField, index_fields, parse_index_field
from flyq.model.limits import KIB, MAX_LOOKUP_BYTES, MAX_LOOKUP_SCAN_BYTES
from flyq.model.messages.lookup import LookupPartition, LookupRequest, LookupResponse, LookupResult, decodes_values
from flyq.model.request import Peer, Reply, ServiceRequest
from flyq.registry.decoder import RecordDecoder
from flyq.secondary.search import Query, SearchResult

_EXHAUSTED_THRESHOLD_BYTES = 64 * KIB
"""The broker lowers the size limit of responses as unsent ones use up memory. At or below this, lookups are refused."""


class _Search(NamedTuple):
    """The query for the partition at `position` in a request, and that partition's state before the search."""

    position: int
    partition: ServedPartition
    query: Query
    leader_epoch: int
    had_transactions: bool


async def lookup(
    context: LogContext, converter: Converter, request: ServiceRequest[LookupRequest]
) -> Reply[LookupResponse]:
    """Search the partitions in turn, and defer those after a limit. An error affects only its own partition."""
    message, refs = request.message, request.message.partitions
    results = [LookupResult(topic_id=ref.topic_id, partition=ref.partition, deferred=True) for ref in refs]
    searches: list[_Search] = []
    for position, ref in enumerate(refs):
        try:
            searches.append(_prepare(context, message, position))
        except FlyqError as error:
            results[position] = _failure(context, ref, error)
    bytes_left = min(context.response_size_limit(), MAX_LOOKUP_BYTES)
    outcomes = await _run(context, searches, bytes_left, request.peer) if searches else []
    payload: list[Buffer] = []
    for search, outcome in zip(searches, outcomes, strict=False):
        if bytes_left <= 0:  # conversion has enlarged the batches
            break
        ref, query = refs[search.position], search.query
        try:
            if isinstance(outcome, FlyqError):
                raise outcome
            if search.had_transactions or search.partition.has_transactions:  # the log may have been replaced
                check_not_truncated(search.partition, search.leader_epoch)
            if query.max_bytes > bytes_left:
                query = replace(query, max_bytes=bytes_left)
            matches = await converter.lookup(search.partition.id, outcome, query, message.formats, request.peer)
        except FlyqError as error:
            results[search.position] = _failure(context, ref, error)
            continue
        result = results[search.position] = _success(ref, matches, message.field)
        if not message.monitoring:
            context.metrics.topic(search.partition.topic).sent_bytes.value += result.size
        payload += matches.batches
        bytes_left -= result.size
    return Reply(LookupResponse(results), payload)


def _prepare(context: LogContext, message: LookupRequest, position: int) -> _Search:
    ref = message.partitions[position]
    partition: ServedPartition = context.partitions.get(PartitionId(ref.topic_id, ref.partition))
    check_epoch(partition, ref.leader_epoch)
    field = indexed_field(partition, message.field)
    # This raises if this leader's high watermark may be stale (C2, L9).
    end = partition.latest_offset(not message.read_uncommitted)
    query = Query(
        field,
        message.value,
        message.prefix,
        message.newest_first,
        ref.start,
        message.limit,
        message.max_bytes,
        MAX_LOOKUP_SCAN_BYTES,
        end,
        message.read_uncommitted,
    )
    return _Search(position, partition, query, partition.leader_epoch, partition.has_transactions)


async def _run(
    context: LogContext, searches: list[_Search], max_bytes: int, peer: Peer
) -> list[SearchResult | FlyqError]:
    """Return the outcomes of the first searches. If the broker refuses the work, each gets that error."""
    try:
        if max_bytes <= _EXHAUSTED_THRESHOLD_BYTES:
            raise BrokerBusy("response memory is exhausted by slow clients; retry with backoff")
        queries = [(it.partition.id, it.query) for it in searches]
        return await _with_latest_schemas(context.decoder, partial(context.secondary.look_up, queries, max_bytes, peer))
    except FlyqError as error:
        return [error] * len(searches)


async def _with_latest_schemas(
    decoder: RecordDecoder, search: Callable[[], Awaitable[list[SearchResult | FlyqError]]]
) -> list[SearchResult | FlyqError]:
    """Search again if a record could not be decoded, and this broker's copy of the registry was behind."""
    state, versions = decoder.registry.state, decoder.registry.state.version_count
    outcomes = await search()
    undecoded = [it.undecoded for it in outcomes if isinstance(it, SearchResult) and it.undecoded.records]
    if not undecoded:
        return outcomes
    if outage := await decoder.catch_up():
        for each in undecoded:
            each.reason += f" ({outage})"
        return outcomes
    return outcomes if state is decoder.registry.state and state.version_count == versions else await search()


def _success(ref: LookupPartition, matches: SearchResult, field: str) -> LookupResult:
    return LookupResult(
        topic_id=ref.topic_id,
        partition=ref.partition,
        size=sum(map(len, matches.batches)),
        offsets=matches.offsets,
        next=matches.next,
        high_watermark=matches.high_watermark,
        log_start_offset=matches.log_start_offset,
        indexed_to=matches.indexed_to,
        scanned=matches.scanned,
        undecoded=matches.undecoded if decodes_values(field) else None,
    )


def _failure(context: LogContext, ref: LookupPartition, error: FlyqError) -> LookupResult:
    context.metrics.item_error("lookup", error.code)
    if isinstance(error, CorruptLog | CorruptBatch):
        context.metrics.corrupt_batches.value += 1
    fields = partition_error_fields(context, PartitionId(ref.topic_id, ref.partition), error)
    return LookupResult(topic_id=ref.topic_id, partition=ref.partition, **fields)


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
