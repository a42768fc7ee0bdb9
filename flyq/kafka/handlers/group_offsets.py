"""OffsetFetch and OffsetDelete, and the conversions for TxnOffsetCommit."""

from __future__ import annotations

from collections.abc import Iterable

from flyq.kafka.api import api
from flyq.kafka.errors import Code, kafka_code
from flyq.kafka.handlers.group_common import GROUP_ERRORS, by_topic, group_id, read_groups, text
from flyq.kafka.handlers.offset_commit import offset_code
from flyq.kafka.services import run_service
from flyq.kafka.session import Call
from flyq.kafka.tables import group_offsets as t
from flyq.kafka.tables.transactions import TxnCommitTopic
from flyq.model.errors import FlyqError, UnstableOffset
from flyq.model.messages.kafka_group import (
    DeleteOffsetsRequest,
    KafkaOffsetsRequest,
    NamedOffset,
    NamedOffsetsResponse,
)


def named_offsets(topics: Iterable[TxnCommitTopic]) -> list[NamedOffset]:
    return [
        NamedOffset(
            topic=topic.name,
            partition=p.partition_index,
            offset=p.committed_offset,
            leader_epoch=max(-1, p.committed_leader_epoch),
            metadata=(p.committed_metadata or "").encode(),
        )
        for topic in topics
        for p in topic.partitions
    ]


def commit_results(offsets: Iterable[NamedOffset], group_error_code: int = 0) -> list[t.TopicResult]:
    results = ((o.topic, t.PartitionResult(o.partition, group_error_code or offset_code(o))) for o in offsets)
    return [t.TopicResult(*item) for item in by_topic(results).items()]


async def offset_fetch(call: Call, request: t.OffsetFetchRequest) -> t.OffsetFetchResponse:
    if call.version >= 8:
        # Each group is read once, so that a request cannot inflate the response by repeating a group id.
        queries = {query.group_id: query for query in request.groups}
        groups = await read_groups(lambda query: _fetch(call, query, request.require_stable), queries.values())
        return t.OffsetFetchResponse(groups=groups)
    found = await _fetch(call, t.GroupQuery(request.group_id, topics=request.topics), request.require_stable)
    return t.OffsetFetchResponse(topics=found.topics, error_code=found.error_code)


async def _fetch(call: Call, query: t.GroupQuery, require_stable: bool) -> t.GroupOffsets:
    wanted = dict.fromkeys((topic.name, p) for topic in query.topics or () for p in topic.partition_indexes)
    offsets, code = [NamedOffset(topic=name, partition=partition) for name, partition in wanted], Code.NONE
    try:
        message = KafkaOffsetsRequest(
            group_id(query.group_id), None if query.topics is None else offsets, require_stable
        )
        offsets = (await run_service(call, message, NamedOffsetsResponse)).partitions
    except FlyqError as error:
        code = kafka_code(error, GROUP_ERRORS)
        # After either of these codes, librdkafka does not retry, and never reads the partitions that it was assigned.
        # Closing the connection still makes clients look for the coordinator again, in case this broker is isolated.
        if code in (Code.COORDINATOR_NOT_AVAILABLE, Code.NOT_COORDINATOR):
            code, call.session.closing = Code.COORDINATOR_LOAD_IN_PROGRESS, True
    if not require_stable and any(offset.error == UnstableOffset.code for offset in offsets):
        code = Code.COORDINATOR_LOAD_IN_PROGRESS  # the client must wait for a failover, but may not know the other code
    # Repeat the group's error for each partition. Otherwise a client that checks only the partitions would conclude
    # that nothing is committed, and reset its position.
    results = (
        (o.topic, t.PartitionOffset(o.partition, o.offset, o.leader_epoch, text(o.metadata), code or offset_code(o)))
        for o in offsets
    )
    return t.GroupOffsets(query.group_id, [t.TopicOffsets(*item) for item in by_topic(results).items()], code)


async def offset_delete(call: Call, request: t.OffsetDeleteRequest) -> t.OffsetDeleteResponse:
    offsets = [NamedOffset(topic=x.name, partition=p.partition_index) for x in request.topics for p in x.partitions]
    deleted = await run_service(call, DeleteOffsetsRequest(group_id(request.group_id), offsets), NamedOffsetsResponse)
    return t.OffsetDeleteResponse(topics=commit_results(deleted.partitions))


# The first arguments are the API key, the name, the supported versions and the first flexible version.
APIS = (
    api(9, "OffsetFetch", (1, 9), 6, t.OffsetFetchRequest, t.OffsetFetchResponse, offset_fetch),
    api(47, "OffsetDelete", (0, 0), None, t.OffsetDeleteRequest, t.OffsetDeleteResponse, offset_delete,
        errors=GROUP_ERRORS),
)  # fmt: skip
