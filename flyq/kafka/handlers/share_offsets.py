"""DescribeShareGroupOffsets, AlterShareGroupOffsets and DeleteShareGroupOffsets."""

from __future__ import annotations

from flyq.kafka.api import api
from flyq.kafka.codec import NO_UUID
from flyq.kafka.errors import kafka_code
from flyq.kafka.handlers.group_common import GROUP_ERRORS, by_topic, group_id, read_groups
from flyq.kafka.services import offsets_at_leaders, run_service
from flyq.kafka.session import Call
from flyq.kafka.tables import share_groups as t
from flyq.model.errors import FlyqError
from flyq.model.limits import MAX_PARTITIONS_PER_REQUEST
from flyq.model.messages import kafka_group as k
from flyq.model.messages.core import AT_EARLIEST, AT_LATEST, OffsetQuery
from flyq.model.security import Operation, ResourceKind


async def describe(call: Call, request: t.DescribeShareGroupOffsetsRequest) -> t.DescribeShareGroupOffsetsResponse:
    queries = {query.group_id: query for query in request.groups}
    groups = await read_groups(lambda query: _group_offsets(call, query), queries.values())
    return t.DescribeShareGroupOffsetsResponse(0, groups)


async def _group_offsets(call: Call, query: t.GroupQuery) -> t.GroupOffsets:
    wanted = dict.fromkeys((topic.topic_name, number) for topic in query.topics or () for number in topic.partitions)
    named = None if query.topics is None else [k.NamedOffset(topic=name, partition=number) for name, number in wanted]
    try:
        message = k.KafkaOffsetsRequest(group_id(query.group_id), named, share=True)
        found = (await run_service(call, message, k.NamedOffsetsResponse)).partitions
    except FlyqError as error:
        return t.GroupOffsets(query.group_id, (), kafka_code(error, GROUP_ERRORS), error.message)
    lags = await _lags(call, [p for p in found if isinstance(p, k.ShareOffset)]) if call.version >= 1 else {}

    def result(p: k.NamedOffset) -> t.PartitionOffset:
        lag = lags.get((p.topic, p.partition), -1)
        return t.PartitionOffset(p.partition, p.offset, max(0, p.leader_epoch), lag, kafka_code(p.error))

    topics = by_topic((p.topic, result(p)) for p in found)
    return t.GroupOffsets(query.group_id, [t.TopicOffsets(name, _uuid(call, name), topics[name]) for name in topics])


async def _lags(call: Call, offsets: list[k.ShareOffset]) -> dict[tuple[str, int], int]:
    """Return the lag (Q12) of each partition whose leader responds."""
    lags, step = {}, MAX_PARTITIONS_PER_REQUEST // 2
    for position in range(0, len(offsets), step):
        chunk = offsets[position : position + step]
        queries = [OffsetQuery(p.topic_id, p.partition, at) for p in chunk for at in (AT_EARLIEST, AT_LATEST)]
        try:
            bounds = await offsets_at_leaders(call, queries)
        except FlyqError:
            continue
        for p, start, end in zip(chunk, bounds[::2], bounds[1::2], strict=True):
            if not (start.error or end.error):
                lags[p.topic, p.partition] = max(0, end.offset - max(p.next, start.offset)) + p.unfinished
    return lags


async def alter(call: Call, request: t.AlterShareGroupOffsetsRequest) -> t.AlterShareGroupOffsetsResponse:
    offsets = [
        k.NamedOffset(topic=topic.topic_name, partition=p.partition_index, offset=p.start_offset)
        for topic in request.topics
        for p in topic.partitions
    ]
    altered = await run_service(
        call, k.AlterShareOffsetsRequest(group_id(request.group_id), offsets), k.NamedOffsetsResponse
    )
    topics = by_topic((p.topic, t.AlteredPartition(p.partition, kafka_code(p.error))) for p in altered.partitions)
    results = [t.AlteredTopic(name, _uuid(call, name), topics[name]) for name in topics]
    return t.AlterShareGroupOffsetsResponse(responses=results)


async def delete(call: Call, request: t.DeleteShareGroupOffsetsRequest) -> t.DeleteShareGroupOffsetsResponse:
    topics = [k.NamedOffset(topic=topic.topic_name) for topic in request.topics]
    deleted = await run_service(
        call, k.DeleteShareOffsetsRequest(group_id(request.group_id), topics), k.NamedOffsetsResponse
    )
    results = [
        t.DeletedTopic(p.topic, NO_UUID if p.error else _uuid(call, p.topic), kafka_code(p.error), p.message or None)
        for p in deleted.partitions
    ]
    return t.DeleteShareGroupOffsetsResponse(responses=results)


def _uuid(call: Call, topic: str) -> bytes:
    topic_id = call.broker.topic_id(topic) if call.allows(Operation.DESCRIBE, ResourceKind.TOPIC, topic) else None
    return NO_UUID if topic_id is None else call.broker.topic_uuid(topic_id)


APIS = (
    api(90, "DescribeShareGroupOffsets", (0, 1), 0, t.DescribeShareGroupOffsetsRequest,
        t.DescribeShareGroupOffsetsResponse, describe),
    api(91, "AlterShareGroupOffsets", (0, 0), 0, t.AlterShareGroupOffsetsRequest, t.AlterShareGroupOffsetsResponse,
        alter, errors=GROUP_ERRORS),
    api(92, "DeleteShareGroupOffsets", (0, 0), 0, t.DeleteShareGroupOffsetsRequest, t.DeleteShareGroupOffsetsResponse,
        delete, errors=GROUP_ERRORS),
)  # fmt: skip
