"""ListOffsets and OffsetForLeaderEpoch."""

from __future__ import annotations

from collections.abc import Iterator

from flyq.kafka.api import api
from flyq.kafka.errors import Code, Overrides, partition_code
from flyq.kafka.services import run_service
from flyq.kafka.session import Call
from flyq.kafka.tables import list_offsets as t
from flyq.model.errors import BrokerBusy, FlyqError, NotAvailable
from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST
from flyq.model.messages import core as m

_SPECIAL_TIMESTAMPS = {-1: m.AT_LATEST, -2: m.AT_EARLIEST, -3: m.AT_MAX_TIMESTAMP, -4: m.AT_EARLIEST}
"""The native equivalents of Kafka's special timestamps. Kafka's -4 means the earliest offset on local disk."""
_LATEST_TIERED = -5
_WITH_REMOTE_STORE = _SPECIAL_TIMESTAMPS | {-4: m.AT_EARLIEST_LOCAL, _LATEST_TIERED: m.AT_LAST_UPLOADED}
_AFTER_ALL_TIMESTAMPS = 2**63 - 1
"""A timestamp that matches no record. It replaces the special ones that have no equivalent."""


async def list_offsets(call: Call, request: t.ListOffsetsRequest) -> t.ListOffsetsResponse:
    special = _WITH_REMOTE_STORE if call.broker.image.remote.store_id else _SPECIAL_TIMESTAMPS

    def query(p: t.ListOffsetsPartition) -> m.OffsetQuery:
        at = p.timestamp if p.timestamp >= 0 else special.get(p.timestamp, _AFTER_ALL_TIMESTAMPS)
        return m.OffsetQuery(0, p.partition_index, at, max(p.current_leader_epoch, -1))

    queries = [(topic.name, query(p)) for topic in request.topics for p in topic.partitions]
    unavailable = Code.OFFSET_NOT_AVAILABLE if call.version >= 5 else Code.LEADER_NOT_AVAILABLE
    results = await _query(call, queries, unavailable, read_uncommitted=request.isolation_level == 0)

    def partition(wanted: t.ListOffsetsPartition) -> t.ListOffsetsPartitionResult:
        code, found = next(results)
        if wanted.timestamp < _LATEST_TIERED:
            return t.ListOffsetsPartitionResult(wanted.partition_index, Code.UNSUPPORTED_VERSION)
        return t.ListOffsetsPartitionResult(
            wanted.partition_index, code, found.timestamp, found.offset, found.record_epoch
        )

    topics = [t.ListOffsetsTopicResult(topic.name, list(map(partition, topic.partitions))) for topic in request.topics]
    return t.ListOffsetsResponse(0, topics)


async def epoch_ends(call: Call, request: t.OffsetForLeaderEpochRequest) -> t.OffsetForLeaderEpochResponse:
    def query(p: t.EpochPartition) -> m.OffsetQuery:
        return m.OffsetQuery(0, p.partition, m.AT_EPOCH_END, max(p.current_leader_epoch, -1), max(p.leader_epoch, -1))

    queries = [(topic.topic, query(p)) for topic in request.topics for p in topic.partitions]
    results = await _query(call, queries, Code.NOT_LEADER_OR_FOLLOWER)

    def partition(wanted: t.EpochPartition) -> t.EpochPartitionResult:
        code, found = next(results)
        return t.EpochPartitionResult(code, wanted.partition, found.record_epoch, found.offset)

    topics = [t.EpochTopicResult(topic.topic, list(map(partition, topic.partitions))) for topic in request.topics]
    return t.OffsetForLeaderEpochResponse(0, topics)


async def _query(
    call: Call, queries: list[tuple[str, m.OffsetQuery]], unavailable: Code, *, read_uncommitted: bool = True
) -> Iterator[tuple[Code, m.OffsetResult]]:
    """Run the (topic name, query) pairs, and return each query's Kafka error code and result, in order.

    This sets each query's `topic_id`, which callers leave at 0. `unavailable` is the code for an offset that is
    temporarily unavailable and for a busy broker.
    """
    errors: Overrides = {NotAvailable: unavailable, BrokerBusy: unavailable}
    results, valid_indexes = {}, []
    for index, (name, query) in enumerate(queries):
        if (topic_id := call.broker.topic_id(name)) is None or query.partition < 0:
            results[index] = call.missing_topic_error(name), m.OffsetResult()
        else:
            query.topic_id = topic_id
            valid_indexes.append(index)
    for start in range(0, len(valid_indexes), MAX_PARTITIONS_PER_REQUEST):
        chunk = valid_indexes[start : start + MAX_PARTITIONS_PER_REQUEST]
        try:
            request = m.ListOffsetsRequest([queries[index][1] for index in chunk], read_uncommitted)
            found = (await run_service(call, request, m.ListOffsetsResponse)).partitions
        except FlyqError as error:
            found = [m.OffsetResult(error.code)] * len(chunk)
        results |= {index: (partition_code(result, errors), result) for index, result in zip(chunk, found, strict=True)}
    return (results[index] for index in range(len(queries)))


APIS = (
    api(2, "ListOffsets", (1, 9), 6, t.ListOffsetsRequest, t.ListOffsetsResponse, list_offsets),
    api(
        23, "OffsetForLeaderEpoch", (2, 4), 4, t.OffsetForLeaderEpochRequest, t.OffsetForLeaderEpochResponse, epoch_ends
    ),
)
