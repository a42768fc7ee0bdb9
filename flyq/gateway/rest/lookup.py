"""`GET /v1/topics/{name}/lookup`: paginated secondary index lookups, one partition at a time."""

from __future__ import annotations

import asyncio
from typing import Any

from aiohttp import web

from flyq.gateway.dispatcher import RequestDispatcher, partition_of
from flyq.gateway.responses import json_response
from flyq.host.filesystem import Buffer
from flyq.model.errors import InvalidRequest, error_from_code
from flyq.model.limits import MAX_LOOKUP_HITS, MAX_LOOKUP_VALUE
from flyq.model.messages import core as m
from flyq.model.messages.lookup import ALL_FOUND, FROM_EDGE, LookupPartition, LookupRequest, LookupResponse
from flyq.protocol import apis
from flyq.records.header import ALL_FORMATS
from flyq.records.json_form import json_bytes, json_headers
from flyq.records.reader import read_records

_SECONDS = 2.0
"""Then the page is given as it is, with a cursor."""


class RestLookup:
    """The handler is `find`. `ask` sends a request through the pipeline and gives back answer and payload."""

    def __init__(self, ask: RequestDispatcher) -> None:
        self._ask = ask

    def routes(self) -> list[web.RouteDef]:
        return [web.get("/v1/topics/{name}/lookup", self.find)]

    async def find(self, request: web.Request) -> web.Response:
        """`?field=&value=[&prefix=1][&order=newest|oldest][&limit=][&partition=][&cursor=]`."""
        query = request.query
        topic = await self._topic(request)
        template, only = _template(query), query.get("partition")
        numbers = [part.partition for part in topic.partitions]
        if only is not None:
            numbers = [partition_of(only, topic.name, len(numbers))]
        at, start = _cursor(query.get("cursor", ""), numbers)
        loop = asyncio.get_running_loop()
        limit, deadline = template.limit, loop.time() + _SECONDS
        records: list[dict[str, Any]] = []
        while at < len(numbers):
            template.partitions = [LookupPartition(topic.topic_id, numbers[at], start)]
            template.limit = limit - len(records)
            found, payload = await self._ask(request, apis.LOOKUP, template, LookupResponse)
            result = found.partitions[0]
            if result.error:
                raise error_from_code(result.error, result.message, result.details)
            records += _documents(topic.name, numbers[at], result.offsets, payload)
            if result.next == ALL_FOUND:
                at, start = at + 1, FROM_EDGE
            else:
                start = result.next
            if len(records) >= limit or loop.time() >= deadline:
                break
        cursor = f"{numbers[at]}:{start}" if at < len(numbers) else ""
        return json_response({"records": records, "cursor": cursor})

    async def _topic(self, request: web.Request) -> Any:
        name = request.match_info["name"][:255]
        found, _ = await self._ask(request, apis.METADATA, m.MetadataRequest(topics=[name]), m.MetadataResponse)
        topic = found.topics[0]
        if topic.error:
            raise error_from_code(topic.error, topic.message, topic.details)
        return topic


def _template(query: Any) -> LookupRequest:
    field, value, order = query.get("field", ""), query.get("value"), query.get("order", "newest")
    if not field or len(field) > 255:
        raise InvalidRequest("`field` must be key, header:NAME, json:PATH or cbor:PATH")
    prefix = query.get("prefix") in ("1", "true")
    if value is None and not prefix:
        raise InvalidRequest("`value` is missing")
    data = (value or "").encode("utf-8", "surrogateescape")
    if len(data) > MAX_LOOKUP_VALUE:
        raise InvalidRequest(f"`value` has {len(data)} bytes; {MAX_LOOKUP_VALUE} are allowed")
    if order not in ("newest", "oldest"):
        raise InvalidRequest("`order` must be newest or oldest")
    limit = query.get("limit", "100")
    if not (limit.isascii() and limit.isdigit() and len(limit) < 6 and 1 <= int(limit) <= MAX_LOOKUP_HITS):
        raise InvalidRequest(f"`limit` must be a number from 1 to {MAX_LOOKUP_HITS}")
    return LookupRequest([], field, data, prefix, order == "newest", int(limit), formats=ALL_FORMATS)


def _cursor(text: str, numbers: list[int]) -> tuple[int, int]:
    """Which of the partitions, and where in it."""
    if not text:
        return 0, FROM_EDGE
    partition, _, start = text.partition(":")
    if partition not in map(str, numbers) or not (start == "-1" or (start.isascii() and start.isdigit())):
        raise InvalidRequest("`cursor` must come from the previous response")
    if len(start) > 18:
        raise InvalidRequest("`cursor` has no valid offset")
    return numbers.index(int(partition)), int(start)


def _documents(topic: str, partition: int, offsets: list[int], payload: Buffer) -> list[dict[str, Any]]:
    """In the order of `offsets`, in the form of `flyq consume -f json`."""
    wanted = set(offsets)
    held = {record.offset: record for record in read_records(payload) if record.offset in wanted}
    return [
        {
            "topic": topic,
            "partition": partition,
            "offset": offset,
            "timestamp": held[offset].timestamp,
            "key": json_bytes(held[offset].key),
            "value": json_bytes(held[offset].value),
            "headers": json_headers(held[offset].headers),
        }
        for offset in offsets
    ]
