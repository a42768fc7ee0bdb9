"""`GET /v1/topics/{name}/records`: a page of records from an offset or time, in either direction.

Partitions are fetched from their leaders and merged by timestamp. A page is limited in records, bytes and time.
"""

from __future__ import annotations

import asyncio
import heapq
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from aiohttp import web

from flyq.gateway.dispatcher import RequestDispatcher, number, partition_of
from flyq.gateway.responses import json_response
from flyq.gateway.rest.browsing import Filter, Page, PageRequest, json_size, take, take_before
from flyq.host.filesystem import Buffer
from flyq.model.errors import InvalidRequest, UsageError, error_from_code
from flyq.model.limits import KIB, MIB
from flyq.model.messages import core as m
from flyq.model.times import parse_time_ms
from flyq.protocol import apis
from flyq.records import budget
from flyq.records.header import ALL_FORMATS

MOST_RECORDS = 500
MOST_PARTITIONS = 64
MOST_BYTES = MIB
"""A longer key or value is truncated, and its full size is reported."""
_SECONDS = 1.5
"""After this time a partial page is returned, because a filter may match nothing in a long log."""
_AT_ONCE = 2
"""The most requests served concurrently, and also the most partitions that one request reads concurrently."""
_RESPONSE_BYTES = 8 * MIB
"""The size limit of the records' JSON, over all partitions. A single record may exceed it."""
_READ_BYTES = 256 * KIB
_TIME = 2**53


class _ReadRange(NamedTuple):
    """A partition, its readable range from `low` to `high`, and the offset `at` which reading starts."""

    topic_id: int
    partition: int
    low: int
    high: int
    at: int


class RestRecords:
    """Handles requests to browse a topic's records."""

    def __init__(self, ask: RequestDispatcher, wall_ms: Callable[[], int]) -> None:
        self._ask = ask
        self._wall_ms = wall_ms
        self._gate = asyncio.Semaphore(_AT_ONCE)

    def routes(self) -> list[web.RouteDef]:
        return [web.get("/v1/topics/{name}/records", self.records)]

    async def records(self, request: web.Request) -> web.Response:
        """Return a page of records.

        Query: `from=start|end|OFFSET|@MS`, `backwards=1`, `partition=N,N`, `limit`, `cut`, `key`, `header=NAME=VALUE`
        and `value`. To continue, pass the previous response's `cursor` instead of `from`. With `backwards`, the
        records below `from` are returned, newest first.
        """
        query = request.query
        limit = number(query.get("limit", "50"), "limit", 1, MOST_RECORDS)
        cut = number(query.get("cut", str(MOST_BYTES)), "cut", 0, MOST_BYTES)
        wanted = PageRequest(limit, cut, Filter.of(query))
        backwards = query.get("backwards") in ("1", "true")
        places = await self._places(request, query.get("from", "end" if backwards else "start"))
        async with self._gate:
            pages = await self._pages(request, places, wanted, backwards)
        records, following = _merged(places, pages, limit, backwards)
        name = request.match_info["name"]
        return json_response(
            {
                "topic": name,
                "partitions": [
                    {"partition": place.partition, "low": place.low, "high": place.high} for place in places
                ],
                "records": [{"topic": name, **record} for record in records],
                "cursor": ",".join(f"{place.partition}:{at}" for place, at in zip(places, following, strict=True)),
                "more": any(
                    at > place.low if backwards else at < place.high
                    for place, at in zip(places, following, strict=True)
                ),
            }
        )

    async def _pages(
        self, request: web.Request, places: list[_ReadRange], wanted: PageRequest, backwards: bool
    ) -> list[Page]:
        """Read the partitions, keeping only the records that can still be in the response."""
        loop = asyncio.get_running_loop()
        until = loop.time() + _SECONDS
        pages = [Page([], place.at, 0) for place in places]
        unread = enumerate(places)
        step: Callable[[Buffer, Page, PageRequest, int], Page] = take_before if backwards else take

        async def read() -> None:
            for at, place in unread:
                page, end = pages[at], place.low if backwards else place.high
                while page.next != end and not page.is_full(wanted) and loop.time() < until:
                    data = await self._fetch(request, place, page.next, backwards=backwards)
                    if not len(data):
                        break
                    page = await budget.run(None, partial(step, data, page, wanted, end))
                pages[at] = page
                if sum(page.size for page in pages) > _RESPONSE_BYTES:
                    pages[:] = _truncated(places, pages, wanted.limit, backwards)

        await asyncio.gather(*(read() for _ in range(_AT_ONCE)))
        return pages

    async def _fetch(self, request: web.Request, place: _ReadRange, offset: int, *, backwards: bool = False) -> Buffer:
        part = m.FetchPartition(place.topic_id, place.partition, offset, _READ_BYTES)
        fetch = m.FetchRequest([part], 0, backwards=backwards, formats=ALL_FORMATS)
        found, data = await self._ask(request, apis.FETCH, fetch)
        result = found.partitions[0]
        if result.error:
            raise error_from_code(result.error, result.message, result.details)
        return data

    async def _places(self, request: web.Request, start: str) -> list[_ReadRange]:
        """Return the requested partitions, each with the offset that `start` or the cursor resolves to."""
        name = request.match_info["name"][:255]
        found, _ = await self._ask(request, apis.METADATA, m.MetadataRequest(topics=[name]))
        topic = found.topics[0]
        if topic.error:
            raise error_from_code(topic.error, topic.message, topic.details)
        cursor = _cursor(request.query.get("cursor", ""), len(topic.partitions))
        chosen = [*cursor] or _partitions(request.query.get("partition", ""), name, len(topic.partitions))
        questions = [m.AT_EARLIEST, m.AT_LATEST]
        if start.startswith("@"):
            questions.append(_time(start[1:], self._wall_ms()))
        message = m.ListOffsetsRequest([m.OffsetQuery(topic.topic_id, p, at) for p in chosen for at in questions])
        offsets, _ = await self._ask(request, apis.LIST_OFFSETS, message)
        for result in offsets.partitions:
            if result.error:
                raise error_from_code(result.error, result.message, result.details)
        places = []
        for at, partition in enumerate(chosen):
            low, high, *more = (r.offset for r in offsets.partitions[at * len(questions) : (at + 1) * len(questions)])
            begin = cursor[partition] if cursor else _offset(start, low, high, more)
            places.append(_ReadRange(topic.topic_id, partition, low, high, min(max(begin, low), high)))
        return places


def _time(text: str, now_ms: int) -> int:
    """Parse the time in `from=@...`. A bare number is always milliseconds, so that any record timestamp works."""
    if text.isdigit():
        return number(text, "from=@", 0, _TIME)
    try:
        return parse_time_ms(text, now_ms)
    except UsageError as error:
        raise InvalidRequest(f"from=@: {error.message}") from None


def _offset(text: str, low: int, high: int, by_time: list[int]) -> int:
    if by_time:
        return high if by_time[0] < 0 else by_time[0]
    if text in ("start", "end"):
        return low if text == "start" else high
    if not text.isdigit():
        raise InvalidRequest("`from` must be start, end, an offset or @TIME")
    return number(text, "from", 0, 2**63 - 1)


def _partitions(text: str, topic: str, count: int) -> list[int]:
    """Parse a comma-separated list of partitions. An empty list selects all."""
    chosen = [partition_of(part, topic, count) for part in text.split(",") if part] or list(range(count))
    if len(chosen) > MOST_PARTITIONS:
        raise InvalidRequest(f"{len(chosen)} partitions are too many for one page; select some with `partition=0,1`")
    return list(dict.fromkeys(chosen))


def _cursor(text: str, count: int) -> dict[int, int]:
    """Parse a cursor into the offset at which each partition continues."""
    found: dict[int, int] = {}
    parts = text.split(",") if text else []
    if len(parts) > MOST_PARTITIONS:
        raise InvalidRequest(f"the cursor has {len(parts)} partitions, but a page can have at most {MOST_PARTITIONS}")
    for part in parts:
        partition, _, offset = part.partition(":")
        found[number(partition, "cursor", 0, count - 1)] = number(offset, "cursor", 0, 2**63 - 1)
    return found


def _merged(
    places: list[_ReadRange], pages: list[Page], limit: int, backwards: bool
) -> tuple[list[dict[str, Any]], list[int]]:
    """Merge the pages by timestamp, keeping offset order within each partition.

    Return the first `limit` records, and the offset at which each partition continues.
    """
    way = -1 if backwards else 1
    lists = ([(way * r["timestamp"], at, r) for r in page.records] for at, page in enumerate(pages))
    chosen = [item for _, item in zip(range(limit), heapq.merge(*lists, key=lambda item: item[0]), strict=False)]
    taken = Counter(at for _, at, _ in chosen)
    following = []
    for at, (place, page) in enumerate(zip(places, pages, strict=True)):
        if taken[at] == len(page.records):
            following.append(page.next)
        elif taken[at]:
            following.append(page.records[taken[at] - 1]["offset"] + (not backwards))
        else:
            following.append(place.at)
    return [{"partition": places[at].partition, **record} for _, at, record in chosen], following


def _truncated(places: list[_ReadRange], pages: list[Page], limit: int, backwards: bool) -> list[Page]:
    """Drop the records that come last in the merged order, until the rest fits into a response."""
    count = size = 0
    sizes: Counter[int] = Counter()
    for record in _merged(places, pages, limit, backwards)[0]:
        own = json_size(record)
        if count and size + own > _RESPONSE_BYTES:
            break
        count, size = count + 1, size + own
        sizes[record["partition"]] += own
    records, following = _merged(places, pages, count, backwards)
    taken = Counter(record["partition"] for record in records)
    return [
        Page(page.records[: taken[place.partition]], at, sizes[place.partition])
        for place, page, at in zip(places, pages, following, strict=True)
    ]
