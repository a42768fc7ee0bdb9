"""OffsetCommit, OffsetFetch and OffsetDelete."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from functools import partial

from flyq.kafka.api import Api, api
from flyq.kafka.commit_request import read_commit
from flyq.kafka.errors import Code, kafka_code
from flyq.kafka.handlers.group_common import GROUP_ERRORS, by_topic, group_id, optional_bytes, text, with_loop_yields
from flyq.kafka.replies import Body, Result, when_replied
from flyq.kafka.services import run_service
from flyq.kafka.session import Call
from flyq.kafka.tables import group_offsets as t
from flyq.kafka.tables.transactions import TxnCommitTopic
from flyq.kafka.wire import INT32, Reader, pack_length, pack_string
from flyq.model.errors import FlyqError, GroupFull, NotAuthorized, UnstableOffset
from flyq.model.limits import MAX_ASSIGNED_PARTITIONS, MAX_INSTANCE_ID, MAX_MEMBER_ID
from flyq.model.messages.kafka_group import (
    DeleteOffsetsRequest,
    KafkaCommitRequest,
    KafkaOffsetsRequest,
    NamedOffset,
    NamedOffsetsResponse,
)
from flyq.model.request import Reply

_RESULT = struct.Struct(">ih")
"""Partition and error code."""
_PARTITION_ERRORS = {
    **GROUP_ERRORS,
    NotAuthorized: Code.TOPIC_AUTHORIZATION_FAILED,
    GroupFull: Code.INVALID_COMMIT_OFFSET_SIZE,
    UnstableOffset: Code.UNSTABLE_OFFSET_COMMIT,
}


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


def offset_commit(call: Call, reader: Reader) -> Result:
    """Commit offsets. Commits are frequent, so the messages are read and written directly, and no task is needed."""
    group, generation, member, instance, offsets, success = read_commit(reader, call.version)
    try:
        # Truncate an overlong id, so that the error is an unknown member and not an invalid request.
        message = KafkaCommitRequest(
            group_id(group), offsets, member.encode()[:MAX_MEMBER_ID], generation, optional_bytes(instance)
        )
        # The wire format keeps every other field within the limits of its type.
        is_valid = len(offsets) <= MAX_ASSIGNED_PARTITIONS and len(message.instance or b"") <= MAX_INSTANCE_ID
        result = call.execute(message) if is_valid else call.check_and_execute(message)
    except FlyqError as error:
        return _refuse_commit(offsets, call, error)
    return when_replied(call, result, partial(_respond_to_commit, success), partial(_refuse_commit, offsets))


def _respond_to_commit(success: bytes, call: Call, reply: Reply[NamedOffsetsResponse]) -> Body:
    """Encode the results. See `DecodedCommit` for `success`."""
    for result in reply.message.partitions:
        if result.error:
            success = b""
    if not success:
        return _commit_response(call, reply.message.partitions)
    return [INT32.pack(call.throttle_ms()) + success if call.version >= 3 else success]


def _refuse_commit(offsets: list[NamedOffset], call: Call, error: FlyqError) -> Body:
    return _commit_response(call, offsets, kafka_code(error, GROUP_ERRORS))


def _commit_response(call: Call, offsets: Iterable[NamedOffset], group_error_code: int = 0) -> Body:
    topics: dict[str, list[bytes]] = {}
    flexible = call.flexible
    no_tags = b"\0" if flexible else b""
    for offset in offsets:
        code = group_error_code or (offset.error and _code(offset))
        topics.setdefault(offset.topic, []).append(_RESULT.pack(offset.partition, code) + no_tags)
    parts = [INT32.pack(call.throttle_ms()) if call.version >= 3 else b"", pack_length(len(topics), flexible)]
    for name, results in topics.items():
        parts += pack_string(name, flexible), pack_length(len(results), flexible), *results, no_tags
    return [b"".join(parts) + no_tags]


def commit_results(offsets: Iterable[NamedOffset], group_error_code: int = 0) -> list[t.TopicResult]:
    results = ((o.topic, t.PartitionResult(o.partition, group_error_code or _code(o))) for o in offsets)
    return [t.TopicResult(*item) for item in by_topic(results).items()]


def _code(offset: NamedOffset) -> Code:
    return kafka_code(offset.error, _PARTITION_ERRORS)


async def offset_fetch(call: Call, request: t.OffsetFetchRequest) -> t.OffsetFetchResponse:
    if call.version >= 8:
        # Each group is read once, so that a request cannot inflate the response by repeating a group id.
        queries = {query.group_id: query for query in request.groups}
        return t.OffsetFetchResponse(
            groups=[
                await _fetch(call, query, request.require_stable) async for query in with_loop_yields(queries.values())
            ]
        )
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
    # Repeat the group's error for each partition. Otherwise a client that checks only the partitions would conclude
    # that nothing is committed, and reset its position.
    results = (
        (o.topic, t.PartitionOffset(o.partition, o.offset, o.leader_epoch, text(o.metadata), code or _code(o)))
        for o in offsets
    )
    return t.GroupOffsets(query.group_id, [t.TopicOffsets(*item) for item in by_topic(results).items()], code)


async def offset_delete(call: Call, request: t.OffsetDeleteRequest) -> t.OffsetDeleteResponse:
    offsets = [NamedOffset(topic=x.name, partition=p.partition_index) for x in request.topics for p in x.partitions]
    deleted = await run_service(call, DeleteOffsetsRequest(group_id(request.group_id), offsets), NamedOffsetsResponse)
    return t.OffsetDeleteResponse(topics=commit_results(deleted.partitions))


# The first arguments are the API key, the name, the supported versions and the first flexible version.
APIS = (
    Api(8, "OffsetCommit", (2, 9), 8, t.OffsetCommitRequest, t.OffsetCommitResponse, offset_commit, pipelined=True),
    api(9, "OffsetFetch", (1, 9), 6, t.OffsetFetchRequest, t.OffsetFetchResponse, offset_fetch),
    api(47, "OffsetDelete", (0, 0), None, t.OffsetDeleteRequest, t.OffsetDeleteResponse, offset_delete,
        errors=GROUP_ERRORS),
)  # fmt: skip
