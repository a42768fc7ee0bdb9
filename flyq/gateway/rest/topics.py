"""REST routes for topics, partitions, indexes and brokers. To paginate, pass `next_page` as `?after=`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
from aiohttp import web

from flyq.gateway.dispatcher import RequestDispatcher, broker_of
from flyq.gateway.query import flag
from flyq.gateway.responses import json_response, message_to_dict, problem_fields
from flyq.gateway.rest.clients import RestClients
from flyq.gateway.rest.cluster import RestCluster
from flyq.gateway.rest.dead_letters import RestDeadLetters
from flyq.gateway.rest.decoding import NO_SCHEMAS, Schemas
from flyq.gateway.rest.groups import RestGroups
from flyq.gateway.rest.health import RestHealth
from flyq.gateway.rest.lookup import RestLookup
from flyq.gateway.rest.records import RestRecords
from flyq.gateway.rest.subjects import subject_routes
from flyq.gateway.rest.transactions import RestTransactions
from flyq.model.errors import FlyqError, InvalidRequest, NotLeader, error_from_code
from flyq.model.limits import MAX_TOPICS_PER_REQUEST
from flyq.model.messages import cluster as c
from flyq.model.messages import compaction as k
from flyq.model.messages import core as m
from flyq.model.messages import index as i
from flyq.model.reports.setting_text import changed_first, readable_value
from flyq.protocol import apis
from flyq.protocol.apis import Api, Q, R
from flyq.protocol.request import Handler

_INDEX_PAGE = 250
"""Partitions per page of indexes. This many fit into one response even with the maximum number of indexed fields."""


class Rest:
    """The handlers of `/v1/...`."""

    def __init__(
        self,
        handler: Handler,
        wall_ms: Callable[[], int],
        can_describe_cluster: Callable[[web.Request], bool],
        schemas: Schemas = NO_SCHEMAS,
    ) -> None:
        self._dispatcher = RequestDispatcher(handler, can_describe_cluster)
        self._parts = (
            RestCluster(self._dispatcher),
            RestHealth(self._dispatcher),
            RestDeadLetters(self._dispatcher, wall_ms, schemas),
            RestGroups(self._dispatcher, wall_ms),
            RestTransactions(self._dispatcher),
            RestClients(self._dispatcher),
            RestLookup(self._dispatcher, schemas),
            RestRecords(self._dispatcher, wall_ms, schemas),
        )

    def routes(self) -> list[web.RouteDef]:
        return [
            web.get("/v1/topics", self.topics),
            web.get("/v1/topics/{name}", self.topic),
            web.get("/v1/topics/{name}/partitions", self.topic_partitions),
            web.get("/v1/topics/{name}/partitions/health", self.topic_health),
            web.get("/v1/topics/{name}/indexes", self.topic_indexes),
            web.get("/v1/partitions", self.partitions),
            web.get("/v1/partitions/health", self.partitions_health),
            web.get("/v1/compaction", self.compaction),
            web.get("/v1/brokers", self.brokers),
            *subject_routes(self._dispatcher),
            *(route for part in self._parts for route in part.routes()),
        ]

    async def topics(self, request: web.Request) -> web.Response:
        """List topics, with their numbers of total, leaderless and under-replicated partitions."""
        message = m.MetadataRequest(after=_after(request))
        found = await self._dispatch(request, apis.METADATA, message)
        topics = [
            {
                "name": topic.name,
                "topic_id": topic.topic_id,
                "partitions": len(topic.partitions),
                "replicas": max((len(p.replicas) - len(p.adding) for p in topic.partitions), default=0),
                "leaderless": sum(p.leader is None for p in topic.partitions),
                "under_replicated": sum(len(p.isr) < len(p.replicas) - len(p.adding) for p in topic.partitions),
            }
            for topic in found.topics
        ]
        return json_response({"topics": topics, "next_page": found.next_page})

    async def topic(self, request: web.Request) -> web.Response:
        """Describe a topic: its settings with their sources, changed ones first, and its partitions with leaders."""
        topic = await self._topic(request)
        topic.configs = {key: topic.configs[key] for key in changed_first(topic.configs)}
        readable = {key: text for key, it in topic.configs.items() if (text := readable_value(key, it.value))}
        fields = message_to_dict(topic, without=("error", "message", "details"))
        return json_response(fields | {"readable_configs": readable})

    async def _topic(self, request: web.Request) -> m.TopicDescription:
        message = m.DescribeTopicsRequest(topics=[request.match_info["name"][:255]])
        found = await self._dispatch(request, apis.DESCRIBE_TOPICS, message)
        topic = found.topics[0]
        if topic.error:
            raise error_from_code(topic.error, topic.message, topic.details)
        return topic

    async def topic_indexes(self, request: web.Request) -> web.Response:
        """Report the density and unindexed ranges of a topic's indexes on `?broker=` (by default this broker)."""
        topic = await self._topic(request)
        after = _after_partition(request)
        partition_ids = [p.partition for p in topic.partitions if after is None or p.partition > after[1]]
        refs = [m.PartitionRef(topic.topic_id, partition) for partition in partition_ids[:_INDEX_PAGE]]
        message = i.DescribeIndexesRequest(refs)
        found = await self._dispatch(request, apis.DESCRIBE_INDEXES, message, broker=broker_of(request))
        indexes = [message_to_dict(index) for index in found.indexes if index.error != NotLeader.code]
        next_page = [topic.name, refs[-1].partition] if len(partition_ids) > _INDEX_PAGE else None
        return json_response({"indexes": indexes, "next_page": _format_next_page(next_page)})

    async def topic_partitions(self, request: web.Request) -> web.Response:
        """Watermarks, segments, bytes and index state of one topic's partitions."""
        return await self._logs(request, [request.match_info["name"][:255]])

    async def partitions(self, request: web.Request) -> web.Response:
        """Like `topic_partitions`, for all topics or for `?topics=A,B`."""
        return await self._logs(request, _topics(request))

    async def topic_health(self, request: web.Request) -> web.Response:
        """Report the replicas, ISR, follower lag and problems of one topic's partitions."""
        return await self._health(request, [request.match_info["name"][:255]])

    async def partitions_health(self, request: web.Request) -> web.Response:
        """Like `topic_health`, for all topics or for `?topics=A,B`."""
        return await self._health(request, _topics(request))

    async def compaction(self, request: web.Request) -> web.Response:
        """Report the compaction backlog and history of the replicas on `?broker=` (by default this broker).

        `?topic=` selects one topic, and `?compacted=1` only compacted topics.
        """
        topic = request.query.get("topic")
        message = k.DescribeCompactionRequest(
            topics=None if topic is None else [topic[:255]],
            after=_after_partition(request),
            compacted_only=flag(request.query, "compacted"),
        )
        found = await self._dispatch(request, apis.DESCRIBE_COMPACTION, message, broker=broker_of(request))
        partitions = [_with_error(message_to_dict(info)) for info in found.partitions]
        return json_response(
            {
                "bytes_per_second": found.bytes_per_second,
                "partitions": partitions,
                "next_page": _format_next_page(found.next_page),
            }
        )

    async def brokers(self, request: web.Request) -> web.Response:
        """List the brokers with their addresses, and the controller."""
        found = await self._dispatch(request, apis.METADATA, m.MetadataRequest(topics=[]))
        brokers = [message_to_dict(broker) for broker in found.brokers]
        return json_response({"cluster_id": found.cluster_id, "controller": found.controller, "brokers": brokers})

    async def _health(self, request: web.Request, topics: list[str] | None) -> web.Response:
        message = c.DescribePartitionsRequest(
            topics=topics,
            after=_after_partition(request),
            led_only=flag(request.query, "led"),
            unhealthy_only=flag(request.query, "unhealthy"),
        )
        found = await self._dispatch(request, apis.DESCRIBE_PARTITIONS, message)
        if flag(request.query, "leaders"):
            await self._update_from_leaders(request, message, found)
        partitions = [_partition_health(state) for state in found.partitions]
        return json_response(
            {"index": found.index, "partitions": partitions, "next_page": _format_next_page(found.next_page)}
        )

    async def _update_from_leaders(
        self, request: web.Request, message: c.DescribePartitionsRequest, page: c.DescribePartitionsResponse
    ) -> None:
        """Replace each row of `page` with the row from the partition's leader, if the leader is remote and responds."""
        # The high watermark is -1 in the rows of partitions that another broker leads.
        leaders = sorted(
            {state.leader for state in page.partitions if state.leader is not None and state.high_watermark < 0}
        )
        leader_request = msgspec.structs.replace(message, led_only=True)
        responses = await self._dispatcher.broadcast(request, apis.DESCRIBE_PARTITIONS, leader_request, leaders)
        leader_rows = {
            (state.topic_id, state.partition): state
            for response in responses.values()
            if not isinstance(response, FlyqError)
            for state in response.partitions
        }
        for position, state in enumerate(page.partitions):
            newer = leader_rows.get((state.topic_id, state.partition))
            if newer is not None and newer.leader_epoch >= state.leader_epoch:
                page.partitions[position] = newer

    async def _logs(self, request: web.Request, topics: list[str] | None) -> web.Response:
        message = m.DescribeLogsRequest(
            topics=topics, after=_after_partition(request), segments=flag(request.query, "segments")
        )
        found = await self._dispatch(request, apis.DESCRIBE_LOGS, message)
        return json_response(
            {"partitions": [_log(info) for info in found.partitions], "next_page": _format_next_page(found.next_page)}
        )

    async def _dispatch(self, request: web.Request, api: Api[Q, R], message: Q, *, broker: int | None = None) -> R:
        return (await self._dispatcher(request, api, message, broker=broker))[0]


def _topics(request: web.Request) -> list[str] | None:
    names = request.query.get("topics")
    if names is None:
        return None
    found = [name[:255] for name in names.split(",") if name]
    if len(found) > MAX_TOPICS_PER_REQUEST:
        raise InvalidRequest(f"`topics` lists {len(found)} topics; at most {MAX_TOPICS_PER_REQUEST} are allowed")
    return found


def _format_next_page(after: list[Any] | None) -> str:
    return "" if after is None else f"{after[0]}:{after[1]}"


def _after(request: web.Request) -> str:
    after = request.query.get("after", "")
    if len(after) > 255:
        raise InvalidRequest("`after` exceeds the maximum length of a topic name")
    return after


def _partition_health(state: c.PartitionDescription) -> dict[str, Any]:
    problems = [problem_fields(problem.kind, problem.reason) for problem in state.problems]
    return {**message_to_dict(state), "problems": problems, "healthy": not problems}


def _after_partition(request: web.Request) -> list[Any] | None:
    after = request.query.get("after")
    if not after:
        return None
    topic, _, partition = after.rpartition(":")
    if not topic or not (partition.isascii() and partition.isdigit() and len(partition) <= 10):
        raise InvalidRequest("`after` must be TOPIC:PARTITION, the `next_page` of the previous response")
    return [topic[:255], int(partition)]


def _with_error(found: dict[str, Any]) -> dict[str, Any]:
    """Nest a partition's error fields under "error", or remove them if there is no error."""
    error, message, details = found.pop("error"), found.pop("message"), found.pop("details")
    return {**found, "error": {"code": error, "message": message, "details": details}} if error else found


def _log(info: m.LogInfo) -> dict[str, Any]:
    """Group a log's fields for display. The offsets are named as in `flyq admin partitions`."""
    absent = ("local_start_offset", "remote_end_offset", "remote_size") if info.local_start_offset < 0 else ()
    fields = _with_error(message_to_dict(info, absent))
    error = fields.pop("error", None)
    watermarks = {
        "low": fields.pop("log_start_offset"),
        "high": fields.pop("high_watermark"),
        "log_end": fields.pop("log_end_offset"),
        "flushed": fields.pop("flushed_offset"),
    }
    index = {key.removeprefix("index_"): fields.pop(key) for key in list(fields) if key.startswith("index_")}
    found = {**fields, "watermarks": watermarks, "index": index}
    if not found["segments"]:
        del found["segments"]
    if error:
        found["error"] = error
    return found
