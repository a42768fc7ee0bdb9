"""`GET /v1/topics/{name}/lookup`: paginated secondary index lookups, one partition at a time."""

from __future__ import annotations

import asyncio
from functools import partial
from itertools import chain
from typing import Any

from aiohttp import web

from flyq.gateway.dispatcher import RequestDispatcher, partition_of
from flyq.gateway.responses import json_response
from flyq.gateway.rest.browsing import document, json_size
from flyq.host.filesystem import Buffer
from flyq.model.errors import CorruptBatch, InvalidRequest, error_from_code
from flyq.model.limits import MAX_BATCH_BYTES, MAX_LOOKUP_HITS, MAX_LOOKUP_VALUE, MIB
from flyq.model.messages import core as m
from flyq.model.messages.lookup import ALL_FOUND, FROM_EDGE, LookupPartition, LookupRequest
from flyq.protocol import apis
from flyq.records import budget
from flyq.records.header import ALL_FORMATS, iter_headers
from flyq.records.message import StoredRecord
from flyq.records.slices import open_slices, whole

_SECONDS = 2.0
"""After this time, a partial page is returned with a cursor."""
_PAGE_BYTES = 8 * MIB
"""The size limit of a page's JSON. The last record may exceed it."""
_CUT_BYTES = MIB
"""Fields are truncated to this size if a compressed record alone would exceed a page."""
_CONTROL = bytes(range(32))
_AT_ONCE = 4


class RestLookup:
    """Handles index lookups."""

    def __init__(self, ask: RequestDispatcher) -> None:
        self._ask = ask
        self._gate = asyncio.Semaphore(_AT_ONCE)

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
        room = _PAGE_BYTES
        while at < len(numbers):
            template.partitions = [LookupPartition(topic.topic_id, numbers[at], start)]
            template.limit = limit - len(records)
            async with self._gate:
                found, payload = await self._ask(request, apis.LOOKUP, template)
                result = found.partitions[0]
                if result.error:
                    raise error_from_code(result.error, result.message, result.details)
                taken, room = await _documents(result.offsets, payload, room)
            records += [{"topic": topic.name, "partition": numbers[at], **record} for record in taken]
            if len(taken) < len(result.offsets):
                start = result.offsets[len(taken)] + int(template.newest_first)
                break
            if result.next == ALL_FOUND:
                at, start = at + 1, FROM_EDGE
            else:
                start = result.next
            if len(records) >= limit or room <= 0 or loop.time() >= deadline:
                break
        cursor = f"{numbers[at]}:{start}" if at < len(numbers) else ""
        return json_response({"records": records, "cursor": cursor})

    async def _topic(self, request: web.Request) -> Any:
        name = request.match_info["name"][:255]
        found, _ = await self._ask(request, apis.METADATA, m.MetadataRequest(topics=[name]))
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
    """Parse a cursor into an index of `numbers` and the offset at which to continue."""
    if not text:
        return 0, FROM_EDGE
    partition, _, start = text.partition(":")
    if partition not in map(str, numbers) or not (start == "-1" or (start.isascii() and start.isdigit())):
        raise InvalidRequest("`cursor` must come from the previous response")
    if len(start) > 18:
        raise InvalidRequest("`cursor` has no valid offset")
    return numbers.index(int(partition)), int(start)


async def _documents(offsets: list[int], payload: Buffer, room: int) -> tuple[list[dict[str, Any]], int]:
    """Return as many matches as fit in `room` bytes, and the room left. `payload` is in the order of `offsets`."""
    found: list[dict[str, Any]] = []
    while len(found) < len(offsets) and room > 0:
        taken, room = await budget.run(None, partial(_take, offsets[len(found) :], payload, room))
        if not taken:
            raise CorruptBatch(f"the lookup response has no record at offset {offsets[len(found)]}")
        found += taken
    return found, room


def _take(offsets: list[int], payload: Buffer, room: int) -> tuple[list[dict[str, Any]], int]:
    """Decode matches until `room` is used up or `_PAGE_BYTES` of batches were decoded. Also return the room left."""
    found: list[dict[str, Any]] = []
    decoded = 0
    for at, header in iter_headers(payload):
        wanted = [offset for offset in offsets[len(found) :] if header.base_offset <= offset < header.next_offset]
        if not wanted:
            continue
        with open_slices(memoryview(payload)[at : at + header.size], header) as slices:
            for record in slices.records_at(wanted):
                found.append(
                    document(record, _CUT_BYTES if header.codec and _exceeds_page(record) else MAX_BATCH_BYTES)
                )
                if (room := room - json_size(found[-1])) <= 0:
                    return found, room
            if (decoded := decoded + slices.size) >= _PAGE_BYTES:
                break
    return found, room


def _exceeds_page(record: StoredRecord) -> bool:
    """Estimate whether a record's JSON alone would exceed a page. A control character takes six bytes in JSON."""
    room = _PAGE_BYTES
    headers = (field for name, value in record.headers for field in (name.encode(), value))
    for field in chain((record.key, record.value), headers):
        data = whole(field or b"")
        if len(data) > room:
            return True
        room -= 100 + 6 * len(data) - 5 * len(bytes(data).translate(None, _CONTROL))
    return room < 0
