"""`GET /v1/dead-letters/{name}`: a topic's waiting letters, read with the permissions of the caller."""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from aiohttp import web

from flyq.gateway.dispatcher import RequestDispatcher, number
from flyq.gateway.query import flag
from flyq.gateway.responses import json_response
from flyq.gateway.rest.decoding import Decoding, Schemas, run_decoding
from flyq.gateway.rest.held_back import held_back
from flyq.gateway.rest.letter_list import ListedLetter, Wanted, first_page, newest_waiting, summarize
from flyq.gateway.rest.unavailable import Unavailable
from flyq.gateway.upgrade import peer_of
from flyq.host.concurrency.client_queue import ClientQueue
from flyq.model.dead_letters import DEAD_LETTER_GROUP, Settled, decode_settled, letter_position
from flyq.model.errors import InvalidRequest, error_from_code
from flyq.model.limits import KIB, MIB
from flyq.model.log_start import overtaking_start
from flyq.model.messages import core as m
from flyq.model.messages.offset import OffsetFetchRequest
from flyq.protocol import apis
from flyq.records.header import ALL_FORMATS

MAX_LISTED = 500
MAX_SCANNED = 5_000
_SCAN_BYTES = 32 * MIB
_SCAN_SECONDS = 2.0
_READ_BYTES = 256 * KIB
_MAX_CONCURRENT = 2
_OFFSETS_TIMEOUT_MS = 3_000


async def settled_letters(dispatch: RequestDispatcher, request: web.Request, topic_id: int) -> Mapping[int, Settled]:
    """Return the state of each partition of a dead-letter topic. Raises `FlyqError`."""
    found, _ = await dispatch(
        request, apis.OFFSET_FETCH, OffsetFetchRequest(DEAD_LETTER_GROUP, None, _OFFSETS_TIMEOUT_MS)
    )
    states: dict[int, Settled] = defaultdict(Settled)
    for entry in found.partitions:
        if entry.topic_id == topic_id:
            if entry.error:
                raise error_from_code(entry.error, entry.message, entry.details)
            states[entry.partition] = decode_settled(entry.offset, entry.metadata)
    return states


class RestDeadLetters:
    """Handles requests to list waiting letters."""

    def __init__(self, dispatch: RequestDispatcher, wall_ms: Callable[[], int], schemas: Schemas) -> None:
        self._schemas = schemas
        self._dispatch = dispatch
        self._wall_ms = wall_ms
        self._queue = ClientQueue("listings of dead letters", _MAX_CONCURRENT)

    def routes(self) -> list[web.RouteDef]:
        return [web.get("/v1/dead-letters/{name}", self.letters)]

    async def letters(self, request: web.Request) -> web.Response:
        """Count the waiting letters by name and error, and list the newest. Accepts a limit, a cursor and filters."""
        query = request.query
        limit, ends = number(query.get("limit", "100"), "limit", 1, MAX_LISTED), _parse_cursor(query.get("cursor"))
        topic = await self._dispatch.topic(request)
        settled = await settled_letters(self._dispatch, request, topic.topic_id)
        has_state = bool(settled)
        scan = _Scan(self._dispatch, request, topic.topic_id, settled)
        await scan.find_ranges(len(topic.partitions), ends)
        available = (it for it in range(len(topic.partitions)) if it not in scan.unavailable)
        held = await held_back(self._dispatch, request, topic.topic_id, available)
        decoding = self._schemas.decoding_for(request)
        async with self._queue.turn(peer_of(request)):
            await scan.read(decoding)
        is_ordinary = bool(scan.letters) and not has_state and not any(it.source_topic for it in scan.letters)
        letters = [] if is_ordinary else scan.letters
        unread = {} if is_ordinary else {partition: offsets.stop for partition, offsets in scan.unread}
        summary = await asyncio.to_thread(_summary, letters, unread, query, limit, self._wall_ms())
        if decoding is not None:
            decoding.name_schemas(summary["letters"], topic.name)
        flags = {"more": bool(unread), "is_ordinary_topic": is_ordinary}
        return json_response({"topic": topic.name, **summary, **flags, **scan.unavailable.fields(), **held})


def _summary(
    letters: Sequence[ListedLetter], unread: Mapping[int, int], query: Mapping[str, str], limit: int, now_ms: int
) -> dict[str, Any]:
    """An empty filter selects the letters without a name, an error or a message."""
    given = {"name": query.get("name"), "error_type": query.get("error_type"), "message": query.get("message")}
    filters = {field: text for field, text in given.items() if text is not None}
    matching = [it for it in letters if all((getattr(it, field) or "") == text for field, text in filters.items())]
    page, ends = first_page(matching, unread, limit)
    return summarize(letters, now_ms) | {
        "matching": len(matching),
        "letters": [letter.row(now_ms) for letter in page],
        "cursor": ",".join(f"{partition}:{end}" for partition, end in sorted(ends.items())) or None,
        **({"ids": [f"{it.partition}:{it.offset}" for it in matching]} if flag(query, "ids") else {}),
    }


def _parse_cursor(cursor: str | None) -> dict[int, int] | None:
    """Return the offset below which to read each partition that has older letters."""
    try:
        return dict(map(letter_position, cursor.split(","))) if cursor else None
    except InvalidRequest:
        raise InvalidRequest("`cursor` must be that of an earlier response") from None


class _Scan:
    """Reads the partitions backwards, in turn, until a limit is reached."""

    def __init__(
        self, dispatch: RequestDispatcher, request: web.Request, topic_id: int, settled: Mapping[int, Settled]
    ) -> None:
        self.letters: list[ListedLetter] = []
        self.unread: deque[tuple[int, range]] = deque()
        self.unavailable = Unavailable(partial=True)
        self._dispatch = dispatch
        self._request = request
        self._topic_id = topic_id
        self._settled = settled

    async def find_ranges(self, partitions: int, ends: Mapping[int, int] | None) -> None:
        async def offsets(at: int) -> list[m.OffsetResult]:
            message = m.ListOffsetsRequest([m.OffsetQuery(self._topic_id, each, at) for each in range(partitions)])
            return (await self._dispatch(self._request, apis.LIST_OFFSETS, message))[0].partitions

        for start, end in zip(*await asyncio.gather(offsets(m.AT_EARLIEST), offsets(m.AT_LATEST)), strict=True):
            first = max(start.offset, self._settled[start.partition].offset)
            stop = end.offset if ends is None else min(end.offset, ends.get(start.partition, 0))
            if self._succeeded(start) and self._succeeded(end) and first < stop:
                self.unread.append((start.partition, range(first, stop)))

    async def read(self, decoding: Decoding | None) -> None:
        loop = asyncio.get_running_loop()
        deadline, size = loop.time() + _SCAN_SECONDS, 0
        while self.unread and len(self.letters) < MAX_SCANNED and size < _SCAN_BYTES and loop.time() < deadline:
            limit = min(MAX_SCANNED // len(self.unread) + 1, MAX_SCANNED - len(self.letters))
            partition, offsets = self.unread.popleft()
            query = m.FetchPartition(self._topic_id, partition, offsets.stop, _READ_BYTES)
            fetch = m.FetchRequest([query], 0, backwards=True, formats=ALL_FORMATS)
            response, data = await self._dispatch(self._request, apis.FETCH, fetch)
            if overtaking_start(response.partitions[0], offsets.stop, backwards=True) is not None:
                continue
            if not self._succeeded(response.partitions[0]) or not len(data):
                continue
            wanted = Wanted(self._settled[partition], self._request.query.get("error", ""))
            found, end = await run_decoding(
                decoding, partial(newest_waiting, data, partition, offsets, wanted, limit, decoding)
            )
            self.letters += found
            size += len(data)
            if end > offsets.start:
                self.unread.append((partition, range(offsets.start, end)))

    def _succeeded(self, result: m.PartitionResult) -> bool:
        return self.unavailable.succeeded(result.partition, result)
